//! Plans the checks for a stall. Does no I/O, and takes the time as an argument.
//!
//! Checks have a fixed beat. Those that could only repeat the last answer are left out, because each one would stop the
//! controlled clock of a test that skips a day.

use std::time::{Duration, Instant};

use crate::clock::after;

/// The time between two checks.
const INTERVAL: Duration = Duration::from_secs(10);

#[derive(Clone, Copy)]
pub(super) enum Checks {
    /// The consumer is idle, and needs no timer.
    None,
    Due(Instant),
    /// Nothing has happened since the last check. The beat goes on from `skipped`, and the next check is at `until`.
    Resting {
        skipped: Instant,
        until: Option<Instant>,
    },
}

impl Checks {
    pub(super) fn next(self) -> Option<Instant> {
        match self {
            Self::None => None,
            Self::Due(at) => Some(at),
            Self::Resting { until, .. } => until,
        }
    }

    pub(super) fn begin(&mut self, now: Instant) {
        *self = Self::Due(after(now, INTERVAL));
    }

    /// Returns true once for each check that is due.
    pub(super) fn take(&mut self, now: Instant) -> bool {
        let is_due = self.next().is_some_and(|at| at <= now);
        if is_due {
            *self = Self::None;
        }
        is_due
    }

    /// Leaves out the checks before `until`, or all of them.
    pub(super) fn rest(&mut self, until: Option<Instant>) {
        if let Self::Due(skipped) = *self {
            *self = Self::Resting { skipped, until: until.map(|until| beat(skipped, until)) };
        }
    }

    /// Ends a rest, so that the next beat has a check.
    #[cold]
    pub(super) fn resume(&mut self, now: Instant) {
        if let Self::Resting { skipped, until } = *self {
            *self = Self::Due(beat(skipped, until.map_or(now, |until| until.min(now))));
        }
    }
}

/// Returns the first beat from `first` on that is not before `time`.
fn beat(first: Instant, time: Instant) -> Instant {
    let beats = time.saturating_duration_since(first).as_nanos().div_ceil(INTERVAL.as_nanos());
    after(first, INTERVAL.saturating_mul(beats.try_into().unwrap_or(u32::MAX)))
}
