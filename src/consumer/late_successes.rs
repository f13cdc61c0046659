//! Remembers the calls that have succeeded after the broker took their message back, so that its next delivery needs no call.
//!
//! Without this, a job that always outlasts a limit of the broker would run until it is dead-lettered. A mistake here deletes a
//! message, so any doubt leads to another call.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::clock::after;
use crate::message::{Message, RecentMessages};
use crate::source::Capabilities;

/// The time after which another process has most likely got the message.
const MEMORY: Duration = Duration::from_secs(300);

/// The successes whose ack has come too late. Each lets the consumer ack one redelivery without calling the handler.
#[derive(Default)]
pub(super) struct LateSuccesses {
    recent: RecentMessages<Option<Success>>,
    /// Set once a handler acks in its own transaction. Its `Ok` does not show that it has committed.
    pub(super) is_ack_left_to_handler: Arc<AtomicBool>,
}

/// What identifies the delivery that has succeeded: a hash of its content, and each count by which a broker shows a
/// redelivery.
#[derive(Clone, Copy)]
struct Success {
    content: u64,
    attempt: u32,
    unsettled_deliveries: u32,
    returns: u32,
    acquired_count: i64,
    until: Instant,
}

impl LateSuccesses {
    /// Remembers the success for a message that has an id. Equal content alone does not identify a message.
    pub(super) fn add(&mut self, message: &Message, now: Instant) {
        if !message.is_identified() || self.is_ack_left_to_handler.load(Ordering::Relaxed) {
            return;
        }
        let success = Success {
            content: message.content_hash(),
            attempt: message.attempt(),
            unsettled_deliveries: message.unsettled_deliveries(),
            returns: message.returns().unwrap_or(0),
            acquired_count: message.acquired_count(),
            until: after(now, MEMORY),
        };
        self.recent.update(message, |known| *known = Some(success));
    }

    /// Uses up the success for an earlier delivery of this message. Returns false if there is none.
    ///
    /// A success that does not cover the message is forgotten, too. Otherwise, it would cover the next delivery of that
    /// message.
    #[inline]
    pub(super) fn take(&mut self, message: &Message, broker: &Capabilities, now: Instant) -> bool {
        self.recent.remove(message).is_some_and(|success| success.covers(message, broker, now))
    }
}

impl Success {
    /// Publishers may use an id twice. So all content must be the same, and the broker must show that this is a later delivery.
    #[cold]
    fn covers(self, later: &Message, broker: &Capabilities, now: Instant) -> bool {
        // A broker that does not count has only a mark, which is the same for each redelivery.
        let is_counted = later.unsettled_deliveries() > 0 || later.acquired_count() > 0;
        let least_returns = if is_counted { self.returns } else { 0 };
        // A higher attempt shows a redelivery only on a broker that counts each delivery as an attempt.
        let is_redelivered = later.returns() > Some(least_returns)
            || later.acquired_count() > self.acquired_count
            || later.unsettled_deliveries() > self.unsettled_deliveries
            || !broker.exact_attempts && later.attempt() > self.attempt;
        is_redelivered && now < self.until && later.content_hash() == self.content
    }
}

#[cfg(test)]
mod tests {
    use super::{Capabilities, LateSuccesses, MEMORY, Message, Ordering};
    use crate::clock::{Clock, SystemClock};

    fn redelivered(message: &Message) -> Message {
        message.clone().with_unsettled_deliveries(1)
    }

    #[test]
    fn a_message_without_an_id_is_never_taken_for_another() {
        for message in [Message::without_id("{}".into(), true), Message::unnamed("{}".into())] {
            let (mut late_successes, now) = (LateSuccesses::default(), SystemClock.now());
            late_successes.add(&message, now);
            assert!(!late_successes.take(&redelivered(&message), &Capabilities::new(), now));
        }
    }

    #[test]
    fn a_success_is_used_once_and_only_for_a_while() {
        let (mut late_successes, message, now) =
            (LateSuccesses::default(), Message::new("{}"), SystemClock.now());
        let broker = Capabilities::new();
        late_successes.add(&message, now);
        assert!(!late_successes.take(&redelivered(&message), &broker, now + MEMORY));
        late_successes.add(&message, now);
        assert_eq!(
            [(); 2].map(|()| late_successes.take(&redelivered(&message), &broker, now)),
            [true, false]
        );
    }

    #[test]
    fn an_equal_message_that_gets_a_call_ends_the_success() {
        let (mut late_successes, message, now) =
            (LateSuccesses::default(), Message::new("{}"), SystemClock.now());
        late_successes.add(&message, now);
        assert!(!late_successes.take(&message, &Capabilities::new(), now));
        assert!(!late_successes.take(&redelivered(&message), &Capabilities::new(), now));
    }

    #[test]
    fn a_broker_that_counts_must_show_a_higher_count() {
        let (message, now) = (Message::new("{}").with_returns(1), SystemClock.now());
        let delivery = |count: i64| message.clone().with_header("x-acquired-count", count);
        let broker = Capabilities::new();
        for (count, is_covered) in [(1, false), (2, false), (3, true)] {
            let mut late_successes = LateSuccesses::default();
            late_successes.add(&delivery(2), now);
            assert_eq!(late_successes.take(&delivery(count), &broker, now), is_covered);
        }
    }

    #[test]
    fn a_higher_attempt_shows_a_redelivery_only_if_the_broker_counts_deliveries_as_attempts() {
        for has_exact_attempts in [true, false] {
            let (mut late_successes, message, now) =
                (LateSuccesses::default(), Message::new("{}"), SystemClock.now());
            late_successes.add(&message, now);
            let broker = Capabilities::new().with_exact_attempts(has_exact_attempts);
            assert_eq!(late_successes.take(&message.with_attempt(2), &broker, now), !has_exact_attempts);
        }
    }

    #[test]
    fn the_result_of_a_handler_that_acks_in_its_transaction_is_not_remembered() {
        let (mut late_successes, message, now) =
            (LateSuccesses::default(), Message::new("{}"), SystemClock.now());
        late_successes.is_ack_left_to_handler.store(true, Ordering::Relaxed);
        late_successes.add(&message, now);
        assert!(!late_successes.take(&redelivered(&message), &Capabilities::new(), now));
    }
}
