//! Keeps a delivery from its receipt to its settlement.
//!
//! A source is called with the lock of the lease held, so it is the outer lock. A panic of the source becomes an error,
//! because leases also call it while they are dropped.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use tokio::sync::Notify;
use tokio_util::task::AbortOnDropHandle;

use super::{Capabilities, MessageSource, Nack, Receipt, Settlement};
use crate::clock::after;
use crate::error::{Chain, ErrorKind, Escaped, Result, catch, catch_async};

/// The target of logs about leases.
const LOG: &str = "windlass::consumer::worker";

/// The time between two checks whether a broker without leases has taken back the message of a running handler.
const LOSS_CHECK: Duration = Duration::from_secs(1);

/// The result of a settlement that has started.
pub(crate) type Settled = BoxFuture<'static, Result<()>>;

/// The way in which the broker has taken back a delivery.
#[derive(Clone, Copy)]
pub(crate) enum Loss {
    Connection,
    Lease,
    Partition,
}

impl Loss {
    /// Returns the cause for events.
    pub(crate) fn code(self) -> &'static str {
        match self {
            Self::Connection => "connection_lost",
            Self::Lease => "lease_lost",
            Self::Partition => "partition_moved",
        }
    }

    pub(crate) fn explanation(self) -> &'static str {
        match self {
            Self::Connection => {
                "the handler has outlasted a limit of the broker, such as `consumer_timeout` of RabbitMQ, or the \
                 connection was lost"
            }
            Self::Lease => "its lease has ended",
            Self::Partition => "its partition has moved to another consumer",
        }
    }
}

/// The receipt of a delivery, and the renewal of its lease if the broker has leases.
pub(crate) struct Lease {
    shared: Arc<Shared>,
    /// Only a message that has waited has a task. A worker renews the leases of the others, which costs less.
    renewing: Option<AbortOnDropHandle<()>>,
}

/// A view of a [`Lease`] that does not keep it or its source alive.
#[derive(Clone)]
pub(crate) struct WeakLease(Weak<Shared>);

struct Shared {
    source: Arc<dyn MessageSource>,
    term: Mutex<Term>,
    /// Notified when the renewal becomes [`Renewal::Lost`].
    lost: Notify,
}

struct Term {
    /// `None` after the settlement.
    receipt: Option<Receipt>,
    renewal: Renewal,
}

#[derive(Clone, Copy)]
enum Renewal {
    /// The delivery lasts until this loss happens.
    Unneeded(Loss),
    Due(Instant),
    Lost(Loss),
}

impl Lease {
    pub(crate) fn new(receipt: Receipt, source: Arc<dyn MessageSource>, now: Instant) -> Self {
        let renewal = match source.capabilities() {
            Capabilities { lease: Some(lease), .. } => Renewal::Due(after(now, lease / 3)),
            Capabilities { partitioned: true, .. } => Renewal::Unneeded(Loss::Partition),
            _ => Renewal::Unneeded(Loss::Connection),
        };
        let term = Mutex::new(Term { receipt: Some(receipt), renewal });
        Self { shared: Arc::new(Shared { source, term, lost: Notify::new() }), renewing: None }
    }

    pub(crate) fn downgrade(&self) -> WeakLease {
        WeakLease(Arc::downgrade(&self.shared))
    }

