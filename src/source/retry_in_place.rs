//! Remembers a retry that waits in the process, so that it outlives its delivery.
//!
//! After a timeout, a lost connection or a requeue, the broker delivers the message as its first attempt again, so without
//! this a message that always fails might never become a dead letter. `engine/retries.rs` passes it on to other processes.

use std::sync::Arc;
use std::time::Instant;

use super::{Delivery, MessageSource, Receipt, engine_state};

/// The next call for a message that has failed or is postponed.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RetryInPlace {
    pub(crate) attempt: u32,
    pub(crate) due: Instant,
}

impl RetryInPlace {
    /// Returns the retry that the source has stored for an earlier delivery of the message.
    #[inline]
    pub(crate) fn stored_in(receipt: &Receipt) -> Option<Self> {
        receipt.find_token().copied()
    }

    /// Lets the source [store](super::state::StoreRetry) this retry, if it can.
    pub(crate) fn store(self, source: &dyn MessageSource, receipt: &Receipt) -> bool {
        let store = engine_state(source).map(|state| Arc::clone(&state.borrow().store_retry));
        store.is_some_and(|store| store(receipt, self))
    }

    /// Turns a new delivery of the message into this attempt.
    pub(crate) fn resume(self, Delivery { message, mut receipt }: Delivery) -> Delivery {
        let attempt = self.attempt.max(message.attempt());
        receipt.set_retries(attempt - message.attempt());
        Delivery { message: message.with_attempt(attempt), receipt }
    }
}
