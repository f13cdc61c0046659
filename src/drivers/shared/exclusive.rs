//! Exclusive queues for `claim` and `subscribe`, on brokers that lack them.
//!
//! An exclusive queue is an ordinary queue with an owner and a lease. The broker stores both through [`Registry`], and
//! [`Owners`] keeps them alive. The queue of a subscriber also has a topic.
//!
//! A queue whose lease has ended by the time of the broker is *expired*. It counts as missing, even before it is removed.
//! The other methods of a backend must follow these rules:
//!
//! | method | live queue | expired queue |
//! |---|---|---|
//! | `publish` | adds the message | `Unroutable`, then [`Owners::sweep`] |
//! | `broadcast` | adds a copy to each queue of the topic, then [`Owners::sweep`] | adds nothing |
//! | `source`, `create_queue` | [`taken`](crate::queue::taken) | `source` is `NotFound`, and `create_queue` replaces it |
//! | `delete_queue` | deletes it with its owner, which then creates it again | deletes it |
//! | `list_queues`, `stats`, `scan` | as for any queue | as for a missing queue |
//!
//! Retries stay in the queue. Dead letters go to [`Ownership::dead_letter_queue`], an ordinary queue that outlives the
//! owner. The first dead letter creates it.
//!
//! A source's "heartbeat" is the task that renews its lease. A "loss" is a renewal that finds the queue gone or in other
//! hands, after which the heartbeat creates it again. A "sweep" deletes the expired queues of all owners.

mod driver;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
pub(in crate::drivers) mod revival;

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};
use tokio_util::task::TaskTracker;
use uuid::Uuid;

use self::driver::ExclusiveDriver;
use crate::clock::{Clock, after, within};
use crate::codec::queue::{dead_letter_queue, taken};
use crate::engine::{Driver, Engine};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::source::MessageSource;

const LOG: &str = "windlass::exclusive";

/// The timeout for releasing a queue. It fits into the time that the engine has for closing.
const RELEASE_LIMIT: Duration = Duration::from_secs(3);

/// The timeout for one sweep, and the longest time between two.
const SWEEP_LIMIT: Duration = Duration::from_secs(60);

/// The timeout for acquiring, renewing or checking a lease. It is shorter than that of the engine for a fetch.
const CALL_LIMIT: Duration = Duration::from_secs(9);

/// The longest pause after a call that has failed.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The right of one source to one queue.
#[derive(Clone)]
pub(crate) struct Ownership {
    /// The name of the queue. For a subscriber, it is the topic, a dot, and 12 hexadecimal digits.
    pub(crate) queue: String,
    pub(crate) topic: Option<String>,
    /// 32 random hexadecimal digits. A source that has lost its queue takes new ones.
    pub(crate) owner: String,
    pub(crate) lease: Duration,
}

impl Ownership {
    /// Returns the name that the program knows: the topic of a subscriber, or the claimed queue.
    pub(crate) fn name(&self) -> &str {
        self.topic.as_deref().unwrap_or(&self.queue)
    }

    /// Returns the queue for dead letters. All subscribers of a topic share it.
    #[cfg_attr(not(any(feature = "nats", feature = "postgres", feature = "sqlite")), allow(dead_code))]
    pub(crate) fn dead_letter_queue(&self) -> String {
        dead_letter_queue(self.name())
    }

    /// Returns the method of `Broker` that asks for such a queue, for errors.
    pub(crate) fn operation(&self) -> &'static str {
        if self.topic.is_some() { "subscribe" } else { "claim" }
    }
}

/// Stores the owners of exclusive queues in a broker.
///
/// Each method must check the owner and make its change in one atomic step. A call can be dropped at its timeout, and
/// can be repeated after it has succeeded.
pub(crate) trait Registry: Send + Sync + 'static {
    /// Creates the empty queue with its owner, its topic and its lease. Replaces an expired queue, with its messages.
    ///
    /// Returns false if an ordinary queue or the live queue of another owner has the name. If this owner has the live
    /// queue already, renews the lease, and returns true.
    fn acquire(&self, ownership: &Ownership) -> impl Future<Output = Result<bool>> + Send;

    /// Starts the lease again. Returns false, and changes nothing, if the queue is missing or not this owner's.
    /// Revives an expired queue, unless the broker has deleted it by itself.
    fn renew(&self, ownership: &Ownership) -> impl Future<Output = Result<bool>> + Send;

    /// Returns true if this owner has the live queue, and need not write. It follows each fetch that has found messages.
    fn is_owner(&self, ownership: &Ownership) -> impl Future<Output = Result<bool>> + Send {
        self.renew(ownership)
    }

    /// Deletes the queue with its messages if it is this owner's, expired or not. Otherwise, succeeds without a change.
    fn release(&self, ownership: &Ownership) -> impl Future<Output = Result<()>> + Send;

    /// Deletes all expired queues, of any topic, with their messages. Revives those of its own open sources instead.
    fn remove_expired(&self) -> impl Future<Output = Result<()>> + Send;
}

