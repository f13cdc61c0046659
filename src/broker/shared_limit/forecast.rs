//! Decides whether a limit allows calls soon enough that messages are worth fetching for them.
//!
//! The broker counts a crash against each message that the process holds. So a message that waited here for hours could
//! reach its delivery limit without a single call.

use std::time::Instant;

use super::refusal::RECHECK;
use super::slots::Reply;
use crate::clock::after;

/// What the last reply of a store says about the next calls. Only another reply changes it, because a pause can be extended.
#[derive(Clone, Copy)]
pub(super) enum Forecast {
    /// The store has not replied yet.
    Unknown,
    Closed(Closure),
    Open,
}

/// A pause or a used-up quota.
#[derive(Clone, Copy)]
pub(super) struct Closure {
    pub(super) since: Instant,
    pub(super) paused_until: Instant,
    pub(super) check_at: Instant,
}

impl Forecast {
    /// Returns the outlook that follows from a reply.
    ///
    /// A pause always closes the limit. A used-up quota only keeps it closed: a consumer that is under way holds a message for
    /// the next slot, which one crash cannot harm, and which keeps it in line with the other processes.
    pub(super) fn after(self, reply: &Reply) -> Self {
        let now = reply.granted_at;
        let paused_until = reply.local(reply.grant.paused_until);
        // A process with a higher rate moves the next slot again and again. Only a request for calls can report that.
        let has_rival = (1..reply.request.interval).contains(&reply.grant.last_interval);
        let opens_at = match reply.local(reply.grant.first).checked_sub(RECHECK) {
            Some(before_slot) if !self.is_open() && reply.calls() == 0 && !has_rival => {
                before_slot.max(paused_until)
            }
            _ => paused_until,
        };
        if opens_at <= now {
            return Self::Open;
        }
        let since = self.closure().map_or(now, |earlier| earlier.since);
        Self::Closed(Closure { since, paused_until, check_at: opens_at.min(after(now, RECHECK)) })
    }

    pub(super) fn is_open(self) -> bool {
        matches!(self, Self::Open)
    }

    pub(super) fn closure(self) -> Option<Closure> {
        if let Self::Closed(closure) = self { Some(closure) } else { None }
    }

    /// Returns true if the store must be asked, even if no call waits.
    pub(super) fn needs_check(self, now: Instant) -> bool {
        match self {
            Self::Unknown => true,
            Self::Closed(closure) => closure.check_at <= now,
            Self::Open => false,
        }
    }
}
