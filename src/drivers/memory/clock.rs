//! The default clock of a memory broker.

use std::time::{Instant, SystemTime};

use crate::clock::{Clock, Sleep, SystemClock};

/// The time of tokio. Unlike those of [`SystemClock`], its dates also follow a test that has paused that time.
#[derive(Debug)]
pub(super) struct RuntimeClock {
    start: Instant,
    wall_at_start: SystemTime,
}

impl RuntimeClock {
    pub(super) fn new() -> Self {
        Self { start: SystemClock.now(), wall_at_start: SystemClock.wall() }
    }
}

impl Clock for RuntimeClock {
    fn now(&self) -> Instant {
        SystemClock.now()
    }

    fn wall(&self) -> SystemTime {
        let passed = self.now().saturating_duration_since(self.start);
        self.wall_at_start.checked_add(passed).unwrap_or(self.wall_at_start)
    }

    fn sleep_until(&self, deadline: Instant) -> Sleep {
        SystemClock.sleep_until(deadline)
    }
}
