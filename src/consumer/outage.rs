//! Notices outages of the service behind a handler, without stopping for bad messages.
//!
//! A run of failures can be either, and only trying other messages can show which. So the consumer goes on slowly, and
//! postpones failed messages instead of using up their attempts. Messages that are known to fail begin no suspicion,
//! because their retries often come in a row.
//!
//! Retries of messages that have already failed alone are no evidence, unless they are retries in place. If a postponed
//! message can come before unread ones, its delay is at least 1 s for every 40 postponed messages, up to an hour. A retry in
//! place is postponed by 1 s for every 25 such messages.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::clock::after;
use crate::source::{Capabilities, Cause, Nack};

/// The number of failures in a row that begins a suspicion.
pub(super) const FAILURES: u32 = 20;

/// The time between two starts during a suspicion: 50 messages a second.
pub(super) const SPACING: Duration = Duration::from_millis(20);

/// One failure in this time counts as an attempt, so that bad messages on a quiet queue end as dead letters.
const COUNT_EVERY: Duration = Duration::from_secs(30);

/// The delays in seconds. They are few, because RabbitMQ needs a queue for each.
const DELAYS: [u64; 6] = [1, 2, 4, 8, 16, 32];
pub(super) const LONGEST_DELAY: Duration = Duration::from_secs(60);

/// The limit for a delay that is stretched to let unread messages through.
pub(super) const LONGEST_STRETCH: Duration = Duration::from_secs(3_600);

/// The time without messages after which a suspicion is no longer reported. A rare kind, or a queue that other replicas have
/// emptied, would otherwise stay throttled for days.
pub(super) const QUIET: Duration = Duration::from_secs(120);

/// The place of a postponed message when its delay is over.
#[derive(Clone, Copy)]
pub(crate) enum RetryPosition {
    EndOfQueue,
    FrontOfQueue,
    /// The message waits in the scheduler, and holds up its key.
    InPlace,
}

impl RetryPosition {
    /// Returns the position of a message that waits in the broker.
    pub(crate) fn on(broker: Capabilities) -> Self {
        if broker.retries_overtake { Self::FrontOfQueue } else { Self::EndOfQueue }
    }
}

/// Returns the settlement that postpones a message.
pub(crate) fn postponed(delay: Duration, why: impl ToString) -> Nack {
    Nack::requeue_after(delay, Cause::new("suspected_outage").with_detail(why.to_string()))
}

pub(crate) enum Outage {
    /// The user has replaced this rule.
    Unwatched,
    Unsuspected {
        failures: u32,
    },
    Suspected(Suspicion),
}

pub(crate) struct Suspicion {
    since: Instant,
    next_start: Instant,
    next_counted: Instant,
    /// The number of the message whose failure was counted last, if it stays in place.
    blamed: Option<u64>,
    /// The times at which postponed messages come back.
    postponed: VecDeque<Instant>,
    is_dead_lettering: bool,
}

impl Outage {
    /// Returns the earliest time of the next start, if an outage is suspected.
    pub(crate) fn next_start(&self) -> Option<Instant> {
        if let Self::Suspected(suspicion) = self { Some(suspicion.next_start) } else { None }
    }

    pub(crate) fn start(&mut self, now: Instant) {
        if let Self::Suspected(suspicion) = self {
            suspicion.next_start = after(now, SPACING);
        }
    }

    /// Lets the next message start at once, because the last one did not reach the service.
    pub(super) fn skip(&mut self, now: Instant) {
        if let Self::Suspected(suspicion) = self {
            suspicion.next_start = now;
        }
    }

    pub(super) fn rest_until(&mut self, until: Instant) {
        if let Self::Suspected(suspicion) = self {
            suspicion.next_start = suspicion.next_start.max(until);
        }
    }

    /// Returns the usual delay of a postponed message, which grows with the outage.
    pub(super) fn delay(&self, now: Instant) -> Duration {
        if let Self::Suspected(suspicion) = self { suspicion.delay(now) } else { Duration::ZERO }
    }

    pub(crate) fn succeed(&mut self) {
        if !matches!(self, Self::Unwatched) {
            *self = Self::Unsuspected { failures: 0 };
        }
    }

    /// Returns true if an outage is suspected, and a message has failed that must not be postponed.
    pub(super) fn is_dead_lettering(&self) -> bool {
        matches!(self, Self::Suspected(Suspicion { is_dead_lettering: true, .. }))
    }

