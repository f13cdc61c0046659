//! Holds the receipts of a consumer or a stream until their messages are settled, and renews their leases meanwhile.
//!
//! One sweep renews all leases, and finds the deliveries that the broker has taken back. So a message needs no separate task
//! or timer. The owner of a keeper locks it, and the keeper calls the source with that lock held. A panic of the
//! source becomes an error, because it would otherwise interrupt a change of the owner's state.
//!
//! A delivery that the broker has taken back is *lost*. One is *parked* while the source knows that it only waits, so
//! that it does not delay the move of its partition.

use std::mem::replace;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, ready};
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use slab::Slab;
use tokio::sync::watch;

use super::{Capabilities, MessageSource, Nack, Receipt, Settlement, engine_state};
use crate::clock::{Clock, Sleep, after, earliest};
use crate::error::warnings::{WarningLimit, limited_warn};
use crate::error::{Caught, Chain, Error, ErrorKind, Escaped, Result, catch, catch_started};

/// The target of logs about leases.
const LOG: &str = "windlass::consumer::worker";

/// The time between two checks whether a broker without leases has taken back the message of a running handler.
const LOSS_CHECK: Duration = Duration::from_secs(1);

/// The reason why the broker has taken back a delivery.
#[derive(Clone, Copy)]
pub(crate) enum Loss {
    Connection,
    /// RabbitMQ's limit for the time of a delivery.
    ConsumerTimeout,
    Lease,
    Partition,
}

impl Loss {
    /// Returns the cause for events.
    pub(crate) fn code(self) -> &'static str {
        match self {
            Self::Connection => "connection_lost",
            Self::ConsumerTimeout => "consumer_timeout",
            Self::Lease => "lease_lost",
            Self::Partition => "partition_moved",
        }
    }

    pub(crate) fn explanation(self) -> &'static str {
        match self {
            Self::Connection => "the connection or the subscription was lost",
            Self::ConsumerTimeout => {
                "a message was not settled within RabbitMQ's `consumer_timeout`, which you should raise if handlers \
                 need longer"
            }
            Self::Lease => "the lease expired",
            Self::Partition => "the partition moved to another consumer",
        }
    }

    /// Names this loss in a `Stale` error, from which a keeper reads it through any wrapper.
    pub(crate) fn explain(self, stale: Error) -> Error {
        stale.with_message(self.explanation()).with_context("cause", self.code())
    }

    fn explains(self, stale: &Error) -> bool {
        stale.has_context("cause", self.code())
    }
}

/// Identifies a delivery in its keeper. After its settlement, it identifies nothing, although its slot is used again.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DeliveryId {
    number: u64,
    slot: usize,
}

struct Entry {
    receipt: Receipt,
    usage: Usage,
    lease: Lease,
}

/// What the source was told about a delivery through `set_in_use`.
#[derive(PartialEq)]
enum Usage {
    /// The source counts the message as in use. Most messages start so soon that it need not learn of their wait.
    New,
    /// The source knows that the message waits, so its partition may move.
    Parked,
    Running,
}

#[derive(Clone, Copy)]
enum Lease {
    /// The broker has no leases.
    None,
    RenewAt(Instant),
    Renewing,
    Lost(Loss),
}

/// Renewals that have ended together.
struct Renewed {
    began: Instant,
    ids: Vec<DeliveryId>,
    results: Vec<Result<()>>,
}

/// The receipts of unsettled deliveries, and their leases.
///
/// While a lease has to be renewed or a handler runs, `next_sweep` is set.
pub(crate) struct Keeper {
    source: Arc<dyn MessageSource>,
    clock: Arc<dyn Clock>,
    /// Has the length of the lease at the last sweep, or at the last of the `lease_changes`.
    capabilities: Capabilities,
    /// Empty unless the source is an engine, or leads to one.
    lease_changes: BoxStream<'static, ()>,
    entries: Slab<Entry>,
    /// The deliveries since the last call of [`park_new`](Self::park_new).
    new: Vec<DeliveryId>,
    renewals: FuturesUnordered<BoxFuture<'static, Renewed>>,
    next_sweep: Option<Instant>,
    timer: Option<Sleep>,
    /// Wakes the task that calls [`poll_losses`](Self::poll_losses).
    sweeper: Waker,
    warnings: WarningLimit,
}