/// The exclusive queues of one connection. A backend has one, and starts no task itself.
///
/// To open a source, call [`claim`](Self::claim) or [`subscribe`](Self::subscribe), create the ordinary driver for
/// [`Owner::ownership`], and pass it to [`Owner::open`].
pub(crate) struct Owners<R> {
    registry: R,
    clock: Arc<dyn Clock>,
    lease: Duration,
    /// The heartbeats and the sweep.
    tasks: TaskTracker,
    closing: CancellationToken,
    sweeps: Mutex<Sweeps>,
}

#[derive(Default)]
struct Sweeps {
    /// The earliest start of the next one.
    next: Option<Instant>,
    has_warned: bool,
}

impl<R: Registry> Owners<R> {
    /// Starts no task, and sends nothing.
    pub(crate) fn new(registry: R, clock: Arc<dyn Clock>, lease: Duration) -> Arc<Self> {
        let (tasks, closing, sweeps) = Default::default();
        Arc::new(Self { registry, clock, lease, tasks, closing, sweeps })
    }

    #[cfg(any(feature = "nats", feature = "redis"))]
    pub(crate) fn registry(&self) -> &R {
        &self.registry
    }

    /// Creates a queue with this name. Returns `AlreadyClaimed` if one exists.
    pub(crate) async fn claim(self: &Arc<Self>, queue: &str) -> Result<Owner<R>> {
        self.acquire(queue.to_owned(), None).await
    }

    /// Creates a queue for one subscriber.
    pub(crate) async fn subscribe(self: &Arc<Self>, topic: &str) -> Result<Owner<R>> {
        self.acquire(format!("{topic}.{}", &random()[..12]), Some(topic.to_owned())).await
    }

    async fn acquire(self: &Arc<Self>, queue: String, topic: Option<String>) -> Result<Owner<R>> {
        let ownership = Ownership { queue, topic, owner: random(), lease: self.lease };
        // The heartbeat starts first, because it also releases the queue if this call is dropped.
        let heartbeat = Heartbeat::start(self, ownership.clone());
        let owner = Owner { ownership, _stop: heartbeat.stop.clone().drop_guard(), heartbeat };
        owner.heartbeat.acquire().await?;
        self.sweep();
        Ok(owner)
    }

    /// Removes expired queues in the background, at most once in each lease. Costs one lock if that is not due.
    ///
    /// Owners call it themselves. Publishers must call it, too, because they may be the only processes that remain.
    pub(crate) fn sweep(self: &Arc<Self>) {
        let (now, mut sweeps) = (self.clock.now(), self.sweeps.lock());
        if sweeps.next.is_some_and(|next| now < next) {
            return;
        }
        sweeps.next = Some(after(now, self.lease.min(SWEEP_LIMIT)));
        drop(sweeps);
        let owners = Arc::clone(self);
        self.tasks.spawn(async move {
            let removed =
                owners.limit("remove expired queues", SWEEP_LIMIT, owners.registry.remove_expired());
            if let Some(removed) = owners.closing.run_until_cancelled(removed).await {
                owners.report_sweep(removed);
            }
        });
    }

    fn report_sweep(&self, removed: Result<()>) {
        let mut sweeps = self.sweeps.lock();
        let has_warned = std::mem::replace(&mut sweeps.has_warned, removed.is_err());
        if let (Err(error), false) = (removed, has_warned) {
            let error = Chain(&error);
            tracing::warn!(
                target: LOG, error = %Escaped(&error),
                "failed to clean up expired exclusive queues; other queues are not affected, and windlass \
                 will retry automatically"
            );
        }
    }

    /// Ends the sweep, and waits until the queues of dropped sources are released. Call it before the connection closes.
    pub(crate) async fn close(&self) {
        self.closing.cancel();
        self.tasks.close();
        within(&*self.clock, RELEASE_LIMIT, self.tasks.wait()).await;
    }

