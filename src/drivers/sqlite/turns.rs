//! Decides when the worker asks for the write lock, so that other connections get their turn.
//!
//! SQLite has no line of waiting writers. An application tries again every 100 ms, and fails with `SQLITE_BUSY` if a busy
//! worker has the lock each time. So busy workers leave gaps. The wall clock places them, so all processes leave the same ones.

use std::time::{Duration, Instant};

/// The time from one gap to the next. It is no multiple of 100 ms, so an application meets a gap within 13 tries.
const PERIOD_MS: i64 = 130;
const GAP_MS: i64 = 20;

/// The time after which a transaction takes no more jobs.
pub(super) const LONGEST_TRANSACTION: Duration = Duration::from_millis(8);

/// Blocks the thread of the worker.
#[allow(clippy::disallowed_methods)] // it runs outside of any runtime
pub(super) fn pause(time: Duration) {
    std::thread::sleep(time);
}

#[derive(Default)]
pub(super) struct Turns {
    /// The number of the current period.
    period: i64,
    /// The time in this period for which the worker had the lock, or waited for it.
    used: Duration,
    /// The start of the wait for another connection.
    blocked_since: Option<Instant>,
}

impl Turns {
    pub(super) fn note_use(&mut self, time: Duration) {
        self.used += time;
    }

    /// Returns the rest of the gap, if one has just begun, and the worker was busy for most of the time since the last one.
    pub(super) fn gap(&mut self, now_ms: i64) -> Option<Duration> {
        let (period, phase) = (now_ms.div_euclid(PERIOD_MS), now_ms.rem_euclid(PERIOD_MS));
        let passed_ms =
            std::mem::replace(&mut self.period, period).abs_diff(period) * PERIOD_MS.unsigned_abs();
        if passed_ms == 0 {
            return None;
        }
        let was_busy = std::mem::take(&mut self.used) > Duration::from_millis(passed_ms / 2);
        // A long transaction may have used up a part of the gap.
        was_busy.then(|| Duration::from_millis((GAP_MS - phase).max(GAP_MS / 2).unsigned_abs()))
    }

    /// Returns the time until the next try for a lock that another connection holds.
    pub(super) fn blocked(&mut self, now: Instant) -> Duration {
        let waited = now.saturating_duration_since(*self.blocked_since.get_or_insert(now));
        (waited / 16).clamp(Duration::from_micros(100), Duration::from_millis(2))
    }

    pub(super) fn unblocked(&mut self) {
        self.blocked_since = None;
    }
}

#[test]
fn only_a_busy_worker_leaves_a_gap() {
    let mut turns = Turns::default();
    let mut gap_after = |used, now| {
        turns.note_use(Duration::from_millis(used));
        turns.gap(now).map(|gap| gap.as_millis())
    };
    let gaps = [(100, 129), (0, 133), (0, 134), (60, 260), (99, 450), (99, 1_300)]
        .map(|(used, now)| gap_after(used, now));
    assert_eq!(gaps, [None, Some(17), None, None, Some(10), None]);
}