/// Tracks each delivery.
impl Keeper {
    pub(crate) fn new(source: Arc<dyn MessageSource>) -> Self {
        let changes = engine_state(&*source).map(watch::Sender::subscribe);
        let changes = stream::unfold(changes, |mut changes| async {
            changes.as_mut()?.changed().await.ok()?;
            Some(((), changes))
        });
        Self {
            lease_changes: changes.fuse().boxed(),
            clock: source.clock(),
            capabilities: source.capabilities(),
            source,
            entries: Slab::new(),
            new: Vec::new(),
            renewals: FuturesUnordered::new(),
            next_sweep: None,
            timer: None,
            sweeper: Waker::noop().clone(),
            warnings: WarningLimit::default(),
        }
    }

    /// Keeps a delivery. Its lease is renewed three times as often as necessary.
    pub(crate) fn add(&mut self, receipt: Receipt, now: Instant) -> DeliveryId {
        let due = self.capabilities.lease.map(|length| after(now, length / 3));
        due.into_iter().for_each(|due| self.sweep_by(due));
        let (number, lease) = (receipt.number(), due.map_or(Lease::None, Lease::RenewAt));
        DeliveryId { number, slot: self.entries.insert(Entry { receipt, usage: Usage::New, lease }) }
    }

    /// Like [`add`](Self::add), for a message that may have to wait. Then call [`park_new`](Self::park_new).
    pub(crate) fn add_new(&mut self, receipt: Receipt, now: Instant) -> DeliveryId {
        let id = self.add(receipt, now);
        self.new.push(id);
        id
    }

    /// Takes the receipt out, and stops renewing its lease. The caller must settle the message.
    pub(crate) fn remove(&mut self, id: DeliveryId) -> Option<Receipt> {
        self.get(id)?;
        Some(self.entries.remove(id.slot).receipt)
    }

    /// Takes all receipts out, oldest first.
    pub(crate) fn remove_all(&mut self) -> Vec<Receipt> {
        let mut receipts = Vec::from_iter(self.entries.drain().map(|entry| entry.receipt));
        receipts.sort_by_key(Receipt::number);
        receipts
    }

    /// Parks the new deliveries that have not started.
    pub(crate) fn park_new(&mut self) {
        while let Some(id) = self.new.pop() {
            if self.get(id).is_some_and(|entry| entry.usage == Usage::New) {
                self.park(id);
            }
        }
    }

    /// Begins a wait, in which the partition of the message may move.
    pub(crate) fn park(&mut self, id: DeliveryId) {
        self.set_in_use(id, false);
        self.get_mut(id).into_iter().for_each(|entry| entry.usage = Usage::Parked);
    }

    /// Begins the call for a message. Returns the loss if the broker has taken the message back while it waited.
    pub(crate) fn start(&mut self, id: DeliveryId, now: Instant) -> Option<Loss> {
        let entry = self.get_mut(id)?;
        let (was_parked, lease) = (replace(&mut entry.usage, Usage::Running) == Usage::Parked, entry.lease);
        if matches!(lease, Lease::None) && self.next_sweep.is_none() {
            self.sweep_by(after(now, LOSS_CHECK));
        }
        let loss = match lease {
            _ if was_parked && !self.set_in_use(id, true) => match self.capabilities.partitioned {
                true => Loss::Partition,
                false => self.kind_of_loss(id),
            },
            Lease::Lost(loss) => loss,
            // A lease that is not yet due for renewal still holds, and a message that was never parked has only just
            // arrived. For all others, ask the source.
            Lease::RenewAt(due) if now < due => return None,
            Lease::None if !was_parked => return None,
            _ => self.is_stale(id).then(|| self.kind_of_loss(id))?,
        };
        if matches!(loss, Loss::Partition) {
            // The next owner has the message, whether this requeue is in time or stale.
            let receipt = self.remove(id);
            drop(settle(&*self.source, receipt, &Nack::requeue_now(loss.code()).into()));
        }
        Some(loss)
    }

    /// Begins the next attempt within the same delivery.
    pub(crate) fn count_retry(&mut self, id: DeliveryId) {
        self.get_mut(id).into_iter().for_each(|entry| entry.receipt.count_retry());
    }

    /// Returns a second receipt for a delivery that is not settled.
    pub(crate) fn receipt(&self, id: DeliveryId) -> Option<Receipt> {
        self.get(id).map(|entry| entry.receipt.duplicate())
    }

    /// Returns the loss that a sweep has found.
    pub(crate) fn loss(&self, id: DeliveryId) -> Option<Loss> {
        if let Lease::Lost(loss) = self.get(id)?.lease { Some(loss) } else { None }
    }