    async fn limit<T>(
        &self,
        operation: &'static str,
        limit: Duration,
        call: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let result = within(&*self.clock, limit, Box::pin(call)).await;
        result.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, operation)))
    }
}

/// Keeps an exclusive queue. When it is dropped, the queue is released in the background.
pub(crate) struct Owner<R: Registry> {
    ownership: Ownership,
    heartbeat: Arc<Heartbeat<R>>,
    _stop: DropGuard,
}

impl<R: Registry> Owner<R> {
    /// Returns the first ownership. Only its `owner` changes later.
    pub(crate) fn ownership(&self) -> &Ownership {
        &self.ownership
    }

    /// Opens the source. `driver` is the ordinary driver for the queue.
    ///
    /// After a loss, the queue is created again under the same name. So `driver` must recover from a deleted queue, and
    /// must not create that queue itself.
    pub(crate) async fn open<D: Driver>(self, driver: D) -> Result<Arc<dyn MessageSource>> {
        let heartbeat = Arc::clone(&self.heartbeat);
        let clock = Arc::clone(&heartbeat.owners.clock);
        match Engine::open(ExclusiveDriver::new(self, driver), clock).await {
            Ok(engine) => Ok(Arc::new(engine)),
            Err(error) => {
                // The caller may try again at once.
                heartbeat.release_or_warn().await;
                Err(error)
            }
        }
    }
}

fn random() -> String {
    Uuid::new_v4().simple().to_string()
}

/// One unbroken period in which a source owns its queue, as far as this process knows. A loss of the queue begins the next.
#[derive(Clone)]
struct Term {
    /// The number of losses so far. A delivery is valid only in the term of its fetch.
    number: u64,
    ownership: Arc<Ownership>,
    phase: Phase,
}

/// The progress of a term. It starts as `Acquiring`, and each successful acquisition or renewal sets `HeldUntil`.
///
/// If that time passes, the phase stays, and the next renewal decides if the queue is lost. A loss begins a new term, in
/// `Acquiring`. `Released` is final. It follows a release, or a first acquisition that the broker has refused.
#[derive(Clone, Copy, PartialEq)]
enum Phase {
    /// The broker may or may not have created the queue.
    Acquiring,
    /// Counted from the start of the last renewal, so the lease in the broker does not end earlier.
    HeldUntil(Instant),
    Released,
}

struct Heartbeat<R> {
    owners: Arc<Owners<R>>,
    /// Ends the task, which then releases the queue.
    stop: CancellationToken,
    term: watch::Sender<Term>,
    /// Held during each call that changes `term`.
    changing: AsyncMutex<()>,
    task: Mutex<Option<JoinHandle<()>>>,
}

impl<R: Registry> Heartbeat<R> {
    fn start(owners: &Arc<Owners<R>>, ownership: Ownership) -> Arc<Self> {
        let heartbeat = Arc::new(Self {
            owners: Arc::clone(owners),
            stop: owners.closing.child_token(),
            term: watch::Sender::new(Term {
                number: 0,
                ownership: ownership.into(),
                phase: Phase::Acquiring,
            }),
            changing: AsyncMutex::default(),
            task: Mutex::default(),
        });
        heartbeat.keep_running();
        heartbeat
    }

    /// Starts the task, unless it runs. It ends with its runtime, and the source may have moved to another one.
    fn keep_running(self: &Arc<Self>) {
        let mut task = self.task.lock();
        if task.as_ref().is_none_or(JoinHandle::is_finished) && !self.stop.is_cancelled() {
            let heartbeat = Arc::clone(self);
            *task = Some(self.owners.tasks.spawn(async move {
                heartbeat.stop.run_until_cancelled(heartbeat.beat()).await;
                heartbeat.release_or_warn().await;
            }));
        }
    }

    /// Renews three times in each lease, so that one slow call does not lose the queue.
    async fn beat(&self) {
        let (interval, mut has_failed) = (self.owners.lease / 3, false);
        loop {
            self.owners.clock.sleep(if has_failed { RETRY_PAUSE.min(interval / 2) } else { interval }).await;
            let refreshed = self.refresh().await;
            if let (Err(error), false) = (&refreshed, has_failed) {
                let (term, error) = (self.current(), Chain(error));
                let queue = term.ownership.name();
                tracing::warn!(
                    target: LOG, queue, error = %Escaped(&error),
                    "failed to renew the lease on the exclusive queue; retrying; if the lease expires \
                     first, the queue and its messages will be deleted"
                );
            }
            has_failed = refreshed.is_err();
            if !has_failed {
                self.owners.sweep();
            }
        }
    }

