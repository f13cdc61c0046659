//! The rule by which a store hands out evenly spaced slots. It keeps one number for each limit: the time of the last slot.
//!
//! A process reserves only for calls that wait, and only a moment ahead. So it owns no share that it could waste.

use std::time::Duration;

/// The distance between two slots, and the time for which each can be used.
#[derive(Clone, Copy)]
pub(super) struct Spacing {
    pub(super) interval: Duration,
    pub(super) tolerance: Duration,
}

impl Spacing {
    /// Spreads the calls over a slightly longer time than the period, so that late ones cannot crowd the next period.
    pub(super) fn new(calls: u32, period: Duration) -> Self {
        let margin = (period / 25).min(Duration::from_secs(1));
        let micros = (period + margin).as_micros().div_ceil(calls.into()).max(1);
        Self {
            interval: Duration::from_micros(micros.try_into().unwrap_or(u64::MAX)),
            // On a busy machine, timers would miss a shorter time.
            tolerance: margin.max(Duration::from_millis(40)),
        }
    }

    pub(super) fn interval_micros(self) -> i64 {
        self.interval.as_micros().try_into().unwrap_or(i64::MAX)
    }
}

/// A request for slots. All times are microseconds.
#[derive(Clone, Copy)]
pub(crate) struct Reservation {
    /// 0 only prepares the store, and checks the permissions.
    pub(crate) calls: u32,
    pub(crate) interval: i64,
}

/// The reply of a store, in microseconds on its clock.
#[derive(Clone, Copy)]
pub(crate) struct Grant {
    pub(crate) now: i64,
    /// The first slot that was free.
    pub(crate) first: i64,
    pub(crate) calls: u32,
}

impl Reservation {
    pub(crate) const OPERATION: &str = "use shared limit";

    /// The furthest time ahead at which a slot can be reserved.
    pub(crate) const HORIZON: i64 = 250_000;

    /// Grants the slots that follow the `last` one, and moves that on. PostgreSQL and Redis run the same steps on the server.
    pub(crate) fn apply(self, last: &mut i64, now: i64) -> Grant {
        let horizon = now + Self::HORIZON;
        // A later slot means that the clock was set back.
        *last = horizon.min(*last);
        let first = now.max(*last + self.interval);
        let free = (horizon - first).div_euclid(self.interval) + 1;
        let calls = u32::try_from(free).unwrap_or(0).min(self.calls);
        if calls > 0 {
            *last = first + i64::from(calls - 1) * self.interval;
        }
        Grant { now, first, calls }
    }
}

#[test]
fn a_clock_that_is_set_back_costs_at_most_the_horizon_and_one_interval() {
    let request = Reservation { calls: 5, interval: 100_000 };
    let mut last = 0;
    assert_eq!(request.apply(&mut last, 3_600_000_000).calls, 3);
    let refused = request.apply(&mut last, 1_000_000);
    assert_eq!((refused.calls, refused.first), (0, 1_350_000));
    assert_eq!(request.apply(&mut last, 1_100_000).calls, 1);
}