    /// Returns false if the delivery is settled, or if its source knows that the broker has taken it back.
    pub(crate) fn is_in_flight(&self, id: DeliveryId) -> bool {
        self.get(id).is_some() && self.loss(id).is_none() && !self.is_stale(id)
    }

    /// Renews the lease now, unless the message is settled.
    pub(crate) fn extend(&self, id: DeliveryId) -> Caught {
        let extend = |entry: &Entry| self.source.extend(&entry.receipt);
        catch_started("extend", || self.get(id).map_or_else(|| ready(Ok(())).boxed(), extend))
    }

    /// Returns true if the source already knows that the delivery has ended.
    fn is_stale(&self, id: DeliveryId) -> bool {
        matches!(self.extend(id).now_or_never(), Some(Err(error)) if error.kind() == ErrorKind::Stale)
    }

    fn set_in_use(&self, id: DeliveryId, in_use: bool) -> bool {
        // Each source can refuse a delivery that it knows to be lost, which `extend` would ask the broker about.
        let Some(entry) = self.get(id) else { return true };
        catch("set in use", || self.source.set_in_use(&entry.receipt, in_use)).unwrap_or_else(|panic| {
            self.warn(
                &panic,
                "the source panicked in `set_in_use`; the message is not affected, but the source has a bug \
                 to fix",
            );
            true
        })
    }

    fn kind_of_loss(&self, id: DeliveryId) -> Loss {
        match self.capabilities {
            Capabilities { lease: Some(_), .. } => Loss::Lease,
            Capabilities { partitioned: true, .. } => Loss::Partition,
            _ => match self.extend(id).now_or_never() {
                Some(Err(stale)) if Loss::ConsumerTimeout.explains(&stale) => Loss::ConsumerTimeout,
                _ => Loss::Connection,
            },
        }
    }

    fn get(&self, id: DeliveryId) -> Option<&Entry> {
        self.entries.get(id.slot).filter(|entry| entry.receipt.number() == id.number)
    }

    fn get_mut(&mut self, id: DeliveryId) -> Option<&mut Entry> {
        self.entries.get_mut(id.slot).filter(|entry| entry.receipt.number() == id.number)
    }

    fn warn(&self, error: &Error, text: &str) {
        let queue = self.source.queue_name();
        limited_warn!(
            self.warnings, self.clock.now(), target: LOG, queue, error = %Escaped(Chain(error)), "{}", Escaped(text)
        );
    }
}

/// Renews leases, and finds lost deliveries.
impl Keeper {
    /// Runs the sweeps and renewals that are due. Ready after a new [loss](Self::loss). One task must keep calling this.
    pub(crate) fn poll_losses(&mut self, context: &mut Context<'_>) -> Poll<()> {
        // A change that this call makes itself must not wake its task. The timer of another task can have ended with
        // its runtime.
        if !replace(&mut self.sweeper, Waker::noop().clone()).will_wake(context.waker()) {
            self.timer = None;
        }
        while self.lease_changes.poll_next_unpin(context) == Poll::Ready(Some(())) {
            self.follow_lease();
        }
        let mut has_loss = false;
        loop {
            while let Poll::Ready(Some(renewed)) = self.renewals.poll_next_unpin(context) {
                has_loss |= self.end_renewals(renewed);
            }
            let Some(at) = self.next_sweep else { break };
            if self.timer.get_or_insert_with(|| self.clock.sleep_until(at)).poll_unpin(context).is_pending() {
                break;
            }
            has_loss |= self.sweep();
        }
        self.sweeper.clone_from(context.waker());
        if has_loss { Poll::Ready(()) } else { Poll::Pending }
    }

    /// Adopts the current length of the lease. If it has become shorter, all renewals are due.
    fn follow_lease(&mut self) {
        let Some(before) = self.capabilities.lease else { return };
        let length = catch("renew leases", || self.source.capabilities().lease).unwrap_or_else(|panic| {
            self.warn(
                &panic,
                "the source panicked in `capabilities`; messages are not affected, but the source has a bug \
                 to fix",
            );
            None
        });
        self.capabilities.lease = length.or(Some(before));
        if length.is_some_and(|length| length < before) {
            let now = self.clock.now();
            for (_, entry) in &mut self.entries {
                if let Lease::RenewAt(due) = &mut entry.lease {
                    *due = now;
                }
            }
            self.sweep_by(now);
        }
    }

    fn sweep_by(&mut self, at: Instant) {
        if self.next_sweep.is_none_or(|planned| at < planned) {
            (self.next_sweep, self.timer) = (Some(at), None);
            self.sweeper.wake_by_ref();
        }
    }

