//! Follows the return of waiting and prefetched messages to the queue, and decides when they have waited for too long.

use std::time::{Duration, Instant};

use super::backlog::Backlog;
use super::rates::Rates;
use super::rules::{Order, Rules};
use crate::clock::after;
use crate::consumer::in_flight::InFlight;
use crate::consumer::status::{PauseReason, Status};

/// The time between two checks whether waiting messages must return to the queue.
const REVIEW_INTERVAL: Duration = Duration::from_secs(10);

/// The waiting messages that return to the queue.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Scope {
    Unpinned,
    All,
}

/// The releases of a consumer, one after another.
#[derive(Default)]
pub(super) struct Releases {
    wanted: Option<Scope>,
    /// The number of messages in the release that runs.
    pub(super) running: Option<usize>,
    review: Option<Review>,
}

struct Review {
    at: Instant,
    was_blocked: bool,
}

impl Releases {
    /// Returns true if a release is wanted or runs. Nothing starts meanwhile, or it could overtake the released messages.
    pub(super) fn are_pending(&self) -> bool {
        self.wanted.is_some() || self.running.is_some()
    }

    pub(super) fn is_due(&self) -> bool {
        self.wanted.is_some() && self.running.is_none()
    }

    pub(super) fn want(&mut self, scope: Scope) {
        self.wanted = self.wanted.max(Some(scope));
    }

    /// Begins the release that [is due](Self::is_due). Returns its messages, oldest first.
    pub(super) fn begin(&mut self, backlog: &mut Backlog) -> Option<Vec<Box<InFlight>>> {
        let scope = self.wanted.take()?;
        let messages = backlog.drain(|place| place.is_pinned && scope == Scope::Unpinned);
        self.running = Some(messages.len());
        Some(messages)
    }

    pub(super) fn deadline(&self) -> Option<Instant> {
        self.review.as_ref().map(|review| review.at)
    }

    /// Asks for the release of messages that wait for too long, or that another consumer could handle while this one is blocked.
    #[inline]
    pub(super) fn review(
        &mut self,
        backlog: &Backlog,
        rules: &Rules,
        rates: &Rates,
        status: Status,
        now: Instant,
    ) {
        let is_blocked = rules.order != Order::ByKeyThroughRetries
            && (matches!(status, Status::Paused(PauseReason::NotReady | PauseReason::CircuitOpen))
                || rates.is_closed() && backlog.len() > 0);
        if let Some(review) = self.review.take_if(|review| review.at <= now)
            && !self.are_pending()
        {
            if review.was_blocked && is_blocked {
                self.want(Scope::All);
            } else if rules.is_overdue(backlog.longest_wait(now)) {
                self.want(Scope::Unpinned);
            }
        }
        // Only an engine without an order returns its prefetched messages by itself.
        let keeps_messages = rules.order != Order::None || !rules.has_engine;
        let may_release_waiting = backlog.len() > 0 && (is_blocked || rules.longest_wait.is_some());
        if self.review.is_none() && (may_release_waiting || is_blocked && keeps_messages) {
            self.review = Some(Review { at: after(now, REVIEW_INTERVAL), was_blocked: is_blocked });
        }
    }
}
