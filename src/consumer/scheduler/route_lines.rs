//! Keeps the messages of a route that has reached its concurrency limit, so that they occupy no worker.

use std::collections::VecDeque;

use crate::consumer::in_flight::{InFlight, Place, RouteTurn};
use crate::handler::Concurrency;

/// The line of each route that has a limit.
///
/// A message takes a turn of its route while it is ready or in a call. Messages wait in a line only while all turns are taken.
#[derive(Default)]
pub(super) struct RouteLines {
    /// By the number of the route.
    lines: Vec<Option<Line>>,
    waiting: usize,
}

struct Line {
    limit: Concurrency,
    taken_turns: usize,
    waiting: VecDeque<Box<InFlight>>,
}

impl RouteLines {
    pub(super) fn new(limits: &[Option<Concurrency>]) -> Self {
        let line = |limit| Line { limit, taken_turns: 0, waiting: VecDeque::new() };
        Self { lines: limits.iter().map(|limit| limit.map(line)).collect(), waiting: 0 }
    }

    /// Returns the number of messages in all lines.
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Returns the message that may start, if any. That can also be one for which the line has no room, so that the route's
    /// policy refuses it.
    #[inline]
    pub(super) fn join(&mut self, mut in_flight: Box<InFlight>) -> Option<Box<InFlight>> {
        let Some(Some(line)) = self.lines.get_mut(in_flight.place.route) else { return Some(in_flight) };
        if line.taken_turns < line.limit.max {
            line.taken_turns += 1;
            in_flight.place.route_turn = RouteTurn::Taken;
            return Some(in_flight);
        }
        in_flight.place.route_turn = RouteTurn::None;
        line.waiting.push_back(in_flight);
        if line.waiting.len() <= line.limit.max_waiting {
            self.waiting += 1;
            return None;
        }
        let mut refused =
            if line.limit.drops_oldest { line.waiting.pop_front() } else { line.waiting.pop_back() }?;
        refused.place.route_turn = RouteTurn::Refused;
        Some(refused)
    }

    /// Ends the turn of a message. Returns the one that gets it.
    #[inline]
    pub(super) fn pass_turn(&mut self, place: &Place) -> Option<Box<InFlight>> {
        if place.route_turn != RouteTurn::Taken {
            return None;
        }
        let line = self.lines.get_mut(place.route)?.as_mut()?;
        line.taken_turns -= 1;
        let next = line.waiting.pop_front()?;
        self.waiting -= 1;
        self.join(next)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Box<InFlight>> {
        self.lines.iter().flatten().flat_map(|line| &line.waiting)
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Box<InFlight>> {
        self.lines.iter_mut().flatten().flat_map(|line| &mut line.waiting)
    }

    /// Removes all messages, except each that `stays`.
    pub(super) fn drain(&mut self, stays: impl Fn(&Place) -> bool) -> Vec<Box<InFlight>> {
        let mut taken = Vec::new();
        for line in self.lines.iter_mut().flatten() {
            let (staying, going): (VecDeque<_>, VecDeque<_>) =
                line.waiting.drain(..).partition(|in_flight| stays(&in_flight.place));
            line.waiting = staying;
            taken.extend(going);
        }
        self.waiting -= taken.len();
        taken
    }
}
