//! The rule for a delivery that a stream's loop or a source wrapper drops without a settlement.
//!
//! A `break` or a cancelled future drops a healthy message, so the first drop only requeues it. But a message at which the
//! program fails would then be the first one again, also after each restart. So one that has returned before is postponed.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::retention::within_retention;
use super::{Cause, Nack, Receipt, SourceState};
use crate::clock::Clock;
use crate::clock::backoff::Backoff;
use crate::error::warnings::{WarningLimit, limited_warn};
use crate::message::{Message, RecentMessages};

const LOG: &str = "windlass::deliveries";

/// Where a postponed message comes first, its delay must outlast a restart. Kubernetes waits for up to 5 minutes. There is no
/// jitter, because RabbitMQ needs a queue for each delay.
const DELAYS: Backoff =
    Backoff::new(Duration::from_secs(30)).with_max(Duration::from_secs(600)).with_jitter(0.0);

/// The drops of one stream or engine.
pub(crate) struct Drops {
    queue: Arc<str>,
    clock: Arc<dyn Clock>,
    counts: Mutex<RecentMessages<u32>>,
    warnings: WarningLimit,
}

impl Drops {
    pub(crate) fn new(queue: &str, clock: Arc<dyn Clock>) -> Self {
        Self { queue: queue.into(), clock, counts: Mutex::default(), warnings: WarningLimit::default() }
    }

    /// Counts a drop, and returns the nack for it. Warns unless this is known to be the first return of the message.
    pub(crate) fn nack(&self, message: &Message, source: &SourceState) -> Nack {
        let (earlier_drops, returns) = (self.count(message) - 1, returns(message, source));
        // In a queue with an order, only a program that goes on after a drop gives that order up.
        let times = earlier_drops.max(returns.filter(|_| !source.has_order()).unwrap_or(0));
        if times == 0 {
            if returns != Some(0) {
                limited_warn!(
                    self.warnings, self.clock.now(), target: LOG, queue = &*self.queue, id = message.id(),
                    "a message was requeued and may block the queue, because its delivery was dropped without an \
                     ack or nack; in a loop, pass processing errors to `StreamDelivery::settle`"
                );
            }
            return Nack::requeue_now(Message::DROPPED);
        }
        let delay = DELAYS.delay(times, 0);
        let cause =
            Cause::new(Message::DROPPED).with_detail("its delivery was dropped without an ack or nack");
        let nack = within_retention(Nack::requeue_after(delay, cause), message, self.clock.wall());
        if let Nack::RequeueAfter { .. } = nack {
            limited_warn!(
                self.warnings, self.clock.now(), target: LOG, queue = &*self.queue, id = message.id(), ?delay,
                "a message is being postponed, because it has returned before, and its delivery was dropped without \
                 an ack or nack; in a loop, pass processing errors to `StreamDelivery::settle`"
            );
        }
        nack
    }

    fn count(&self, message: &Message) -> u32 {
        let mut counts = self.counts.lock();
        let drops = counts.update(message, |drops| *drops = drops.saturating_add(1));
        // If a copy replaces a message without an id, it has the id of this delivery.
        counts.update(&message.as_retried(), |of_copy| *of_copy = drops)
    }
}

/// Returns the number of earlier returns that count for the delay. `None` if the broker does not show them.
fn returns(message: &Message, source: &SourceState) -> Option<u32> {
    let broker = source.capabilities;
    let returns = if broker.exact_attempts { message.returns()? } else { message.attempt() - 1 };
    // A message that joins the end of the queue is out of the way after any delay.
    Some(if broker.retries_overtake { returns } else { returns.min(1) })
}

type Action = Box<dyn FnOnce() + Send>;

/// A receipt's token that reports a delivery which a wrapper drops. It runs an action when the receipt is dropped, unless
/// it was disarmed.
pub(crate) struct DropGuard(Mutex<Option<Action>>);

impl DropGuard {
    pub(crate) fn new(action: impl FnOnce() + Send + 'static) -> Self {
        Self(Mutex::new(Some(Box::new(action))))
    }

    /// Returns false if the receipt has no guard.
    pub(crate) fn disarm(receipt: &Receipt) -> bool {
        receipt.find_token().map(Self::take_action).is_some()
    }

    fn take_action(&self) -> Option<Action> {
        self.0.lock().take()
    }
}

impl Drop for DropGuard {
    fn drop(&mut self) {
        if let Some(action) = self.take_action() {
            action();
        }
    }
}