    /// Starts a task that renews the lease until this value is dropped. Outside of a runtime, nothing renews it.
    pub(crate) fn renew_in_background(&mut self) {
        if self.renewing.is_none()
            && matches!(self.shared.lock().renewal, Renewal::Due(_))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            self.renewing = Some(AbortOnDropHandle::new(runtime.spawn(self.downgrade().renew())));
        }
    }

    /// Begins a wait: from now on, a task renews the lease, and the partition may move.
    pub(crate) fn park(&mut self) {
        self.shared.set_in_use(false);
        self.renew_in_background();
    }

    /// Ends a wait. Returns the loss if the broker has taken the message back meanwhile.
    pub(crate) fn resume(&self, now: Instant) -> Option<Loss> {
        let renewal = self.shared.lock().renewal;
        let loss = match renewal {
            _ if !self.shared.set_in_use(true) => Loss::Partition,
            Renewal::Due(due) if now < due => return None,
            Renewal::Lost(loss) => loss,
            _ if !self.shared.is_stale() => return None,
            Renewal::Due(_) => Loss::Lease,
            Renewal::Unneeded(loss) => loss,
        };
        if matches!(loss, Loss::Partition) {
            // The next owner has the message, whether this requeue is in time or stale.
            self.requeue(loss.code());
        }
        Some(loss)
    }

    /// Keeps the lease while a handler runs. Returns only if the broker takes the message back. Cancel safe.
    pub(crate) async fn keep(&self) -> Loss {
        loop {
            let renewal = self.shared.lock().renewal;
            match renewal {
                Renewal::Lost(loss) => return loss,
                Renewal::Unneeded(loss) => {
                    self.shared.source.clock().sleep(LOSS_CHECK).await;
                    if self.shared.is_stale() {
                        self.shared.lose(loss);
                    }
                }
                Renewal::Due(_) => {
                    if self.renewing.is_none() {
                        self.downgrade().renew().await;
                    }
                    self.shared.lost.notified().await;
                }
            }
        }
    }

    /// Returns true if a renewal or [`keep`](Self::keep) has found that the broker has taken the message back.
    pub(crate) fn is_known_lost(&self) -> bool {
        matches!(self.shared.lock().renewal, Renewal::Lost(_))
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

    pub(crate) fn is_settled(&self) -> bool {
        self.shared.lock().receipt.is_none()
    }

    /// Requeues the message without waiting for the result, unless it is settled.
    pub(crate) fn requeue(&self, cause: &'static str) {
        if !self.is_settled() {
            drop(self.settle(&Nack::requeue_now(cause).into()));
        }
    }

    /// Starts the settlement, unless the message is settled.
    pub(crate) fn settle(&self, settlement: &Settlement) -> Settled {
        match (self.take_receipt(), settlement) {
            (None, _) => Box::pin(ready(Ok(()))),
            (Some(receipt), Settlement::Ack) => start("ack", || self.shared.source.ack(receipt)),
            (Some(receipt), Settlement::Nack(nack)) => {
                start("nack", || self.shared.source.nack(receipt, nack.clone()))
            }
        }
    }
}

fn start(operation: &'static str, call: impl FnOnce() -> Settled) -> Settled {
    catch(operation, call).unwrap_or_else(|error| Box::pin(ready(Err(error))))
}

impl WeakLease {
    pub(crate) fn is_view_of(&self, lease: &Lease) -> bool {
        std::ptr::eq(self.0.as_ptr(), Arc::as_ptr(&lease.shared))
    }

    /// Returns false if the delivery is settled, or if its source knows that the broker has taken it back.
    pub(crate) fn is_in_flight(&self) -> bool {
        self.0.upgrade().is_some_and(|shared| {
            let has_ended =
                matches!(*shared.lock(), Term { receipt: None, .. } | Term { renewal: Renewal::Lost(_), .. });
            !has_ended && !shared.is_stale()
        })
    }

    /// Renews the lease three times as often as necessary, until it is lost or the message is settled. Cancel safe.
    async fn renew(self) {
        while self.renew_once().await.is_some() {}
    }

    /// Holds no lease while it waits, so that a source is dropped as soon as the program has dropped it.
    async fn renew_once(&self) -> Option<()> {
        let (due, length, clock) = {
            let shared = self.0.upgrade()?;
            let Renewal::Due(due) = shared.lock().renewal else { return None };
            (due, shared.source.capabilities().lease?, shared.source.clock())
        };
        clock.sleep_until(due).await;
        let (started, extended) = (clock.now(), self.0.upgrade()?.extend()?);
        let result = catch_async("extend", extended).await.flatten();
        let shared = self.0.upgrade()?;
        let Err(error) = result else {
            shared.lock().renewal = Renewal::Due(after(started, length / 3));
            return Some(());
        };
        let queue = shared.source.queue_name();
        tracing::warn!(target: LOG, queue, error = %Escaped(Chain(&error)), "could not renew a lease");
        match error.kind() {
            ErrorKind::Stale => shared.lose(Loss::Lease),
            _ => shared.lock().renewal = Renewal::Due(after(clock.now(), length / 30)),
        }
        Some(())
    }
}

impl Shared {
    fn lose(&self, loss: Loss) {
        self.lock().renewal = Renewal::Lost(loss);
        self.lost.notify_one();
    }

    /// Returns true if the source already knows that the delivery has ended.
    fn is_stale(&self) -> bool {
        let result = self.extend().and_then(|extended| catch_async("extend", extended).now_or_never());
        matches!(result, Some(Ok(Err(error))) if error.kind() == ErrorKind::Stale)
    }

    fn set_in_use(&self, in_use: bool) -> bool {
        !self.source.capabilities().partitioned
            || self.lock().receipt.as_ref().is_none_or(|receipt| self.source.set_in_use(receipt, in_use))
    }

    fn extend(&self) -> Option<Settled> {
        self.lock().receipt.as_ref().map(|receipt| start("extend", || self.source.extend(receipt)))
    }

    fn lock(&self) -> MutexGuard<'_, Term> {
        self.term.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
