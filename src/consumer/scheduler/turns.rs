//! Fits the turns of [failing routes](super::routes) between the calls of healthy ones.

use std::time::Instant;

use super::backlog::Backlog;
use super::routes::{MAX_HELD, RouteOutages};
use super::rules::{Order, Rules};
use crate::consumer::in_flight::{InFlight, Turn};

/// The parts of the scheduler that decide on a turn.
pub(super) struct Turns<'a> {
    pub(super) rules: &'a Rules,
    pub(super) routes: &'a mut RouteOutages,
    pub(super) backlog: &'a mut Backlog,
    pub(super) has_rate_limit: bool,
    pub(super) rate_allows_call: bool,
}

impl Turns<'_> {
    /// Holds the next messages while their routes fail.
    ///
    /// If its route holds enough, a message stays ready, and its start postpones it. But later messages of its
    /// key would then overtake it, so a message that must keep its order is always held.
    pub(super) fn hold(&mut self, now: Instant) {
        self.routes.end_quiet(now);
        self.backlog.hold_only(|route| self.routes.takes_turns(route, self.has_rate_limit));
        while self.next_needs_turn() && self.backlog.peek().is_some_and(|next| self.may_hold(next)) {
            self.backlog.hold_next();
        }
    }

    /// Gives one of the held messages its turn, if one is due.
    pub(super) fn grant(&mut self, now: Instant) {
        if self.backlog.peek().is_none_or(|next| next.place.turn == Turn::None)
            && self.has_spare_rate()
            && let Some(route) = self.choose_route(now)
        {
            self.backlog.grant_turn(route);
        }
    }

    fn next_needs_turn(&self) -> bool {
        let next = self.backlog.peek().map(|next| &next.place);
        next.is_some_and(|next| {
            next.turn == Turn::None && self.routes.takes_turns(next.route, self.has_rate_limit)
        })
    }

    /// Returns the route that gets a turn now. One that is not suspected yet goes first, because it soon is, or recovers.
    fn choose_route(&mut self, now: Instant) -> Option<usize> {
        self.routes.next_unsuspected(|route| self.backlog.held(route) > 0).or_else(|| {
            let (at, route) =
                self.routes.next_turn(self.rules.concurrency, |route| self.backlog.held(route) > 0)?;
            (at <= now || self.needs_room() && self.routes.take_extra_turn()).then_some(route)
        })
    }

    fn may_hold(&self, next: &InFlight) -> bool {
        let max = match self.routes.suspected().contains(&next.place.route) {
            // Nothing is postponed yet, and the last process may have returned all that it held.
            false => MAX_HELD * 2,
            // A message that has had a turn may be a bad one, so it leaves the room to others.
            true if next.notes.has_had_turn => MAX_HELD / 10,
            true => MAX_HELD,
        };
        self.backlog.held(next.place.route) < max.min(self.rules.max_waiting).max(1)
            || self.rules.keeps_order(next)
    }

    /// Returns true if the rate limit allows a call now that no healthy message needs more.
    fn has_spare_rate(&self) -> bool {
        let is_needed = self.backlog.ready() > 0 && !self.next_needs_turn() && !self.routes.is_turn_overdue();
        !self.has_rate_limit || self.rate_allows_call && !is_needed
    }

    /// Returns true if ordered messages fill the backlog, and calls would make room: later messages of a key may overtake one
    /// that has failed, but none that has had no call.
    fn needs_room(&self) -> bool {
        let (messages, bytes) = match self.rules.partition_limits() {
            Some(limits) => (self.rules.max_waiting - limits.reserved_messages, limits.pooled_bytes),
            None => (self.rules.max_waiting, self.rules.max_waiting_bytes),
        };
        let is_full = self.backlog.len() >= messages || self.backlog.bytes() >= bytes;
        is_full && self.rules.order == Order::ByKey && self.rules.per_key == 1
    }
}
