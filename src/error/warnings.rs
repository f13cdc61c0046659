//! Limits how often a warning repeats, so that a fault which affects every message does not flood the log.
//!
//! The limit is a token bucket. Callers pass the time from their own clock, so it also works with a controlled one.

use std::mem::take;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// The number of lines that may follow each other at once.
const BURST: u32 = 5;

/// The time in which one further line is allowed.
const INTERVAL: Duration = Duration::from_secs(600);

/// The limit for one warning of one consumer, stream or source: five lines at once, and then one in 10 minutes.
#[derive(Debug, Default)]
pub(crate) struct WarningLimit(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The shortest time between two lines of a burst.
    spacing: Duration,
    /// The end of the `spacing` after the last line.
    spaced_until: Option<Instant>,
    /// The time at which a whole burst is allowed again. Each line postpones it by [`INTERVAL`].
    refilled_at: Option<Instant>,
    /// The number of lines that were suppressed since the last one.
    omitted: u64,
}

impl State {
    fn closed_until(&self, now: Instant) -> Option<Instant> {
        let excess = self.refilled_at?.saturating_duration_since(now).saturating_sub(INTERVAL * (BURST - 1));
        self.spaced_until.max(Some(now + excess)).filter(|until| *until > now)
    }
}

impl WarningLimit {
    /// Creates a limit whose first five lines are at least `spacing` apart. It is added to an `Instant` without a check,
    /// so pass a short constant.
    #[cfg(any(feature = "json", feature = "postgres", feature = "sqlite"))]
    pub(crate) fn spaced(spacing: Duration) -> Self {
        Self(Mutex::new(State { spacing, ..State::default() }))
    }

    /// Counts a line. If it may be logged, returns the number of lines that were omitted before it.
    pub(crate) fn admit(&self, now: Instant) -> Option<u64> {
        let mut state = self.lock();
        if state.closed_until(now).is_some() {
            state.omitted += 1;
            return None;
        }
        state.refilled_at = Some(state.refilled_at.map_or(now, |at| at.max(now)) + INTERVAL);
        state.spaced_until = Some(now + state.spacing);
        Some(take(&mut state.omitted))
    }

    /// Returns the time at which the next line may be logged, if that is after `now`.
    pub(crate) fn closed_until(&self, now: Instant) -> Option<Instant> {
        self.lock().closed_until(now)
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

/// Decides when to log the start of a fault that can come and go.
///
/// If the fault flaps, its lines have a [`WarningLimit`]. If it then lasts, its line is delayed and not dropped, provided
/// that the owner calls [`raise`](Self::raise) again at the [`deadline`](Self::deadline).
#[derive(Default)]
pub(crate) struct Alarm {
    limit: WarningLimit,
    stage: Stage,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum Stage {
    #[default]
    Off,
    /// The fault has begun, and the limit allows its line at this time.
    Waiting(Instant),
    Logged,
}

impl Alarm {
    /// Records that the fault exists. Returns true if its line must be logged now, which happens once while it lasts.
    pub(crate) fn raise(&mut self, now: Instant) -> bool {
        if self.stage == Stage::Logged {
            return false;
        }
        self.stage = self.limit.closed_until(now).map_or(Stage::Logged, Stage::Waiting);
        self.stage == Stage::Logged && self.limit.admit(now).is_some()
    }

    /// Records that the fault does not exist. Returns true if the log has its beginning, and so needs its end.
    pub(crate) fn clear(&mut self) -> bool {
        take(&mut self.stage) == Stage::Logged
    }

    /// Returns the time at which [`raise`](Self::raise) must be called again, if the line waits for its limit.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        if let Stage::Waiting(until) = self.stage { Some(until) } else { None }
    }
}

/// Logs a line at `$level` within a [`WarningLimit`], and at `DEBUG` beyond it.
macro_rules! limited_event {
    ($level:ident, $limit:expr, $now:expr, target: $target:expr, $($line:tt)+) => {
        match $limit.admit($now) {
            Some(omitted) => tracing::$level!(target: $target, omitted = (omitted > 0).then_some(omitted), $($line)+),
            None => tracing::debug!(target: $target, $($line)+),
        }
    };
}

/// Like `tracing::warn`, after a [`WarningLimit`] and the current time.
macro_rules! limited_warn {
    ($($arguments:tt)+) => { $crate::error::warnings::limited_event! { warn, $($arguments)+ } };
}

/// Like `tracing::error`, after a [`WarningLimit`] and the current time.
macro_rules! limited_error {
    ($($arguments:tt)+) => { $crate::error::warnings::limited_event! { error, $($arguments)+ } };
}

pub(crate) use {limited_error, limited_event, limited_warn};

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::WarningLimit;

    #[test]
    fn a_burst_is_followed_by_one_line_in_ten_minutes_and_returns_after_a_rest() {
        let limit = WarningLimit::default();
        #[allow(clippy::disallowed_methods)] // `clock` is a later layer, and any instant will do
        let start = Instant::now();
        let lines = |seconds: std::ops::Range<u64>| {
            let admit = |second| Some((second, limit.admit(start + Duration::from_secs(second))?));
            Vec::from_iter(seconds.filter_map(admit))
        };
        assert_eq!(lines(0..1_300), [(0, 0), (1, 0), (2, 0), (3, 0), (4, 0), (600, 595), (1_200, 599)]);
        assert_eq!(lines(9_000..9_100), [(9_000, 99), (9_001, 0), (9_002, 0), (9_003, 0), (9_004, 0)]);
    }
}
