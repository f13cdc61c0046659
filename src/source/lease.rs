//! Keeps a delivery from its receipt to its settlement.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, pending, ready};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::{Capabilities, MessageSource, Nack, Receipt, Settlement};
use crate::clock::after;
use crate::error::{Chain, ErrorKind, Result};

/// The time between two checks whether the partition of a running handler has moved.
const PARTITION_CHECK: Duration = Duration::from_secs(1);

/// The cause for a message that is left to the next owner of its partition.
const PARTITION_MOVED: &str = "partition_moved";

/// The result of a settlement that has started.
pub(crate) type Settled = BoxFuture<'static, Result<()>>;

/// The receipt of a delivery, and the renewal of its lease if the broker has leases.
pub(crate) struct Lease {
    shared: Arc<Shared>,
    /// Only a message that has waited has a task. A worker renews the leases of the others, which costs less.
    renewing: Option<AbortOnDropHandle<()>>,
}

struct Shared {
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

impl Lease {
    pub(crate) fn new(receipt: Receipt, source: Arc<dyn MessageSource>, now: Instant) -> Self {
        let renewal = match source.capabilities() {
            Capabilities { lease: Some(lease), .. } => Renewal::Due(after(now, lease / 3)),
            Capabilities { partitioned: true, .. } => Renewal::Partitioned,
            _ => Renewal::Unneeded,
        };
        let term = Mutex::new(Term { receipt: Some(receipt), renewal, handler: None });
        Self { shared: Arc::new(Shared { source, term }), renewing: None }
    }

    /// Starts a task that renews the lease until this value is dropped. Outside of a runtime, nothing renews it.
    pub(crate) fn renew_in_background(&mut self) {
        if self.renewing.is_none()
            && matches!(self.shared.lock().renewal, Renewal::Due(_))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let shared = Arc::clone(&self.shared);
            self.renewing = Some(AbortOnDropHandle::new(runtime.spawn(async move { shared.renew().await })));
        }
    }

    /// Begins a wait: from now on, a task renews the lease, and the partition may move.
    pub(crate) fn park(&mut self) {
        self.shared.set_in_use(false);
        self.renew_in_background();
    }

    /// Ends a wait. Returns the cause if the broker has taken the message back meanwhile.
    pub(crate) fn resume(&self, now: Instant) -> Option<&'static str> {
        let renewal = self.shared.lock().renewal;
        if !self.shared.set_in_use(true) || matches!(renewal, Renewal::Partitioned) && self.shared.is_stale()
        {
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
        self.shared.is_stale().then_some(cause)
    }

    /// Keeps the lease while a handler runs. Cancels its token if the delivery is lost. Never returns.
    pub(crate) async fn keep(&self, handler: &CancellationToken) {
        {
            let mut term = self.shared.lock();
            match term.renewal {
                Renewal::Unneeded | Renewal::Partitioned => {}
                Renewal::Due(_) => term.handler = Some(handler.clone()),
                Renewal::Lost => handler.cancel(),
            }
        }
        if matches!(self.shared.lock().renewal, Renewal::Partitioned) {
            while !self.shared.is_stale() {
                self.shared.source.clock().sleep(PARTITION_CHECK).await;
            }
            handler.cancel();
        } else if self.renewing.is_none() {
            self.shared.renew().await;
        }
        pending().await
    }

    /// Renews the lease now.
    pub(crate) fn extend(&self) -> Settled {
        self.shared.extend().unwrap_or_else(|| Box::pin(ready(Ok(()))))
    }

    /// Begins the next attempt within the same delivery.
    pub(crate) fn count_retry(&self) {
        self.shared.lock().receipt.iter_mut().for_each(Receipt::count_retry);
    }

    /// Passes the duty to settle the message to the caller.
    pub(crate) fn take_receipt(&self) -> Option<Receipt> {
        self.shared.lock().receipt.take()
    }

    /// Requeues the message without waiting for the result, unless it is settled.
    pub(crate) fn requeue(&self, cause: &'static str) {
        if let Some(receipt) = self.take_receipt() {
            drop(self.shared.source.nack(receipt, Nack::requeue_now(cause)));
        }
    }

    /// Starts the settlement, unless the message is settled.
    pub(crate) fn settle(&self, settlement: &Settlement) -> Settled {
        match (self.take_receipt(), settlement) {
            (None, _) => Box::pin(ready(Ok(()))),
            (Some(receipt), Settlement::Ack) => self.shared.source.ack(receipt),
            (Some(receipt), Settlement::Nack(nack)) => self.shared.source.nack(receipt, nack.clone()),
        }
    }
}

impl Shared {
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
