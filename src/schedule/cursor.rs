//! Decides which tick a process publishes next. Does no I/O, and reads no clock.
//!
//! All times are in milliseconds since the Unix epoch.

use std::time::Duration;

use super::calendar::{Calendar, HOUR, duration, length};

/// The age up to which the latest tick still runs.
const CATCH_UP: i64 = 30 * 24 * HOUR;

/// The largest step back of the clock after which the schedule waits for the time at which it was.
const STEP_BACK: i64 = 24 * HOUR;

/// The age up to which a running process publishes every tick. So a busy moment skips none, and an outage causes no flood.
const GRACE: i64 = 10_000;

pub(super) struct Cursor {
    calendar: Calendar,
    /// All ticks up to this time are published, or skipped for good.
    done: i64,
    /// The first two ticks after `done`.
    next: Option<i64>,
    following: Option<i64>,
}

impl Cursor {
    /// Begins at `now`, or before the latest tick since the first deploy, which no process may have published.
    pub(super) fn new(calendar: Calendar, since: i64, fixed_window: Option<Duration>, now: i64) -> Self {
        // Only the queue knows whether that tick was missed. The other half of its window is for clocks and slow publishes.
        let catch_up = fixed_window.map_or(CATCH_UP, |window| CATCH_UP.min(length(window) / 2));
        let latest = calendar.last_between(since.max(now - catch_up), now);
        let mut cursor = Self { calendar, done: now, next: None, following: None };
        cursor.move_to(latest.map_or(now, |tick| tick - 1));
        cursor
    }

    fn move_to(&mut self, done: i64) {
        self.done = done;
        self.next = self.calendar.first_after(done);
        self.following = self.next.and_then(|next| self.calendar.first_after(next));
    }

    /// Moves past the ticks that are too old to run at `now`. Returns the first of them, if there are any.
    pub(super) fn skip_old(&mut self, now: i64) -> Option<i64> {
        // A clock that is set back repeats nothing. But one that was days ahead must not silence the schedule for that long.
        if self.done > now + STEP_BACK {
            self.move_to(now);
        }
        let first = self.next.filter(|tick| *tick <= now - GRACE)?;
        let latest = self.calendar.last_between(self.done.max(now - CATCH_UP), now);
        self.move_to(latest.map_or(now, |tick| (tick - 1).min(now - GRACE)));
        (first <= self.done).then_some(first)
    }

    /// Returns the tick that is published next. It can be in the future.
    pub(super) fn next(&self) -> Option<i64> {
        self.next
    }

    /// Moves past the next tick.
    pub(super) fn advance(&mut self) {
        self.done = self.next.unwrap_or(self.done);
        self.next = self.following;
        self.following = self.next.and_then(|next| self.calendar.first_after(next));
    }

    /// Returns the time for which the queue must remember the next tick: while it is the latest one, and then long enough for
    /// a replica whose clock is behind. A frequent schedule so keeps few keys.
    pub(super) fn window(&self) -> Duration {
        let gap = self
            .next
            .zip(self.following)
            .map_or(CATCH_UP, |(next, following)| CATCH_UP.min(following - next));
        duration(2 * gap + HOUR)
    }
}
