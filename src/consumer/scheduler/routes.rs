//! Keeps the rule for [outages](crate::consumer::outage) for each route of a router, so that one route holds back no other.
//!
//! A consumer without a router slows down as a whole, and leaves the rest of its queue unread. With a router, it must read
//! on, to reach the messages of healthy routes. So the messages of a suspected route take turns. A few wait for theirs in
//! the backlog, and the rest are postponed without a call.
//!
//! Suspected routes get at most half of the workers. Their messages wait in the broker, apart from the next 50. Messages with
//! an ordered key wait in the process instead, so that none overtakes them.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::{Duration, Instant};

use super::gate::CallResult;
use crate::clock::after;
use crate::consumer::outage::{
    FAILURES, LONGEST_DELAY, LONGEST_STRETCH, Outage, QUIET, RetryPosition, SPACING,
};

/// The number of messages of a route that wait for their turn in the backlog: the turns of one second.
pub(super) const MAX_HELD: usize = 50;

/// The least time between two returns of postponed messages, on average. It limits the work that they cause.
const RETURN_SPACING: Duration = Duration::from_millis(1);

/// Under a rate limit, the number of failures in a row after which a route lets the others go first. Retries count, too:
/// they are no evidence of an outage, but could use up the whole rate.
const FAILURES_TO_YIELD: u32 = 5;

/// Under a rate limit, the number of healthy calls after which a failing route goes first. Only a call ends a suspicion.
const CALLS_BETWEEN_TURNS: u32 = 9;

/// The extra turns that each success of a healthy route earns, and their limit. So a service that is down gets more
/// calls only while these let other work through.
const EXTRA_TURNS_PER_SUCCESS: u32 = 20;
const MAX_EXTRA_TURNS: u32 = 2_000;

/// The outages of all routes. Without a router, or without the rule, there are no routes.
pub(super) struct RouteOutages {
    routes: Vec<Route>,
    /// The numbers of the routes whose outage is suspected.
    suspected: Vec<usize>,
    /// The numbers of the routes with [`FAILURES_TO_YIELD`] failures in a row.
    failing: Vec<usize>,
    /// The number of times that `suspected` has changed.
    changes: u64,
    /// The failures since the last success of any route.
    failures: u32,
    calls_since_turn: u32,
    extra_turns: u32,
}

struct Route {
    outage: Outage,
    running: usize,
    failures_in_a_row: u32,
    /// The times at which the messages return that were postponed without a call.
    returns: BinaryHeap<Reverse<Instant>>,
    /// The time of the last failure, or of the last return that is expected.
    active_until: Option<Instant>,
}

impl Route {
    fn quiet_at(&self) -> Option<Instant> {
        self.active_until.filter(|_| self.running == 0).map(|until| after(until, QUIET))
    }

    fn expect_return(&mut self, at: Instant) {
        self.active_until = self.active_until.max(Some(at));
    }
}

impl RouteOutages {
    pub(super) fn new(routes: usize) -> Self {
        let route = |_| Route {
            outage: Outage::Unsuspected { failures: 0 },
            running: 0,
            failures_in_a_row: 0,
            returns: BinaryHeap::new(),
            active_until: None,
        };
        Self {
            routes: (0..routes).map(route).collect(),
            suspected: Vec::new(),
            failing: Vec::new(),
            changes: 0,
            failures: 0,
            calls_since_turn: 0,
            extra_turns: 0,
        }
    }

    pub(super) fn suspected(&self) -> &[usize] {
        &self.suspected
    }

    pub(super) fn failing(&self) -> &[usize] {
        &self.failing
    }

    /// Returns true if the messages of a route wait for turns.
    pub(super) fn takes_turns(&self, route: usize, has_rate_limit: bool) -> bool {
        self.suspected.contains(&route) || has_rate_limit && self.failing.contains(&route)
    }

    pub(super) fn changes(&self) -> u64 {
        self.changes
    }

    pub(super) fn is_dead_lettering(&self) -> bool {
        self.suspected.iter().any(|route| self.routes[*route].outage.is_dead_lettering())
    }

    /// Returns the route that has the next turn among those that `have_messages`, and the time of that turn.
    ///
    /// The calls of a broken service often hang. So together, suspected routes get at most half of the workers.
    pub(super) fn next_turn(
        &self,
        concurrency: usize,
        have_messages: impl Fn(usize) -> bool,
    ) -> Option<(Instant, usize)> {
        let running: usize = self.suspected.iter().map(|route| self.routes[*route].running).sum();
        let waiting = self.suspected.iter().copied().filter(|route| have_messages(*route));
        let turns = waiting.filter_map(|route| Some((self.routes[route].outage.next_start()?, route)));
        turns.min().filter(|_| running < (concurrency / 2).max(1))
    }

    pub(super) fn is_turn_overdue(&self) -> bool {
        self.calls_since_turn >= CALLS_BETWEEN_TURNS
    }

