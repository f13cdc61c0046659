//! Prolongs the leases that another connection's write lock has kept from being renewed.
//!
//! No process can take a message during that lock. Afterwards, the next renewal or settlement shows if one has.

use std::ops::Range;
use std::time::{Duration, Instant};

use crate::clock::after;

/// The recent waits of the worker for the write lock. The worker records them, and sources read them to judge their
/// leases.
#[derive(Default)]
pub(super) struct LockWaits {
    /// The first failed try since the worker last had the lock.
    since: Option<Instant>,
    /// The last wait that was long enough to endanger a lease. It may still go on.
    long: Option<Range<Instant>>,
}

impl LockWaits {
    pub(super) fn note_blocked(&mut self, now: Instant, lease: Duration) {
        let since = *self.since.get_or_insert(now);
        // A renewal begins with two thirds of its lease left, so a wait of less than one third does not endanger it.
        if after(since, lease / 3) <= now {
            // Merges two long waits that are close together, because the renewals may not have got through between them.
            let earlier = self.long.as_ref().filter(|long| since < after(long.end, lease / 3));
            self.long = Some(earlier.map_or(since, |long| long.start)..now);
        }
    }

    pub(super) fn note_acquired(&mut self) {
        self.since = None;
    }

    /// Returns the real end of a lease that was to last until `end`. It starts again after a long wait.
    pub(super) fn prolong(&self, end: Instant, lease: Duration) -> Instant {
        match &self.long {
            Some(wait) if wait.start < end => end.max(after(wait.end, lease)),
            _ => end,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::LockWaits;
    use crate::clock::{Clock, SystemClock};

    const SECOND: Duration = Duration::from_secs(1);
    const LEASE: Duration = Duration::from_secs(30);

    #[test]
    fn only_long_waits_that_begin_within_a_lease_prolong_it() {
        let start = SystemClock.now();
        let cases: [(&[[u32; 2]], u32); 5] = [
            (&[[25, 29]], 30),
            (&[[31, 60]], 30),
            (&[[10, 45]], 75),
            (&[[10, 45], [46, 47]], 75),
            (&[[10, 45], [46, 90]], 120),
        ];
        for (locks, expected) in cases {
            let mut waits = LockWaits::default();
            for tries in locks {
                tries.iter().for_each(|second| waits.note_blocked(start + SECOND * *second, LEASE));
                waits.note_acquired();
            }
            assert_eq!(waits.prolong(start + LEASE, LEASE), start + SECOND * expected, "{locks:?}");
        }
    }
}
