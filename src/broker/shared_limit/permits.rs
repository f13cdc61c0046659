//! Combines the slots of all limits of a consumer. Does no I/O, and takes the time as an argument.

use std::time::Instant;

use super::refusal::LimitObstacle;
use super::slots::{Reply, Slots};
use crate::broker::backend::shared_limit::Reservation;

/// The slots of each limit, in the order in which a call waits for them. It needs one of each at the same moment.
///
/// A limit is asked only for calls that the earlier ones allow, so a call that waits for a daily quota takes nothing from
/// the other users of a limit for each second. A slot that expires meanwhile, or is left at a shutdown, is handed back. So
/// each limit holds by itself, also its pause, and a daily quota is not used up by waiting.
pub(crate) struct Permits {
    limits: Vec<Slots>,
    capacity: usize,
}

impl Permits {
    pub(super) fn new(limits: Vec<Slots>) -> Self {
        let capacity = limits.iter().map(|slots| slots.spacing.capacity()).fold(usize::MAX, usize::min);
        Self { limits, capacity }
    }

    /// Returns the largest number of calls for which slots are worth holding.
    pub(crate) fn capacity(&self) -> usize {
        self.capacity
    }

    /// Returns true until each store has shown that its limit allows calls soon.
    pub(crate) fn is_closed(&self) -> bool {
        !self.limits.iter().all(|slots| slots.outlook.is_open())
    }

    pub(crate) fn allows_start(&self, now: Instant) -> bool {
        self.limits.iter().all(|slots| slots.due(now) > 0)
    }

    /// Returns true if a store should be asked now, for this number of waiting calls.
    pub(crate) fn needs_request(&self, calls: usize, now: Instant) -> bool {
        (0..self.limits.len()).any(|limit| self.wanted(limit, calls, now).is_some())
    }

    /// Returns the number of slots to ask a store for. It is 0 if the request only hands back expired ones, or checks
    /// whether the limit is still closed.
    fn wanted(&self, limit: usize, calls: usize, now: Instant) -> Option<usize> {
        let (slots, missing) = (&self.limits[limit], self.missing(limit, calls, now));
        (missing > 0 || slots.has_expired(now) || slots.outlook.needs_check(now)).then_some(missing)
    }

    fn missing(&self, limit: usize, calls: usize, now: Instant) -> usize {
        let (earlier, rest) = self.limits.split_at(limit);
        let Some((slots, later)) = rest.split_first() else { return 0 };
        let waits_for_later =
            later.iter().any(|slots| slots.held(now) == 0 && slots.ask_again_at(now).is_some());
        if waits_for_later || slots.ask_again_at(now).is_some() {
            return 0;
        }
        let allowed = earlier.iter().map(|slots| slots.due(now)).fold(self.capacity, usize::min);
        calls.min(allowed).saturating_sub(slots.held(now))
    }

    /// Returns the next time at which an answer can change by itself.
    pub(crate) fn deadline(&self, now: Instant) -> Option<Instant> {
        self.limits.iter().filter_map(|slots| slots.deadline(now)).min()
    }

    pub(crate) fn obstacle(&self, now: Instant) -> Option<LimitObstacle> {
        self.limits.iter().find_map(|slots| slots.obstacle(now))
    }

    /// Returns the request for the limit with this index, if one is needed.
    pub(crate) fn request(&mut self, limit: usize, calls: usize, now: Instant) -> Option<Reservation> {
        let wanted = self.wanted(limit, calls, now)?;
        Some(self.limits[limit].request(wanted, now))
    }

    /// Returns the request that hands back the unused slots of the limit with this index, if there are any.
    pub(crate) fn hand_back(&mut self, limit: usize, now: Instant) -> Option<Reservation> {
        self.limits[limit].hand_back(now)
    }

    pub(crate) fn add(&mut self, limit: usize, reply: &Reply) {
        self.limits[limit].add(reply);
    }

    pub(crate) fn start(&mut self, now: Instant) {
        self.limits.iter_mut().for_each(|slots| slots.start(now));
    }

    /// Takes back a start that has not called the handler.
    pub(crate) fn undo_start(&mut self) {
        self.limits.iter_mut().for_each(Slots::undo_start);
    }
}
