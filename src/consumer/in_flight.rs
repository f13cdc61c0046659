//! A received message, which keeps its lease whether it waits or runs.

use std::sync::Arc;
use std::time::Instant;

use super::notes::Notes;
use crate::handler::{Outcome, Record};
use crate::message::Message;
use crate::source::{Delivery, Lease, Loss, MessageSource};

/// A message and its lease. If it is dropped without a settlement, the message is requeued.
pub(super) struct InFlight {
    pub(super) message: Message,
    pub(super) lease: Lease,
    /// The time at which the message was received, or its retry in place was due.
    pub(super) since: Instant,
    /// The number of times that it was requeued in place.
    pub(super) requeues: u32,
    /// The loss if the broker has taken the message back while it waited.
    pub(super) loss: Option<Loss>,
    /// The notes from earlier deliveries.
    pub(super) notes: Notes,
    /// True once the handler has had the message, or it has waited for the handler of its earlier delivery. From then
    /// on, the message may be the reason for a loss.
    pub(super) has_started: bool,
    /// The result to report if the message is recalled.
    pub(super) unreported: Option<Box<(Outcome, Option<Call>)>>,
}

/// The facts for the event of a call.
pub(super) struct Call {
    pub(super) record: Arc<Record>,
    pub(super) began: Instant,
    pub(super) ended: Instant,
}

impl InFlight {
    /// Returns a box, because a message moves many times on its way.
    pub(super) fn new(
        delivery: Delivery,
        notes: Notes,
        source: Arc<dyn MessageSource>,
        now: Instant,
    ) -> Box<Self> {
        let Delivery { message, receipt } = delivery;
        let lease = Lease::new(receipt, source, now);
        Box::new(Self {
            message,
            lease,
            since: now,
            requeues: 0,
            loss: None,
            notes,
            has_started: false,
            unreported: None,
        })
    }

    /// Begins the next attempt within the same delivery.
    pub(super) fn count_retry(&mut self) {
        self.message = self.message.clone().with_attempt(self.message.attempt().saturating_add(1));
        self.lease.count_retry();
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.lease.requeue("worker_dropped");
    }
}
