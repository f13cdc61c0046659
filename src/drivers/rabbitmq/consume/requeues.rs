//! Plans the rounds in which messages return to their queue in order.
//!
//! A quorum queue delivers messages again in the order of their return. But a channel has only 32 commands in flight. It
//! collects further requeues in one list for each consumer, and then sends these lists in any order. So a source requeues
//! in rounds, and waits for the queue after each. See `return/3` in
//! <https://github.com/rabbitmq/rabbitmq-server/blob/main/deps/rabbit/src/rabbit_fifo_client.erl>.

use std::time::Duration;

use crate::drivers::rabbitmq::inspect::profile::{Kind, NEW_QUORUM_QUEUES, Profile};

/// The number of requeues that a channel passes on one by one, and so in order. It is below the 32 commands in flight
/// (`PIPELINED` in `acks.rs`), to leave room for some acks.
pub(super) const SMALL_ROUND: usize = 24;

/// The time after which the remaining requeues are sent at once. The engine waits no longer when a source closes.
pub(super) const LONGEST_REQUEUE: Duration = Duration::from_secs(4);

/// The requeues that a queue keeps in order if they are sent at once.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Round {
    /// Any number, because a classic queue puts each message back in its place.
    Unlimited,
    /// A small round, and then any number of one consumer, which become one list. For quorum queues from RabbitMQ 4.3
    /// on.
    PerConsumer,
    /// Only a small round, because an older quorum queue may reorder a long list. Also for a queue of unknown type.
    Small,
}

impl Round {
    pub(super) fn of(profile: &Profile) -> Self {
        match profile.kind {
            Kind::Classic => Self::Unlimited,
            _ if profile.is_since(NEW_QUORUM_QUEUES) => Self::PerConsumer,
            _ => Self::Small,
        }
    }

    /// Returns the number of messages in the next round. `consumers` has the consumer of each remaining one.
    pub(super) fn length(self, consumers: impl ExactSizeIterator<Item = u64>) -> usize {
        let small = consumers.len().min(SMALL_ROUND);
        match self {
            Self::Unlimited => consumers.len(),
            Self::Small => small,
            Self::PerConsumer => {
                let mut collected = consumers.skip(small).peekable();
                let first = collected.peek().copied();
                small + collected.take_while(|consumer| Some(*consumer) == first).count()
            }
        }
    }

    /// Returns the highest prefetch whose messages can return within `LONGEST_REQUEUE`, if a round takes
    /// `round_time`. `None` if a round can have any size, so that the prefetch needs no limit.
    pub(super) fn highest_prefetch(self, round_time: Duration) -> Option<usize> {
        // A source can hold twice its prefetch for a while, and a round can be slower than the measured one.
        let rounds = (LONGEST_REQUEUE / 3).div_duration_f64(round_time) as usize;
        (self == Self::Small).then(|| rounds.max(1).saturating_mul(SMALL_ROUND))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::Round::{PerConsumer, Small, Unlimited};

    #[test]
    fn a_round_ends_before_a_second_consumer_would_be_collected() {
        let consumers = [vec![1; 10], vec![2; 10], vec![3; 100], vec![4; 50]].concat();
        for (round, expected) in [(Small, 24), (PerConsumer, 120), (Unlimited, 170)] {
            assert_eq!(round.length(consumers.iter().copied()), expected);
            assert_eq!(round.length(consumers[..15].iter().copied()), 15);
        }
    }

    #[test]
    fn only_small_rounds_limit_the_prefetch_by_the_distance() {
        for (millis, expected) in [(0, usize::MAX), (100, 312), (5_000, 24)] {
            assert_eq!(Small.highest_prefetch(Duration::from_millis(millis)), Some(expected));
            assert_eq!(PerConsumer.highest_prefetch(Duration::from_millis(millis)), None);
        }
    }
}
