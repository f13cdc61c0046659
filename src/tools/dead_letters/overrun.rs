//! Tells the dead letters from before a pass from newcomers, if its count lags. Does no I/O.
//!
//! Such a pass takes all dead letters from before its start. It must not follow later ones, because a redriven message can
//! fail again at once.

use std::collections::HashSet;
use std::time::{Duration, SystemTime};

use crate::message::Message;
use crate::source::DeadLetter;

/// The margin for the time in a dead letter, which has whole seconds, and comes from the clock of another machine.
pub(super) const SKEW: Duration = Duration::from_secs(60);

pub(super) struct Overrun {
    start: SystemTime,
    /// The ids of the dead letters that have left the queue.
    taken: HashSet<Box<str>>,
}

impl Overrun {
    pub(super) fn new(start: SystemTime) -> Self {
        Self { start, taken: HashSet::new() }
    }

    pub(super) fn note_taken(&mut self, message: &Message) {
        self.taken.insert(message.id().into());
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
}