    /// Renews the leases that are due or, without leases, checks the running deliveries. Returns true after a loss.
    fn sweep(&mut self) -> bool {
        self.follow_lease();
        (self.next_sweep, self.timer) = (None, None);
        let now = self.clock.now();
        let Some(length) = self.capabilities.lease else { return self.check_running(now) };
        self.renew_leases(length, now);
        false
    }

    /// Finds running deliveries that the broker has taken back. Returns true if it has found one.
    fn check_running(&mut self, now: Instant) -> bool {
        let running = self.entries.iter().filter_map(|(slot, entry)| {
            let is_running = matches!(entry, Entry { lease: Lease::None, usage: Usage::Running, .. });
            is_running.then(|| DeliveryId { number: entry.receipt.number(), slot })
        });
        let mut has_loss = false;
        for id in Vec::from_iter(running) {
            if self.is_stale(id) {
                (self.entries[id.slot].lease, has_loss) = (Lease::Lost(self.kind_of_loss(id)), true);
            } else {
                self.sweep_by(after(now, LOSS_CHECK));
            }
        }
        has_loss
    }

    /// Renews each lease for which half of the time between two renewals has passed.
    ///
    /// So leases that have begun at different times soon share their renewals, and a message that has just arrived needs none.
    fn renew_leases(&mut self, length: Duration, now: Instant) {
        let soon = after(now, length / 6);
        let (mut ids, mut receipts, mut next) = (Vec::new(), Vec::new(), None);
        for (slot, Entry { receipt, lease, .. }) in &mut self.entries {
            match *lease {
                Lease::RenewAt(due) if due > soon => next = earliest(next, Some(due)),
                Lease::RenewAt(_) => {
                    *lease = Lease::Renewing;
                    ids.push(DeliveryId { number: receipt.number(), slot });
                    receipts.push(&*receipt);
                }
                Lease::None | Lease::Renewing | Lease::Lost(_) => {}
            }
        }
        let batch = if ids.is_empty() { None } else { extend_batch(&*self.source, &receipts) };
        match batch {
            Some(batch) => {
                self.renewals.push(batch.map(move |results| Renewed { began: now, ids, results }).boxed())
            }
            None => {
                for id in ids {
                    let renewed = move |result| Renewed { began: now, ids: vec![id], results: vec![result] };
                    self.renewals.push(self.extend(id).map(renewed).boxed());
                }
            }
        }
        next.into_iter().for_each(|next| self.sweep_by(next));
    }

    /// Plans the next renewals, which come soon after an error. Returns true if a lease is lost.
    fn end_renewals(&mut self, Renewed { began, ids, results }: Renewed) -> bool {
        let Some(length) = self.capabilities.lease else { return false };
        let (usual, mut has_loss) = (after(began, length / 3), false);
        for (id, result) in ids.into_iter().zip(results) {
            let Some(entry) = self.get_mut(id) else { continue };
            let Err(error) = result else {
                entry.lease = Lease::RenewAt(usual);
                self.sweep_by(usual);
                continue;
            };
            self.warn(&error, "could not renew a lease, so the message may be redelivered and handled twice");
            let due = match error.kind() {
                ErrorKind::Stale => None,
                // A source without `extend` would only fill the log.
                ErrorKind::Invalid => Some(usual),
                _ => Some(after(self.clock.now(), length / 30)),
            };
            self.entries[id.slot].lease = due.map_or(Lease::Lost(Loss::Lease), Lease::RenewAt);
            has_loss |= due.inspect(|due| self.sweep_by(*due)).is_none();
        }
        has_loss
    }
}

/// Starts to renew leases with one request, if the source can do that.
fn extend_batch(
    source: &dyn MessageSource,
    receipts: &[&Receipt],
) -> Option<BoxFuture<'static, Vec<Result<()>>>> {
    catch("extend", || source.extend_batch(receipts))
        .unwrap_or_else(|panic| Some(ready(vec![Err(panic); receipts.len()]).boxed()))
}

/// Starts a settlement. Without a receipt, the message is already settled.
pub(crate) fn settle(
    source: &dyn MessageSource,
    receipt: Option<Receipt>,
    settlement: &Settlement,
) -> Caught {
    let operation = if *settlement == Settlement::Ack { "ack" } else { "nack" };
    catch_started(operation, || match (receipt, settlement) {
        (None, _) => ready(Ok(())).boxed(),
        (Some(receipt), Settlement::Ack) => source.ack(receipt),
        (Some(receipt), Settlement::Nack(nack)) => source.nack(receipt, nack.clone()),
    })
}
