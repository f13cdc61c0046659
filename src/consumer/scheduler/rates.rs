//! The rate limits of a consumer: its own, and those that it shares with other processes. Does no I/O.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use crate::broker::Permits;
use crate::clock::{after, earliest};

/// The time by which messages are received before the rate limit lets them start. It hides the distance to the broker.
const LOOKAHEAD: Duration = Duration::from_millis(100);

/// The longest lateness that following starts make up for. Timers are late by a millisecond or more.
const SLACK: Duration = Duration::from_millis(50);

/// The starts within this fraction of a period share an entry, which bounds the memory.
const RESOLUTION: u32 = 1_024;

/// All rate limits of a consumer. A call starts only if each allows it.
#[derive(Default)]
pub(in crate::consumer) struct Rates {
    own: Option<Rate>,
    /// The permits that `shared_limits.rs` has reserved.
    pub(in crate::consumer) shared: Option<Permits>,
}

impl Rates {
    pub(in crate::consumer) fn exist(&self) -> bool {
        self.has_own() || self.shared.is_some()
    }

    pub(super) fn has_own(&self) -> bool {
        self.own.is_some()
    }

    pub(in crate::consumer) fn set_own(&mut self, limit: Option<RateLimit>) {
        match (&mut self.own, limit) {
            (Some(rate), Some(limit)) => rate.set_limit(limit),
            _ => self.own = limit.map(Rate::new),
        }
    }

    /// Returns true if a shared limit is paused or used up, or may be. No message is worth receiving then.
    pub(in crate::consumer) fn is_closed(&self) -> bool {
        self.shared.as_ref().is_some_and(Permits::is_closed)
    }

    pub(super) fn allow_start(&self, now: Instant) -> bool {
        self.next_own_start(now).is_none()
            && self.shared.as_ref().is_none_or(|shared| shared.allows_start(now))
    }

    /// Returns the time at which the consumer's own limit allows the next call, if that is after `now`.
    pub(super) fn next_own_start(&self, now: Instant) -> Option<Instant> {
        self.own.as_ref()?.next_start(now)
    }

    /// Returns the number of calls for which messages are worth receiving. The own limit allows at least `early`.
    pub(super) fn upcoming_calls(&self, early: usize, now: Instant) -> usize {
        let own = self.own.as_ref().map_or(usize::MAX, |rate| rate.starts_within(LOOKAHEAD, now).max(early));
        self.shared.as_ref().map_or(own, |shared| shared.capacity().min(own))
    }

    /// Returns the next time at which a worker may receive or, if messages are ready, start.
    pub(super) fn deadline(&self, has_ready: bool, now: Instant) -> Option<Instant> {
        let start = self.next_own_start(now);
        let receive = start.and_then(|start| start.checked_sub(LOOKAHEAD)).filter(|at| *at > now);
        let permit = self.shared.as_ref().and_then(|shared| shared.deadline(now));
        earliest(earliest(start.filter(|_| has_ready), receive), permit)
    }

    pub(super) fn start(&mut self, now: Instant) {
        self.own.iter_mut().for_each(|rate| rate.start(now));
        self.shared.iter_mut().for_each(|shared| shared.start(now));
    }

    /// Records that a call has begun. If it has not reached the handler, it does not count.
    pub(in crate::consumer) fn confirm(&mut self, start: Instant, is_called: bool, now: Instant) {
        if is_called {
            self.own.iter_mut().for_each(|rate| rate.confirm(start, now));
        } else {
            self.own.iter_mut().for_each(|rate| rate.refund(start));
            self.shared.iter_mut().for_each(Permits::undo_start);
        }
    }
}

/// At most `calls` in each `period`. Neither is zero.
#[derive(Clone, Copy, PartialEq)]
pub(in crate::consumer) struct RateLimit {
    pub(in crate::consumer) calls: u32,
    pub(in crate::consumer) period: Duration,
}

/// Spaces the starts evenly, so that no period has more than the limit.
///
/// `started` is the sum of the counts in `recent`, and never exceeds the limit.
struct Rate {
    limit: RateLimit,
    /// The time at which the last start was due.
    last_due: Option<Instant>,
    recent: VecDeque<Starts>,
    started: u32,
}

/// A group of starts that lie close together.
struct Starts {
    first: Instant,
    last: Instant,
    count: u32,
}

impl Rate {
    fn new(limit: RateLimit) -> Self {
        Self { limit, last_due: None, recent: VecDeque::new(), started: 0 }
    }

    /// Changes the limit. The next start is spaced from the last one, and earlier ones no longer count.
    fn set_limit(&mut self, limit: RateLimit) {
        if limit != self.limit {
            *self = Self {
                last_due: self.recent.back().map(|starts| starts.last).or(self.last_due),
                ..Self::new(limit)
            };
        }
    }

