//! Decides when a pass ends if its count lags. Does no I/O.
//!
//! Such a pass takes all dead letters from before its start. It must not follow later ones, because a redriven message can
//! fail again at once.

use std::collections::HashSet;
use std::time::{Duration, Instant, SystemTime};

use crate::message::Message;
use crate::source::DeadLetter;

/// The margin for the time in a dead letter, which has whole seconds, and comes from the clock of another machine.
const SKEW: Duration = Duration::from_secs(60);

pub(super) struct Overrun {
    start: SystemTime,
    /// The ids of the dead letters that have left the queue.
    taken: HashSet<Box<str>>,
    /// The arrival of the first newcomer since the last earlier dead letter.
    only_newcomers_since: Option<Instant>,
}

impl Overrun {
    /// The time without an earlier dead letter after which there is none.
    pub(super) const QUIET: Duration = Duration::from_secs(3);

    pub(super) fn new(start: SystemTime) -> Self {
        Self { start, taken: HashSet::new(), only_newcomers_since: None }
    }

    pub(super) fn note_taken(&mut self, message: &Message) {
        self.taken.insert(message.id().into());
    }

    pub(super) fn note_progress(&mut self) {
        self.only_newcomers_since = None;
    }

    pub(super) fn is_newcomer(&self, message: &Message) -> bool {
        let Some(at) = DeadLetter::of(message).map(|letter| letter.at).or(message.ready_at()) else {
            return false;
        };
        match self.start.duration_since(at) {
            Ok(age) => age < SKEW && self.taken.contains(message.id()),
            Err(_) => true,
        }
    }

    /// Notes a newcomer. Returns true if nothing else has arrived for long enough.
    pub(super) fn ends_at_newcomer(&mut self, now: Instant) -> bool {
        now - *self.only_newcomers_since.get_or_insert(now) >= Self::QUIET
    }
}
