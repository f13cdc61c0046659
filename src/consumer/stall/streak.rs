//! The times of a series of failed calls. Does no I/O.

use std::time::{Duration, Instant};

use crate::clock::after;

/// The time without progress that is a stall.
const STALL_AFTER: Duration = Duration::from_secs(30);

/// The time by which a call must outlast the last failed one to count as healthy.
const MARGIN: Duration = Duration::from_secs(30);

/// Returns the time at which something has lasted for as long as a stall takes.
pub(super) fn becomes_long_at(since: Instant) -> Instant {
    after(since, STALL_AFTER)
}

/// Returns true if something has lasted for as long as a stall takes.
pub(super) fn is_long(since: Instant, now: Instant) -> bool {
    becomes_long_at(since) <= now
}

/// Failed calls with no success between them.
#[derive(Clone, Copy)]
pub(in crate::consumer) struct Streak {
    /// The time of the first failure.
    pub(in crate::consumer) since: Instant,
    pub(in crate::consumer) last_at: Instant,
    /// The duration of the last failed call, as far as it lies within the streak.
    pub(in crate::consumer) last_took: Duration,
}

impl Streak {
    pub(in crate::consumer) fn new(since: Instant) -> Self {
        Self { since, last_at: since, last_took: Duration::ZERO }
    }

    /// Records a call that has just failed.
    pub(in crate::consumer) fn extend(&mut self, began: Instant, now: Instant) {
        self.last_at = now;
        self.last_took = now.saturating_duration_since(began.max(self.since));
    }

    /// Returns true if a call that began after the last failure has run for so long that the fault seems to be over.
    ///
    /// The first success of a long job comes minutes after the end of an outage.
    pub(in crate::consumer) fn is_outlasted_by(&self, began: Instant, now: Instant) -> bool {
        let patience =
            self.last_took.saturating_add(MARGIN).min(self.last_at.saturating_duration_since(self.since));
        began >= self.last_at && now.saturating_duration_since(began) >= patience
    }
}
