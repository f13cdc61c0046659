//! Requeues the messages that a wrapper receives, and then drops.
//!
//! That happens if its `receive` fails after the inner one, or is cancelled while it awaits something else. Without leases,
//! such a message would stay in flight until the source closes.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use super::driver::Driver;
use super::shared::{LOG, Shared};
use crate::backoff::Backoff;
use crate::source::{Delivery, DropGuard, EngineState, Nack, Receipt};

const CAUSE: &str = "dropped_by_wrapper";

/// The delays of a message that is dropped again. They are few, because RabbitMQ needs a queue for each.
const DELAYS: Backoff =
    Backoff::new(Duration::from_secs(1)).with_max(Duration::from_secs(60)).with_jitter(0.0);

impl<D: Driver> Shared<D> {
    /// Guards a delivery that goes to a wrapper. The result must not be dropped with the lock of the engine held.
    pub(super) fn guard(self: &Arc<Self>, delivery: Delivery) -> Delivery {
        if !self.wrapper.exists.load(Relaxed) {
            return delivery;
        }
        let engine = Arc::downgrade(self);
        let receipt = delivery.receipt.duplicate();
        let guard = DropGuard::new(move || {
            engine.upgrade().inspect(|engine| engine.requeue_dropped(receipt));
        });
        Delivery { receipt: delivery.receipt.with_token(guard), ..delivery }
    }

    fn requeue_dropped(self: &Arc<Self>, receipt: Receipt) {
        // The wrapper may have settled the message itself.
        let Some(message) = self.in_flight(&receipt) else { return };
        if self.wrapper.is_worth_a_warning() {
            tracing::warn!(
                target: LOG, queue = self.driver.queue_name(), id = message.id(),
                "a source wrapper dropped a delivery, so the message is being requeued; the wrapper's \
                 `receive` must nack any message that it does not return, and must be cancel safe (see \
                 `docs/writing_a_source.md`)"
            );
        }
        let nack = match self.wrapper.count_drop(&message) {
            drops @ 2.. if !self.has_order() => Nack::requeue_after(DELAYS.delay(drops - 1, 0), CAUSE),
            _ => Nack::requeue_now(CAUSE),
        };
        drop(self.settle("nack", &[receipt], &nack.into()));
    }
}