    /// Returns a route that waits only for spare rate, among those that `have_messages`. They take turns.
    pub(super) fn next_unsuspected(&mut self, have_messages: impl Fn(usize) -> bool) -> Option<usize> {
        let place =
            self.failing.iter().position(|route| have_messages(*route) && !self.suspected.contains(route))?;
        self.failing.rotate_left(place + 1);
        self.failing.last().copied()
    }

    /// Returns true if a turn may come before its time.
    pub(super) fn take_extra_turn(&mut self) -> bool {
        self.extra_turns.checked_sub(1).inspect(|left| self.extra_turns = *left).is_some()
    }

    pub(super) fn start(&mut self, route: usize, now: Instant) {
        self.calls_since_turn = if self.suspected.contains(&route) || self.failing.contains(&route) {
            0
        } else {
            self.calls_since_turn.saturating_add(1)
        };
        if let Some(route) = self.routes.get_mut(route) {
            route.running += 1;
            route.outage.start(now);
        }
    }

    /// Records the result of a call, after which a suspected route gets no turn for the time `pause`. Returns a delay if
    /// the message is postponed.
    pub(super) fn finish(
        &mut self,
        (number, message): (usize, u64),
        result: CallResult,
        pause: Duration,
        now: Instant,
    ) -> Option<Duration> {
        let route = self.routes.get_mut(number)?;
        route.running -= 1;
        let mut delay = None;
        match result {
            CallResult::Success => {
                self.failures = 0;
                self.failing.retain(|other| *other != number);
                route.failures_in_a_row = 0;
                route.outage.succeed();
                if self.suspected.is_empty() {
                    return None;
                }
                self.extra_turns = MAX_EXTRA_TURNS.min(self.extra_turns + EXTRA_TURNS_PER_SUCCESS);
            }
            CallResult::Failure { position, evidence } => {
                route.failures_in_a_row = route.failures_in_a_row.saturating_add(1);
                if route.failures_in_a_row == FAILURES_TO_YIELD {
                    self.failing.push(number);
                }
                // If all routes fail, a rare one must not spend its own 20 messages on finding that out.
                let weight = if self.failures >= FAILURES { FAILURES } else { 1 };
                self.failures = self.failures.saturating_add(evidence);
                // A message that returns ahead of unread ones takes no turn from another route.
                let position = position.map(|position| match position {
                    RetryPosition::FrontOfQueue => RetryPosition::EndOfQueue,
                    other => other,
                });
                delay = route.outage.fail(message, position, evidence * weight, now);
                route.outage.rest_until(after(now, pause));
                route.expect_return(after(now, delay.unwrap_or_default().max(pause)));
            }
            CallResult::Inconclusive => {}
            CallResult::Skipped => route.outage.skip(now),
        }
        self.note_change(number);
        delay
    }

    fn note_change(&mut self, number: usize) {
        let route = &mut self.routes[number];
        match (route.outage.next_start(), self.suspected.iter().position(|other| *other == number)) {
            (Some(_), None) => self.suspected.push(number),
            (None, Some(place)) => {
                self.suspected.remove(place);
                (route.returns, route.active_until) = (BinaryHeap::new(), None);
            }
            _ => return,
        }
        self.changes += 1;
    }

    /// Returns the delay for a message of a suspected route that gets no turn.
    ///
    /// The messages return as fast as turns come, so that a good one among many bad ones gets its call. If that would take
    /// more than a minute, they are spread over its second half instead, because they must not stay away for long once the
    /// service is back. Only from 60,000 messages on, the delay grows further.
    pub(super) fn postpone(&mut self, route: usize, now: Instant) -> Duration {
        let route = &mut self.routes[route];
        while route.returns.peek().is_some_and(|Reverse(at)| *at <= now) {
            route.returns.pop();
        }
        let waiting = u32::try_from(route.returns.len()).unwrap_or(u32::MAX);
        let delay = match SPACING.saturating_mul(waiting) {
            turn if turn <= LONGEST_DELAY => turn.max(route.outage.delay(now)),
            _ => (LONGEST_DELAY - Duration::from_secs((waiting % 30).into()))
                .max(RETURN_SPACING.saturating_mul(waiting))
                .min(LONGEST_STRETCH),
        };
        let delay = Duration::from_secs(delay.as_secs());
        route.returns.push(Reverse(after(now, delay)));
        route.expect_return(after(now, delay));
        delay
    }

    /// Returns the next time at which a suspicion ends by itself.
    pub(super) fn next_end(&self) -> Option<Instant> {
        self.suspected.iter().filter_map(|route| self.routes[*route].quiet_at()).min()
    }

    /// Ends the suspicion of routes without messages. Their next failure begins it again.
    pub(super) fn end_quiet(&mut self, now: Instant) {
        let is_quiet = |route: &Route| route.quiet_at().is_some_and(|at| at <= now);
        while let Some(number) = self.suspected.iter().copied().find(|route| is_quiet(&self.routes[*route])) {
            self.routes[number].outage = Outage::Unsuspected { failures: FAILURES - 1 };
            self.note_change(number);
        }
    }
}