    fn spacing(&self) -> Duration {
        self.limit.period / self.limit.calls
    }

    fn due(&self) -> Option<Instant> {
        self.last_due.map(|last| after(last, self.spacing()))
    }

    /// Returns the earliest time of the next start, if that is after `now`.
    fn next_start(&self, now: Instant) -> Option<Instant> {
        let oldest = self.recent.front().filter(|_| self.started >= self.limit.calls);
        self.due().max(oldest.map(|starts| after(starts.last, self.limit.period))).filter(|next| *next > now)
    }

    /// Returns about the number of starts that the limit allows within `time`.
    fn starts_within(&self, time: Duration, now: Instant) -> usize {
        let Some(left) = time.checked_sub(self.next_start(now).unwrap_or(now) - now) else { return 0 };
        usize::try_from(1 + left.as_nanos() / self.spacing().as_nanos().max(1)).unwrap_or(usize::MAX)
    }

    fn start(&mut self, now: Instant) {
        // A slightly late start keeps the schedule. A longer gap restarts it, so that idle time allows no burst.
        self.last_due = self.due().filter(|due| now <= after(*due, SLACK)).or(Some(now));
        while let Some(oldest) =
            self.recent.front().filter(|starts| after(starts.last, self.limit.period) <= now)
        {
            self.started -= oldest.count;
            self.recent.pop_front();
        }
        self.started += 1;
        match self.recent.back_mut().filter(|starts| now - starts.first <= self.limit.period / RESOLUTION) {
            Some(starts) => (starts.last, starts.count) = (now.max(starts.last), starts.count + 1),
            None => self.recent.push_back(Starts { first: now, last: now, count: 1 }),
        }
    }

    fn place_of(&self, start: Instant) -> Option<usize> {
        self.recent.iter().rposition(|starts| (starts.first..=starts.last).contains(&start))
    }

    /// Counts a start from `now`, when its handler has begun for certain. Its thread may have been held up in between.
    ///
    /// A handler may also compute before it first waits. So this moves a start by at most 1 % of the period.
    fn confirm(&mut self, start: Instant, now: Instant) {
        if let Some(place) = self.place_of(start) {
            let last = &mut self.recent[place].last;
            *last = now.min(after(start, self.limit.period / 100)).max(*last);
        }
    }

    /// Takes back a start that has not called the handler.
    fn refund(&mut self, start: Instant) {
        let Some(place) = self.place_of(start) else { return };
        self.recent[place].count -= 1;
        if self.recent[place].count == 0 {
            self.recent.remove(place);
        }
        self.started -= 1;
        self.last_due = self.last_due.and_then(|last| last.checked_sub(self.spacing()));
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, Instant};

    use super::{Rate, RateLimit};
    use crate::clock::{Clock, SystemClock};

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the starts of 10 s, with a timer that is late by up to 3 ms.
    fn starts(rate: &mut Rate) -> Vec<Instant> {
        let (mut now, mut starts) = (SystemClock.now(), Vec::new());
        let end = now + SECOND * 10;
        while now < end {
            match rate.next_start(now) {
                Some(next) => now = next + Duration::from_micros(starts.len() as u64 * 7_919 % 3_000),
                None => {
                    rate.start(now);
                    starts.push(now);
                }
            }
        }
        starts
    }

    #[test]
    fn late_timers_cost_less_than_2_percent_and_no_period_has_too_many() {
        for calls in [1, 7, 100, 5_000, 50_000] {
            let mut rate = Rate::new(RateLimit { calls, period: SECOND });
            let (starts, calls) = (starts(&mut rate), calls as usize);
            assert!((calls * 98 / 10..=calls * 10).contains(&starts.len()), "{} of {calls}", starts.len());
            assert!(starts.windows(calls + 1).all(|run| run[calls] - run[0] >= SECOND));
            assert!(rate.recent.len() <= 1_026);
        }
    }

    #[test]
    fn a_handler_that_begins_late_delays_the_next_period_a_little() {
        for (late, next) in [(3, 1_003), (300, 1_010)] {
            let (mut rate, now) = (Rate::new(RateLimit { calls: 1, period: SECOND }), SystemClock.now());
            rate.start(now);
            rate.confirm(now, now + Duration::from_millis(late));
            assert_eq!(rate.next_start(now), Some(now + Duration::from_millis(next)));
        }
    }

    #[test]
    fn an_idle_time_allows_no_burst() {
        let (mut rate, now) = (Rate::new(RateLimit { calls: 10, period: SECOND }), SystemClock.now());
        rate.start(now);
        let later = now + SECOND * 60;
        rate.start(later);
        assert_eq!(rate.next_start(later), Some(later + SECOND / 10));
        assert_eq!(
            [0, 100, 250].map(|time| rate.starts_within(Duration::from_millis(time), later)),
            [0, 1, 2]
        );
    }
}
