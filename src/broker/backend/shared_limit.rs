//! The rule by which a store grants the slots of a shared rate limit. A slot permits one call at a certain time.
//!
//! PostgreSQL (`reserve.sql`) and Redis (`reserve.lua`) run the same steps on the server, so change all three together.
//!
//! Slots are evenly spaced, and follow the last one that any process has reserved. A process reserves only for calls that
//! wait, and only a moment ahead, so it owns no share that it could waste.
//!
//! A burst consists of extra calls, which start at once. Each slot that nobody takes refills one of them. So processes that
//! know no burst, or another one, still share one rate with the others.
//!
//! All times are microseconds on the clock of the store.

/// The state of a [shared limit](crate::broker::SharedLimit), which a backend stores under its name. A new limit has
/// the default.
///
/// Times are microseconds since the Unix epoch, on the clock of the store.
///
/// The limit grants evenly spaced *slots*, each for one call. The backend need not interpret the fields: it loads them,
/// calls [`Reservation::apply`] or [`Pause::apply`], and stores them again, in one atomic step. This type has nothing to do
/// with cron schedules.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Schedule {
    /// The time of the last call that was granted.
    pub last_slot: i64,
    /// The end of the pause.
    pub paused_until: i64,
    /// The interval of the last request that got a call, or 0 if it is unknown.
    pub last_interval: i64,
    /// The number of calls of a burst that are used, and not yet refilled.
    pub spent: i64,
}

impl Schedule {
    /// Returns the names under which a table stores the fields, in their order. The Redis keys look alike.
    #[cfg(any(feature = "postgres", feature = "sqlite"))]
    pub(crate) fn rows(limit: &str) -> [String; 4] {
        [
            limit.to_owned(),
            format!("{{{limit}}}.pause"),
            format!("{{{limit}}}.interval"),
            format!("{{{limit}}}.burst"),
        ]
    }
}

/// A request for calls of a shared limit. The argument of [`Backend::reserve`](super::Backend::reserve).
///
/// It is opaque: call [`apply`](Self::apply), and return the [`Grant`].
#[derive(Debug, Clone, Copy)]
pub struct Reservation {
    /// The number of calls that are wanted. 0 only prepares the store, checks the permissions, and takes the refund.
    pub(crate) calls: u32,
    /// The distance between two slots.
    pub(crate) interval: i64,
    /// The number of calls that a burst adds to the evenly spaced ones.
    pub(crate) extra: u32,
    pub(crate) refund: Refund,
}

/// The intervals of expired slots, from the start of the first one on. A request gets back the part that still lies ahead:
/// without those slots, the earlier part might have passed unused.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Refund {
    pub(crate) length: i64,
    pub(crate) end: i64,
}

/// The reply to a [`Reservation`], which [`Reservation::apply`] creates.
#[derive(Debug, Clone, Copy)]
pub struct Grant {
    pub(crate) now: i64,
    /// The first slot that was free. While a burst refills, it can be up to one interval before `now`.
    pub(crate) first: i64,
    /// The number of granted slots, from `first` on.
    pub(crate) spaced: u32,
    /// The number of granted extra calls.
    pub(crate) at_once: u32,
    pub(crate) paused_until: i64,
    /// The [`Schedule::last_interval`] before this grant.
    pub(crate) last_interval: i64,
}

impl Reservation {
    pub(crate) const OPERATION: &str = "use shared limit";

    /// The furthest time ahead at which a slot can be reserved.
    pub(crate) const HORIZON: i64 = 250_000;

    /// Grants the calls that are free, and notes them in the schedule. `now` is the time of the store, in microseconds since
    /// the Unix epoch.
    pub fn apply(self, schedule: &mut Schedule, now: i64) -> Grant {
        let horizon = now + Self::HORIZON;
        // A later slot means that the clock was set back.
        schedule.last_slot = horizon.min(schedule.last_slot);
        let Schedule { last_slot, paused_until, last_interval, .. } = *schedule;

        // A slot that is reserved ahead cannot move up. Without a burst, the next call must also keep its distance from
        // any slot after the expired ones.
        let may_refund = last_slot <= now && (self.extra > 0 || last_slot + self.interval <= self.refund.end);
        let refund = if may_refund { (self.refund.end - now).clamp(0, self.refund.length) } else { 0 };
        let next = last_slot + self.interval - refund;
        // Each whole interval that has passed unused since `next` refills one call of the burst. A request without a burst
        // neither reads nor changes the stored `spent`.
        let spent = if self.extra > 0 { schedule.spent } else { 0 };
        let refilled = ((now - next) / self.interval).min(spent).max(0);
        let spent = spent - refilled;
        let next = next + refilled * self.interval;
        // While the burst refills, the slots keep their times, so that the interval that has begun is not lost.
        let first = if spent > 0 { next } else { now.max(next) };

        let wanted = if paused_until > now { 0 } else { self.calls };
        let at_once = at_most(wanted, i64::from(self.extra) - spent);
        // The free slots are those from `first` up to the horizon.
        let spaced = at_most(wanted - at_once, (horizon + self.interval - first) / self.interval);
        if at_once + spaced > 0 {
            schedule.last_interval = self.interval;
        }
        if at_once + spaced > 0 || refund > 0 {
            // Without a spaced slot, this is one interval before `first`, which therefore stays the next free one.
            schedule.last_slot = first + (i64::from(spaced) - 1) * self.interval;
            if self.extra > 0 {
                schedule.spent = spent + i64::from(at_once);
            }
        }
        Grant { now, first, spaced, at_once, paused_until, last_interval }
    }
}

