//! Limits the rate of a redrive, a purge or a move, by spacing its messages evenly.

use std::time::{Duration, Instant};

use crate::clock::{Clock, after};

/// The longest lateness that later messages make up for. A timer cannot wait for less than 1 ms, so without this no rate
/// could exceed 1,000 a second.
const SLACK: Duration = Duration::from_millis(10);

/// Await [`ready`](Self::ready) before each message, and call [`count`](Self::count) for each one that counts against the
/// rate.
pub(super) struct Pacer {
    interval: Duration,
    next_at: Instant,
}

impl Pacer {
    pub(super) fn new(per_second: Option<u32>, now: Instant) -> Self {
        let interval = per_second.map_or(Duration::ZERO, |rate| Duration::from_secs(1) / rate.max(1));
        Self { interval, next_at: now }
    }

    /// Waits until the next message may start. Cancel safe.
    pub(super) async fn ready(&self, clock: &dyn Clock) {
        if clock.now() < self.next_at {
            clock.sleep_until(self.next_at).await;
        }
    }

    /// Records that a message has started, and sets the earliest time for the next.
    pub(super) fn count(&mut self, now: Instant) {
        let start = if after(self.next_at, SLACK) < now { now } else { self.next_at };
        self.next_at = after(start, self.interval);
    }
}
