//! Holds the slots that a store has granted, on the local clock. Does no I/O, and takes the time as an argument.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use super::schedule::Spacing;
use crate::clock::after;

/// The time for which a consumer holds slots in advance. It hides the distance to the store.
const RESERVE: Duration = Duration::from_millis(100);

/// The slots of one grant.
pub(crate) struct Slots {
    pub(super) first: Instant,
    pub(super) count: u32,
    /// The time for the next request, if this one has got fewer slots than it has asked for.
    pub(crate) ask_again_at: Option<Instant>,
}

/// The unused slots of one consumer, earliest first. A slot expires soon after its time, so a process that was frozen
/// causes no burst.
pub(crate) struct Permits {
    spacing: Spacing,
    slots: VecDeque<Instant>,
}

impl Permits {
    pub(super) fn new(spacing: Spacing) -> Self {
        Self { spacing, slots: VecDeque::new() }
    }

    /// Returns the largest number of slots that are worth holding.
    pub(crate) fn capacity(&self) -> usize {
        usize::try_from(1 + RESERVE.as_micros() / self.spacing.interval.as_micros()).unwrap_or(usize::MAX)
    }

    fn expired(&self, now: Instant) -> usize {
        self.slots.partition_point(|slot| after(*slot, self.spacing.tolerance) <= now)
    }

    fn first(&self, now: Instant) -> Option<Instant> {
        self.slots.get(self.expired(now)).copied()
    }

    /// Returns the number of slots to reserve for this number of waiting calls.
    pub(crate) fn missing(&self, calls: usize, now: Instant) -> usize {
        calls.min(self.capacity()).saturating_sub(self.slots.len() - self.expired(now))
    }

    pub(crate) fn allows_start(&self, now: Instant) -> bool {
        self.first(now).is_some_and(|slot| slot <= now)
    }

    /// Returns the time of the next slot, if that is after `now`.
    pub(crate) fn next_start(&self, now: Instant) -> Option<Instant> {
        self.first(now).filter(|slot| *slot > now)
    }

    pub(crate) fn add(&mut self, Slots { first, count, .. }: Slots) {
        // A better estimate of the store's clock can move a grant ahead of the last one.
        let first = self.slots.back().map_or(first, |last| first.max(*last));
        self.slots.extend((0..count).map(|number| after(first, self.spacing.interval * number)));
    }

    pub(crate) fn start(&mut self, now: Instant) {
        self.slots.drain(..self.expired(now));
        self.slots.pop_front();
    }

    /// Takes back a start that has not called the handler.
    pub(crate) fn refund(&mut self, start: Instant) {
        self.slots.insert(self.slots.partition_point(|slot| *slot <= start), start);
    }
}

/// Translates the times of a store. Has its last time, in microseconds, and the local time at that moment.
#[derive(Default)]
pub(super) struct StoreClock(Option<(i64, Instant)>);

impl StoreClock {
    /// Returns the local time at which the store has read `time` from its clock.
    ///
    /// Earlier replies predict it, so that a slow reply does not shift its slots onto those of other processes. The request
    /// and the reply bound it, which corrects any drift or jump.
    pub(super) fn translate(&mut self, time: i64, sent: Instant, received: Instant) -> Instant {
        let predicted = self.0.and_then(|(earlier, local)| {
            Some(after(local, Duration::from_micros(u64::try_from(time - earlier).ok()?)))
        });
        let local = predicted.filter(|predicted| (sent..=received).contains(predicted)).unwrap_or(received);
        self.0 = Some((time, local));
        local
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::{Permits, Slots, Spacing, StoreClock};
    use crate::clock::{Clock, SystemClock};

    const MILLISECOND: Duration = Duration::from_millis(1);

    #[test]
    fn the_slots_of_a_reply_that_was_held_up_have_expired() {
        let start = SystemClock.now();
        let mut clock = StoreClock::default();
        clock.translate(0, start, start + MILLISECOND);
        let thawed = start + MILLISECOND * 900;
        let first = clock.translate(10_000, start + MILLISECOND * 10, thawed);
        let mut permits = Permits::new(Spacing::new(100, MILLISECOND * 1_000));
        permits.add(Slots { first, count: 10, ask_again_at: None });
        assert!(permits.allows_start(start + MILLISECOND * 11));
        assert!(!permits.allows_start(thawed));
        assert_eq!(permits.missing(3, thawed), 3);
    }
}
