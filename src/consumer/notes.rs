//! The facts that a consumer remembers about a message from one delivery to the next.

use std::sync::{Mutex, MutexGuard, PoisonError};

use crate::message::{Message, RecentMessages};

/// The facts that the broker does not count. Most messages have the default, which takes no memory.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Notes {
    /// The number of deliveries of this attempt that the broker took back after their start.
    pub(super) losses: u32,
    /// True if the message was retried after a call that had no other message.
    pub(super) has_failed_alone: bool,
    /// True if the message was returned to the queue so that other consumers can take it.
    pub(super) was_offered: bool,
}

#[derive(Default)]
pub(super) struct Notebook(Mutex<RecentMessages<Notes>>);

impl Notebook {
    pub(super) fn get(&self, message: &Message) -> Notes {
        self.lock().get(message)
    }

    pub(super) fn update(&self, message: &Message, change: impl FnOnce(&mut Notes)) {
        self.lock().update(message, change);
    }

    pub(super) fn forget(&self, message: &Message) {
        self.lock().remove(message);
    }

    fn lock(&self) -> MutexGuard<'_, RecentMessages<Notes>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