fn at_most(wanted: u32, free: i64) -> u32 {
    u32::try_from(free.min(wanted.into())).unwrap_or(0)
}

/// A request about the pause of a shared limit. The argument of [`Backend::pause_limit`](super::Backend::pause_limit).
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub enum Pause {
    /// Changes nothing.
    Read,
    /// Makes the pause last for at least this many microseconds.
    Extend(i64),
    /// Ends the pause.
    End,
}

impl Pause {
    /// Changes [`Schedule::paused_until`], and returns the microseconds until the pause ends, which are not positive without
    /// one. `now` is the time of the store, in microseconds since the Unix epoch.
    pub fn apply(self, paused_until: &mut i64, now: i64) -> i64 {
        match self {
            Self::Read => {}
            Self::Extend(length) => *paused_until = (now + length).max(*paused_until),
            Self::End => *paused_until = 0,
        }
        *paused_until - now
    }
}

#[cfg(test)]
mod tests {
    use super::{Refund, Reservation, Schedule};

    const SECOND: i64 = 1_000_000;
    const START: i64 = 3_600 * SECOND;

    fn request(calls: u32, interval: i64, extra: u32) -> Reservation {
        Reservation { calls, interval, extra, refund: Refund::default() }
    }

    fn granted(request: Reservation, schedule: &mut Schedule, now: i64) -> u32 {
        let grant = request.apply(schedule, now);
        grant.at_once + grant.spaced
    }

    #[test]
    fn a_clock_that_is_set_back_costs_at_most_the_horizon_and_one_interval() {
        let request = request(5, 100_000, 0);
        let mut schedule = Schedule::default();
        assert_eq!(granted(request, &mut schedule, START), 3);
        let refused = request.apply(&mut schedule, SECOND);
        assert_eq!((refused.spaced, refused.first), (0, 1_350_000));
        assert_eq!(granted(request, &mut schedule, 1_100_000), 1);
    }

    #[test]
    fn a_burst_refills_by_one_call_in_each_interval_up_to_its_size() {
        let request = request(100, 10 * SECOND, 4);
        let mut schedule = Schedule::default();
        let calls = [0, 5, 35, 40, 1_000].map(|time| granted(request, &mut schedule, START + time * SECOND));
        assert_eq!(calls, [5, 0, 3, 1, 5]);
    }

    #[test]
    fn the_calls_of_a_process_without_the_burst_refill_nothing() {
        let mut schedule = Schedule::default();
        assert_eq!(granted(request(100, SECOND, 9), &mut schedule, START), 10);
        for second in 1..=20 {
            assert_eq!(granted(request(100, SECOND, 0), &mut schedule, START + second * SECOND), 1);
        }
        assert_eq!(granted(request(100, SECOND, 9), &mut schedule, START + 21 * SECOND), 1);
    }

    #[test]
    fn a_smaller_burst_or_a_higher_rate_applies_at_once() {
        let mut schedule = Schedule::default();
        assert_eq!(granted(request(1_000, 100 * SECOND, 999), &mut schedule, START), 1_000);
        assert_eq!(granted(request(100, SECOND, 9), &mut schedule, START + SECOND), 1);
        assert_eq!(granted(request(100, 100 * SECOND, 999), &mut schedule, START + 2 * SECOND), 0);
    }

    #[test]
    fn a_refund_without_a_grant_returns_the_calls_of_a_burst_to_others() {
        let mut schedule = Schedule::default();
        assert_eq!(granted(request(16, 100 * SECOND, 19), &mut schedule, START), 16);
        let refund = Refund { length: 1_400 * SECOND, end: START + 1_400 * SECOND };
        Reservation { refund, ..request(0, 100 * SECOND, 19) }.apply(&mut schedule, START + SECOND);
        assert_eq!(granted(request(100, 100 * SECOND, 19), &mut schedule, START + SECOND), 18);
    }

    #[test]
    fn a_refund_does_not_erase_the_slot_of_a_faster_process() {
        let slow = request(1, 60 * SECOND, 0);
        let mut schedule = Schedule::default();
        assert_eq!(granted(slow, &mut schedule, START), 1);
        assert_eq!(granted(request(1, 260_000, 0), &mut schedule, START + 260_000), 1);
        let refund = Refund { length: 60 * SECOND, end: START + 60 * SECOND };
        Reservation { calls: 0, refund, ..slow }.apply(&mut schedule, START + 450_000);
        assert_eq!(schedule.last_slot, START + 260_000);
    }

    #[test]
    fn a_refund_replaces_an_expired_slot_unless_a_later_one_is_taken() {
        let plain = request(1, 10 * SECOND, 0);
        let refund = Refund { length: 10 * SECOND, end: START + 10 * SECOND };
        let mut schedule = Schedule::default();
        assert_eq!(granted(plain, &mut schedule, START), 1);
        for taken_at in [START + 10 * SECOND - 100_000, START + 10 * SECOND] {
            let mut taken = schedule;
            assert_eq!(granted(plain, &mut taken, taken_at), 1);
            assert_eq!(granted(Reservation { refund, ..plain }, &mut taken, taken_at), 0);
        }
        assert_eq!(granted(Reservation { refund, ..plain }, &mut schedule, START + SECOND), 1);
        assert_eq!(schedule.last_slot, START + SECOND);
    }
}
