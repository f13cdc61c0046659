//! Applies the rule for [dropped deliveries](crate::source::Drops) to those that only the engine sees.
//!
//! A wrapper drops a delivery if its `receive` fails after the inner one, or is cancelled while it awaits something else.
//! Without leases, such a message would stay in flight until the source closes.

use std::sync::Arc;

use super::driver::Driver;
use super::shared::{LOG, Shared};
use crate::error::warnings::limited_warn;
use crate::message::Message;
use crate::source::{DropGuard, Nack, Receipt};

impl<D: Driver> Shared<D> {
    /// Guards a receipt that goes to a wrapper. The result must not be dropped with the lock of the engine held.
    pub(super) fn guard(self: &Arc<Self>, receipt: Receipt) -> Receipt {
        let (engine, duplicate) = (Arc::downgrade(self), receipt.duplicate());
        receipt.with_token(DropGuard::new(move || {
            if let Some(engine) = engine.upgrade()
                && engine.settle_dropped(duplicate)
            {
                limited_warn!(
                    engine.wrapper_warnings, engine.clock.now(), target: LOG, queue = engine.driver.queue_name(),
                    "a source wrapper dropped a delivery, so the message returns to the queue; the wrapper's \
                     `receive` must nack any message that it does not return, and must be cancel safe (see \
                     `docs/writing_a_source.md`)"
                );
            }
        }))
    }

    /// Counts the delivery as dropped that a loop still holds when it closes its source, as before `return Err(..)`.
    ///
    /// If it holds several, nothing shows which of them has failed. Nor can the engine tell one from a retry that waits.
    pub(super) fn end_loop(self: &Arc<Self>) {
        let watched = self.watched.borrow().clone();
        if watched.prefetch.reader.is_loop
            && !watched.holds_retries
            && !watched.keys.is_left_to_consumer
            && let Some(receipt) = self.with(|state| state.buffer.only_in_flight())
        {
            self.settle_dropped(receipt);
        }
    }

    /// Returns false if the message is already settled.
    fn settle_dropped(self: &Arc<Self>, receipt: Receipt) -> bool {
        let Some(message) = self.with(|state| state.buffer.message(&receipt).cloned()) else { return false };
        let watched = self.watched.borrow().clone();
        // A consumer can cancel the `receive` of its wrapper at any time, which must not reorder its keys.
        let keeps_place = watched.has_order() && watched.prefetch.reader.is_behind_wrapper;
        let nack = if keeps_place {
            Nack::requeue_now(Message::DROPPED)
        } else {
            self.drops.nack(&message, &watched)
        };
        drop(self.settle("nack", &[receipt], &nack.into()));
        true
    }
}
