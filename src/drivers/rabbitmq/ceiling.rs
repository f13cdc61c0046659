//! Limits the messages that wait in a source after it has exceeded `consumer_timeout`.
//!
//! Without a limit, the same messages would time out again and again, until their delivery limit deletes them. But a message
//! that starts at once is in no such danger. So there is always room for one more than those in use, and a hung handler cannot
//! keep the other workers idle.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The state of a source when the broker took its messages back.
#[derive(Clone, Copy)]
pub(super) struct Timeout {
    /// The number of acks for which the oldest message had waited.
    pub(super) acks: usize,
    pub(super) in_use: usize,
}

impl Timeout {
    /// Returns the number of messages that the source can settle well within the timeout.
    pub(super) fn safe_prefetch(self) -> usize {
        (self.acks / 2).max(1)
    }

    /// Returns the number of messages that the source may hold if its workers ask for them.
    ///
    /// Those that were in use at the timeout count from the start, because some consumers cannot raise their prefetch.
    pub(super) fn most_on_demand(self, in_use: usize) -> usize {
        self.safe_prefetch().max(in_use.max(self.in_use) + 1)
    }
}

/// The last timeout. It outlives the channel, and applies until all messages that it has returned have arrived again.
#[derive(Clone, Default)]
pub(super) struct Ceiling(Arc<Mutex<Option<Timeout>>>);

impl Ceiling {
    pub(super) fn get(&self) -> Option<Timeout> {
        *self.lock()
    }

    pub(super) fn set(&self, timeout: Option<Timeout>) {
        *self.lock() = timeout;
    }

    fn lock(&self) -> MutexGuard<'_, Option<Timeout>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
