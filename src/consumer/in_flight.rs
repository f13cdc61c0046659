//! A received message, which keeps its lease whether it waits or runs.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, pending, ready};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::event::Outcome;
use crate::clock::after;
use crate::error::{Chain, ErrorKind, Result};
use crate::message::Message;
use crate::source::{Capabilities, Delivery, MessageSource, Nack, Receipt, Settlement};

/// The time between two checks whether the partition of a running handler has moved.
const PARTITION_CHECK: Duration = Duration::from_secs(1);

/// The cause for a message that is left to the next owner of its partition.
const PARTITION_MOVED: &str = "partition_moved";

/// The result of a settlement that has started.
pub(super) type Settled = BoxFuture<'static, Result<()>>;

/// A message and its receipt. If it is dropped with the receipt, the message is requeued.
pub(super) struct InFlight {
    pub(super) message: Message,
    /// The time at which the message was received, or its retry in place was due.
    pub(super) since: Instant,
    /// The number of times that it was requeued in place.
    pub(super) requeues: u32,
    /// The outcome to report if the message is recalled.
    pub(super) unreported: Option<Box<Outcome>>,
    lease: Arc<Lease>,
    /// Only a message that has waited has a task. The worker renews the leases of the others, which costs less.
    renewing: Option<AbortOnDropHandle<()>>,
}

struct Lease {
    source: Arc<dyn MessageSource>,
    term: Mutex<Term>,
}

struct Term {
    /// `None` after the settlement.
    receipt: Option<Receipt>,
    renewal: Renewal,
    /// The token of the handler that runs.
    handler: Option<CancellationToken>,
}

#[derive(Clone, Copy)]
enum Renewal {
    /// The delivery lasts as long as its connection.
    Unneeded,
    /// The delivery lasts until its partition moves.
    Partitioned,
    Due(Instant),
    Lost,
}

impl InFlight {
    pub(super) fn new(delivery: Delivery, source: Arc<dyn MessageSource>, now: Instant) -> Self {
        let Delivery { message, receipt } = delivery;
        let renewal = match source.capabilities() {
            Capabilities { lease: Some(lease), .. } => Renewal::Due(after(now, lease / 3)),
            Capabilities { partitioned: true, .. } => Renewal::Partitioned,
            _ => Renewal::Unneeded,
        };
        let term = Mutex::new(Term { receipt: Some(receipt), renewal, handler: None });
        let lease = Arc::new(Lease { source, term });
        Self { message, since: now, requeues: 0, unreported: None, lease, renewing: None }
    }

    /// Prepares the message for a wait: from now on, a task renews its lease, and its partition may move.
    pub(super) fn park(&mut self) {
        self.lease.set_in_use(false);
        if self.renewing.is_none() && matches!(self.lease.lock().renewal, Renewal::Due(_)) {
            let lease = Arc::clone(&self.lease);
            self.renewing = Some(AbortOnDropHandle::new(tokio::spawn(async move { lease.renew().await })));
        }
    }

    /// Keeps the lease while a handler runs. Cancels its token if the delivery is lost. Never returns.
    pub(super) async fn keep_lease<R>(&self, handler: &CancellationToken) -> R {
        {
            let mut term = self.lease.lock();
            match term.renewal {
                Renewal::Unneeded | Renewal::Partitioned => {}
                Renewal::Due(_) => term.handler = Some(handler.clone()),
                Renewal::Lost => handler.cancel(),
            }
        }
        if matches!(self.lease.lock().renewal, Renewal::Partitioned) {
            while !self.lease.is_stale() {
                self.lease.source.clock().sleep(PARTITION_CHECK).await;
            }
            handler.cancel();
        } else if self.renewing.is_none() {
            self.lease.renew().await;
        }
        pending().await
    }

    /// Ends a wait. Returns the cause if the broker has taken the message back meanwhile.
    pub(super) fn resume(&self, now: Instant) -> Option<&'static str> {
        let renewal = self.lease.lock().renewal;
        if !self.lease.set_in_use(true) || matches!(renewal, Renewal::Partitioned) && self.lease.is_stale() {
            // The next owner has the message, whether this requeue is in time or stale.
            self.requeue(PARTITION_MOVED);
            return Some(PARTITION_MOVED);
        }
        let cause = match renewal {
            Renewal::Unneeded => "connection_lost",
            Renewal::Partitioned => return None,
            Renewal::Due(due) if now < due => return None,
            Renewal::Due(_) => "lease_lost",
            Renewal::Lost => return Some("lease_lost"),
        };
        self.lease.is_stale().then_some(cause)
    }

    /// Begins the next attempt within the same delivery.
    pub(super) fn count_retry(&mut self) {
        self.message = self.message.clone().with_attempt(self.message.attempt().saturating_add(1));
        self.lease.lock().receipt.iter_mut().for_each(Receipt::count_retry);
    }

    /// Passes the duty to settle the message to the caller.
    pub(super) fn take_receipt(&self) -> Option<Receipt> {
        self.lease.lock().receipt.take()
    }

    /// Requeues the message without waiting for the result, unless it is settled.
    fn requeue(&self, cause: &'static str) {
        if let Some(receipt) = self.take_receipt() {
            drop(self.lease.source.nack(receipt, Nack::requeue_now(cause)));
        }
    }

    pub(super) fn settle(self, settlement: &Settlement) -> Settled {
        match (self.take_receipt(), settlement) {
            (None, _) => Box::pin(ready(Ok(()))),
            (Some(receipt), Settlement::Ack) => self.lease.source.ack(receipt),
            (Some(receipt), Settlement::Nack(nack)) => self.lease.source.nack(receipt, nack.clone()),
        }
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.requeue("worker_dropped");
    }
}

impl Lease {
    /// Renews the lease three times as often as necessary, until it is lost or the message is settled. Cancel safe.
    async fn renew(&self) {
        let Some(length) = self.source.capabilities().lease else { return };
        let clock = self.source.clock();
        loop {
            let Renewal::Due(due) = self.lock().renewal else { return };
            clock.sleep_until(due).await;
            let (started, Some(extended)) = (clock.now(), self.extend()) else { return };
            let Err(error) = extended.await else {
                self.lock().renewal = Renewal::Due(after(started, length / 3));
                continue;
            };
            let queue = self.source.queue_name();
            tracing::warn!(target: "windlass::consumer::worker", %queue, error = %Chain(&error), "could not renew a lease");
            let mut term = self.lock();
            if error.kind() == ErrorKind::Stale {
                term.renewal = Renewal::Lost;
                term.handler.iter().for_each(CancellationToken::cancel);
            } else {
                term.renewal = Renewal::Due(after(clock.now(), length / 30));
            }
        }
    }

    /// Returns true if the source already knows that the delivery has ended.
    fn is_stale(&self) -> bool {
        let result = self.extend().and_then(FutureExt::now_or_never);
        matches!(result, Some(Err(error)) if error.kind() == ErrorKind::Stale)
    }

    fn set_in_use(&self, in_use: bool) -> bool {
        !self.source.capabilities().partitioned
            || self.lock().receipt.as_ref().is_none_or(|receipt| self.source.set_in_use(receipt, in_use))
    }

    fn extend(&self) -> Option<Settled> {
        self.lock().receipt.as_ref().map(|receipt| self.source.extend(receipt))
    }

    fn lock(&self) -> MutexGuard<'_, Term> {
        self.term.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