    fn current(&self) -> Term {
        self.term.borrow().clone()
    }

    /// Returns the term if its lease has not ended.
    fn held(&self) -> Option<Term> {
        let (now, term) = (self.owners.clock.now(), self.current());
        matches!(term.phase, Phase::HeldUntil(end) if now < end).then_some(term)
    }

    /// Returns the term. Asks the broker only if the queue may be lost.
    async fn hold(&self) -> Result<Term> {
        match self.held() {
            Some(term) => Ok(term),
            None => self.refresh().await,
        }
    }

    /// Creates the queue for the first time.
    async fn acquire(&self) -> Result<()> {
        let _changing = self.changing.lock().await;
        let ownership = self.current().ownership;
        let error = match self.extend(ownership.operation(), self.owners.registry.acquire(&ownership)).await {
            Ok(true) => return Ok(()),
            Ok(false) => taken(ownership.operation(), &ownership.queue),
            Err(error) => error,
        };
        // Only a call without a reply may have left a queue to release.
        if !matches!(error.kind(), ErrorKind::Disconnected | ErrorKind::Timeout | ErrorKind::Other) {
            self.term.send_modify(|term| term.phase = Phase::Released);
        }
        Err(error)
    }

    /// Renews the lease, or creates the queue again. Errors are transient, because an open source keeps trying.
    async fn refresh(&self) -> Result<Term> {
        let _changing = self.changing.lock().await;
        let Term { ownership, phase, .. } = self.current();
        if phase == Phase::Released || self.stop.is_cancelled() {
            return Err(Error::new(ErrorKind::Closed, "receive"));
        }
        let (registry, transient) = (&self.owners.registry, |error: Error| error.with_transient(true));
        if phase != Phase::Acquiring {
            if self.extend("renew", registry.renew(&ownership)).await.map_err(transient)? {
                return Ok(self.current());
            }
            self.note_loss(&ownership);
        }
        let ownership = self.current().ownership;
        if !self.extend(ownership.operation(), registry.acquire(&ownership)).await.map_err(transient)? {
            let text = "this consumer lost its exclusive queue, and a new queue has been created with the same \
                 name; the consumer will resume automatically once the new queue is deleted";
            let error = Error::new(ErrorKind::AlreadyClaimed, "receive").with_message(text);
            return Err(transient(error.with_context("queue", &ownership.queue)));
        }
        tracing::info!(target: LOG, queue = ownership.name(), "recreated the exclusive queue");
        Ok(self.current())
    }

    /// Runs a call that starts the lease if it returns true.
    async fn extend(
        &self,
        operation: &'static str,
        call: impl Future<Output = Result<bool>>,
    ) -> Result<bool> {
        let end = after(self.owners.clock.now(), self.owners.lease);
        let is_held = self.owners.limit(operation, CALL_LIMIT, call).await?;
        if is_held {
            self.term.send_modify(|term| term.phase = Phase::HeldUntil(end));
        }
        Ok(is_held)
    }

    fn note_loss(&self, ownership: &Ownership) {
        tracing::warn!(
            target: LOG,
            queue = ownership.name(),
            "this consumer has missed messages, because its exclusive queue expired or was deleted; \
             recreating the queue; to survive longer outages, raise `lease_ms`"
        );
        let ownership = Arc::new(Ownership { owner: random(), ..ownership.clone() });
        self.term
            .send_modify(|term| *term = Term { number: term.number + 1, ownership, phase: Phase::Acquiring });
    }

    /// Deletes the queue if it is still ours. Only the first call asks the broker.
    async fn release(&self) -> Result<()> {
        let release = async {
            let _changing = self.changing.lock().await;
            let Term { ownership, phase, .. } = self.current();
            if phase == Phase::Released {
                return Ok(());
            }
            self.term.send_modify(|term| term.phase = Phase::Released);
            self.owners.registry.release(&ownership).await
        };
        self.owners.limit("close", RELEASE_LIMIT, release).await
    }

    async fn release_or_warn(&self) {
        if let Err(error) = self.release().await {
            let (term, error) = (self.current(), Chain(&error));
            let queue = term.ownership.name();
            tracing::warn!(
                target: LOG, queue, error = %Escaped(&error),
                "failed to delete the exclusive queue on close; no action is needed, because the queue is \
                 removed automatically after its lease expires"
            );
        }
    }
}
