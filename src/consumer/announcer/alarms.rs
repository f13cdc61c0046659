//! Decides which beginnings and ends of a consumer's troubles get a line in the log. Does no I/O.
//!
//! A trouble that comes and goes is held to a [`WarningLimit`]. If it lasts, its line is only late, and never missing.

use std::time::Instant;

use rustc_hash::FxHashMap;

use crate::consumer::progress::StallReason;
use crate::warnings::WarningLimit;

/// A trouble with its own lines, and its own limit.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Trouble {
    HoldingBack(StallReason),
    /// A suspected outage cannot postpone some failed messages.
    DeadLettering,
    /// The outage of the route with this number is suspected.
    Route(usize),
    /// The messages of suspected routes fill the backlog.
    Congestion,
    Stall(StallReason),
}

#[derive(Default)]
pub(super) struct Alarms(FxHashMap<Trouble, Alarm>);

#[derive(Default)]
struct Alarm {
    limit: WarningLimit,
    state: State,
}

#[derive(Clone, Copy, Default, PartialEq)]
enum State {
    #[default]
    Off,
    /// The trouble has begun, and the limit allows its line at this time.
    Waiting(Instant),
    Logged,
}

impl Alarms {
    /// Records that a trouble exists. Returns true if its line must be logged now, which happens once while it lasts.
    pub(super) fn raise(&mut self, trouble: Trouble, now: Instant) -> bool {
        let Alarm { limit, state } = self.0.entry(trouble).or_default();
        if *state == State::Logged {
            return false;
        }
        *state = limit.closed_until(now).map_or(State::Logged, State::Waiting);
        *state == State::Logged && limit.admit(now).is_some()
    }

    /// Records that a trouble does not exist. Returns true if the log has its beginning, and so needs its end.
    pub(super) fn clear(&mut self, trouble: Trouble) -> bool {
        let Some(Alarm { state, .. }) = self.0.get_mut(&trouble) else { return false };
        std::mem::take(state) == State::Logged
    }

    /// Calls [`raise`](Self::raise) or [`clear`](Self::clear), for a trouble whose end has no line.
    pub(super) fn raise_if(&mut self, exists: bool, trouble: Trouble, now: Instant) -> bool {
        if !exists {
            self.clear(trouble);
        }
        exists && self.raise(trouble, now)
    }

    /// Returns the next time at which a line that waits for its limit may be logged.
    pub(super) fn deadline(&self) -> Option<Instant> {
        let waiting =
            |alarm: &Alarm| if let State::Waiting(until) = alarm.state { Some(until) } else { None };
        self.0.values().filter_map(waiting).min()
    }
}
