//! Lets a full backlog make room for many messages before it receives again.
//!
//! Behind a busy key, each settlement frees one place. Filling it at once would take one fetch for each message.

use std::time::{Duration, Instant};

use super::backlog::Backlog;
use super::rules::Rules;
use crate::clock::after;

/// The number of places for which a refill waits, unless that is more than an eighth of the backlog.
const MAX_STEP: usize = 100;

/// The longest time by which that delays the next message in the queue, whose key may be free.
const LONGEST_PAUSE: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Refill {
    paused_until: Option<Instant>,
}

impl Refill {
    /// Returns the end of the pause, if there is one.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.paused_until
    }

    pub(super) fn is_paused(&self) -> bool {
        self.paused_until.is_some()
    }

    /// Begins a pause if the backlog is nearly full. `began` is the start of the call that has just made room, so a slow
    /// call causes no pause.
    pub(super) fn note_progress(&mut self, space: Space, began: Instant) {
        if !self.is_paused() && space.free <= space.step / 4 {
            self.paused_until = Some(after(began, LONGEST_PAUSE));
        }
    }

    /// Ends the pause when there is enough room, or when waiting would not make more.
    pub(super) fn review(&mut self, space: Space, is_moving: bool, now: Instant) {
        self.paused_until.take_if(|end| space.free >= space.step || !is_moving || *end <= now);
    }
}

/// The places in a backlog, for messages of its average size.
#[derive(Clone, Copy)]
pub(super) struct Space {
    free: usize,
    /// The number of free places that are worth a refill.
    step: usize,
}

impl Space {
    /// `room` is the number of further messages that may arrive, whatever their size.
    pub(super) fn of(backlog: &Backlog, rules: &Rules, room: usize) -> Self {
        let size = backlog.bytes().checked_div(backlog.len()).unwrap_or(0).max(1);
        let free = room.min(rules.max_waiting_bytes.saturating_sub(backlog.bytes()) / size);
        Self { free, step: MAX_STEP.min(backlog.len().min(rules.max_waiting) / 8) }
    }
}