    /// Records a [failure](super::scheduler::CallResult::Failure). Returns a delay if the message is postponed, and keeps its attempt.
    pub(crate) fn fail(
        &mut self,
        number: u64,
        position: Option<RetryPosition>,
        evidence: u32,
        now: Instant,
    ) -> Option<Duration> {
        match (&mut *self, position) {
            (Self::Unwatched, _) => {}
            (Self::Unsuspected { failures }, _) if evidence < FAILURES - *failures => *failures += evidence,
            (Self::Unsuspected { .. }, _) => {
                *self = Self::Suspected(Suspicion {
                    since: now,
                    next_start: after(now, SPACING),
                    next_counted: after(now, COUNT_EVERY),
                    blamed: None,
                    postponed: VecDeque::new(),
                    is_dead_lettering: position.is_none(),
                });
            }
            (Self::Suspected(suspicion), None) => suspicion.is_dead_lettering = true,
            (Self::Suspected(suspicion), Some(position)) => {
                return (!suspicion.counts(number, position, now)).then(|| suspicion.postpone(position, now));
            }
        }
        None
    }
}

impl Suspicion {
    /// Returns true if this failure costs an attempt.
    fn counts(&mut self, number: u64, position: RetryPosition, now: Instant) -> bool {
        // If each key is held up by a bad message, one of them must end before any message can succeed. So the same one
        // gets the next counted failure, if it comes in time.
        let following = after(self.next_counted, COUNT_EVERY);
        let due =
            if self.blamed.is_none_or(|blamed| blamed == number) { self.next_counted } else { following };
        if due <= now {
            // Catches up by one failure, because postponed messages come back in groups.
            self.next_counted = following.max(now);
            self.blamed = matches!(position, RetryPosition::InPlace).then_some(number);
        }
        due <= now
    }

    fn delay(&self, now: Instant) -> Duration {
        let elapsed = now.saturating_duration_since(self.since);
        DELAYS.into_iter().map(Duration::from_secs).find(|delay| *delay >= elapsed).unwrap_or(LONGEST_DELAY)
    }

    fn postpone(&mut self, position: RetryPosition, now: Instant) -> Duration {
        while self.postponed.front().is_some_and(|due| *due <= now) {
            self.postponed.pop_front();
        }
        let grown = self.delay(now);
        // Messages that come back ahead of unread ones would take every start, unless they wait for longer than this.
        let round = SPACING.saturating_mul(u32::try_from(self.postponed.len()).unwrap_or(u32::MAX));
        let delay = match position {
            RetryPosition::EndOfQueue => grown,
            RetryPosition::FrontOfQueue => (round * 5 / 4).clamp(grown, LONGEST_STRETCH),
            // It does not grow with the outage, because no other message may be able to show its end.
            RetryPosition::InPlace => (round * 2).clamp(Duration::from_secs(1), LONGEST_STRETCH),
        };
        self.postponed.push_back(after(now, delay));
        delay
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{Outage, RetryPosition};
    use crate::clock::{Clock, SystemClock};

    fn suspected(now: Instant) -> Outage {
        let mut outage = Outage::Unsuspected { failures: 0 };
        for _ in 0..20 {
            assert_eq!(
                (outage.next_start(), outage.fail(0, Some(RetryPosition::EndOfQueue), 1, now)),
                (None, None)
            );
        }
        outage
    }

    #[test]
    fn delays_grow_with_the_outage_and_one_failure_in_30_s_counts() {
        let start = SystemClock.now();
        let mut outage = suspected(start);
        let delays = [0, 2, 3, 29, 30, 31, 59, 900, 900, 900].map(|seconds| {
            outage
                .fail(0, Some(RetryPosition::EndOfQueue), 0, start + Duration::from_secs(seconds))
                .unwrap_or_default()
                .as_secs()
        });
        assert_eq!(delays, [1, 2, 4, 32, 0, 32, 60, 0, 0, 60]);
        outage.succeed();
        assert_eq!(outage.next_start(), None);
    }

    #[test]
    fn many_messages_that_come_back_first_wait_longer() {
        let now = SystemClock.now();
        for (position, seconds) in [
            (RetryPosition::EndOfQueue, 1),
            (RetryPosition::FrontOfQueue, 100),
            (RetryPosition::InPlace, 160),
        ] {
            let mut outage = suspected(now);
            let longest = (0..=4_000).filter_map(|_| outage.fail(0, Some(position), 1, now)).max();
            assert_eq!(longest, Some(Duration::from_secs(seconds)));
        }
    }
}
