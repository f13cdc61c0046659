//! Shares the driver and the state of a source among its tasks.
//!
//! A mutex protects the state, and is never held across an await. Only tasks fetch and settle, so dropping a future
//! interrupts neither. With the lock held, the engine calls only the clock and those methods of the driver that must not
//! block. A consumer may hold its own lock while it calls the engine, but never the other way round.

use std::ops::{Deref, DerefMut};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use futures::FutureExt;
use futures::future::BoxFuture;
use smallvec::SmallVec;
use tokio::runtime::Handle;
use tokio::sync::{Notify, OnceCell, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::buffer::Claim;
use super::driver::Driver;
use super::facts::RetryStore;
use super::parallel_fetches::ParallelFetches;
use super::read_ahead::ReadAheadCap;
use super::recovery::{Call, is_unreachable};
use super::state::State;
use crate::clock::{Clock, after, tracked, within};
use crate::codec::queue::is_dead_letter_queue;
use crate::error::warnings::WarningLimit;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result, catch_async};
use crate::message::Message;
use crate::source::{Capabilities, Destination, Drops, Receipt, SourceState};

/// The target of all logs of the engine.
pub(super) const LOG: &str = "windlass::engine";

/// All that an [`Engine`](super::Engine) and its tasks share. Each operation adds its methods in a file of its own, such
/// as `fetch.rs`.
pub(super) struct Shared<D: Driver> {
    pub(super) driver: D,
    /// The capabilities at the start. Only the length of the lease changes, and `lease` has the current one.
    pub(super) capabilities: Capabilities,
    pub(super) lease: LeaseLength,
    pub(super) clock: Arc<dyn Clock>,
    /// Workers contend for it, and then the lock of the standard library is faster than that of parking_lot.
    state: Mutex<State<D::Token>>,
    /// Wakes `receive` calls that wait.
    pub(super) arrived: Notify,
    /// Interrupts the fetch task while it waits for messages.
    pub(super) interrupt: Notify,
    /// Wakes a release when a task has ended, or the phase has changed.
    pub(super) progressed: Notify,
    /// Wakes the sweep before its time.
    pub(super) sweep_now: Notify,
    /// Ends the pause between two writes of the retry marker.
    pub(super) write_marker_now: Notify,
    /// Held while the retry marker is read or written, because a write can hide it.
    pub(super) marker_access: tokio::sync::Mutex<()>,
    /// Cancelled when the source closes, which ends the waits of its tasks.
    pub(super) closing: CancellationToken,
    /// The runtime of the first `receive`, which runs all tasks.
    pub(super) runtime: OnceLock<Handle>,
    /// All tasks, so that closing can wait for them.
    pub(super) tasks: TaskTracker,
    /// The result of the first close, which later ones return.
    pub(super) closed: OnceCell<Result<()>>,
    /// The state for the consumer or the stream. Its lock is the innermost one.
    pub(super) watched: watch::Sender<SourceState>,
    /// Counts the deliveries that were dropped without a settlement.
    pub(super) drops: Drops,
    pub(super) wrapper_warnings: WarningLimit,
    this: Weak<Self>,
}

/// The locked state, and the tasks to start when the lock is released.
pub(super) struct Locked<'a, D: Driver> {
    state: &'a mut State<D::Token>,
    shared: &'a Shared<D>,
    tasks: &'a mut Tasks,
}

type Tasks = SmallVec<BoxFuture<'static, ()>, 1>;

impl<D: Driver> Locked<'_, D> {
    /// Adds a task. Closing waits for it, and its panic [ends the receiving](Shared::fail_permanently).
    pub(super) fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        let shared = Weak::clone(&self.shared.this);
        let watched = catch_async("run source", task).map(move |ended| {
            if let Err(panic) = ended
                && let Some(shared) = shared.upgrade()
            {
                shared.fail_permanently(panic);
            }
        });
        self.tasks.push(Box::pin(self.shared.tasks.track_future(watched)));
    }
}

impl<D: Driver> Deref for Locked<'_, D> {
    type Target = State<D::Token>;

    fn deref(&self) -> &Self::Target {
        self.state
    }
}

impl<D: Driver> DerefMut for Locked<'_, D> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        self.state
    }
}

impl<D: Driver> Shared<D> {
    pub(super) fn new(driver: D, clock: Arc<dyn Clock>) -> Arc<Self> {
        let facts = driver.facts();
        let fetches = if facts.fetches_keep_order { facts.concurrent_fetches } else { 1 };
        let (parallel_fetches, capabilities) =
            (ParallelFetches::new(facts.largest_fetch, fetches), facts.capabilities);
        // The attempts of a dead letter are in its record.
        let is_requeue_free = capabilities.exact_attempts || is_dead_letter_queue(driver.queue_name());
        let read_ahead_cap = (!is_requeue_free).then(ReadAheadCap::default);
        let mut state = State::new(
            facts.prefetch_time,
            parallel_fetches,
            read_ahead_cap,
            facts.lost_connections,
            clock.now(),
        );
        state.budget.limits.ordered = facts.keys.is_left_to_consumer;
        let shared = Arc::new_cyclic(|this| Self {
            watched: watch::Sender::new(Self::first_state(Weak::clone(this), capabilities)),
            drops: Drops::new(driver.queue_name(), Arc::clone(&clock)),
            wrapper_warnings: WarningLimit::default(),
            capabilities,
            lease: LeaseLength::new(capabilities.lease),
            state: Mutex::new(state),
            driver,
            clock,
            arrived: Notify::new(),
            interrupt: Notify::new(),
            progressed: Notify::new(),
            sweep_now: Notify::new(),
            write_marker_now: Notify::new(),
            marker_access: tokio::sync::Mutex::default(),
            closing: CancellationToken::new(),
            runtime: OnceLock::new(),
            tasks: TaskTracker::new(),
            closed: OnceCell::new(),
            this: Weak::clone(this),
        });
        shared.with(|state| shared.update_watched(state));
        shared
    }

    fn first_state(this: Weak<Self>, capabilities: Capabilities) -> SourceState {
        let engine = Weak::clone(&this);
        let store_retry = move |receipt: &Receipt, retry| {
            engine
                .upgrade()
                .is_some_and(|engine| engine.with(|state| engine.store_retry(state, receipt, retry)))
        };
        let destination = move |message: &Message| {
            this.upgrade().map_or(Destination::Unknown, |this| this.dead_letter_destination(message))
        };
        SourceState {
            dead_letter_destination: Arc::new(destination),
            store_retry: Arc::new(store_retry),
            ..SourceState::new(capabilities)
        }
    }

    /// Copies the state that the consumer watches. Call this after each fetch, check and sweep, and after new limits.
    pub(super) fn update_watched(&self, state: &mut State<D::Token>) {
        let (facts, lease) = (self.driver.facts(), self.lease.get());
        let has_keys = state.budget.limits.ordered || facts.keys.max_per_key.is_some();
        state.batches.may_overlap = has_keys && !facts.has_costly_requests;
        let stores_retries = match facts.retry_store_for(state.budget.limits.reader) {
            RetryStore::None => false,
            RetryStore::Message | RetryStore::Position => true,
            RetryStore::Marker => state.marker.failure.is_none() && state.delayed.held_bytes() == 0,
        };
        self.watched.send_if_modified(|watched| {
            let before = (watched.capabilities.lease, watched.are_keys_blocking);
            watched.capabilities.lease = lease;
            watched.keys = facts.keys;
            watched.are_keys_blocking = state.keys.are_blocking;
            watched.has_single_consumer = facts.has_single_consumer;
            watched.retry_limits = facts.retry_limits;
            watched.prefetch = state.budget.limits;
            watched.holds_retries = state.delayed.held_bytes() > 0;
            watched.stores_retries = stores_retries;
            before != (lease, state.keys.are_blocking)
        });
    }

    pub(super) fn dead_letter_destination(&self, message: &Message) -> Destination {
        if self.discards() { Destination::Discarded } else { self.driver.dead_letter_destination(message) }
    }

    /// Runs `work` on the locked state. Then polls each task that it added, and spawns those that have to wait.
    ///
    /// The lock is not reentrant, so `work` must not call this again.
    pub(super) fn with<R>(&self, work: impl FnOnce(&mut Locked<'_, D>) -> R) -> R {
        let mut tasks = Tasks::new();
        let result = {
            let mut state = self.state.lock().unwrap_or_else(PoisonError::into_inner);
            work(&mut Locked { state: &mut state, shared: self, tasks: &mut tasks })
        };
        if !tasks.is_empty() {
            self.start_tasks(tasks);
        }
        result
    }

    fn start_tasks(&self, tasks: Tasks) {
        let Some(runtime) = self.runtime() else { return };
        let _entered = runtime.enter();
        for mut task in tasks {
            if (&mut task).now_or_never().is_none() {
                runtime.spawn(tracked(&*self.clock, task));
            }
        }
    }

    /// Lets each `receive` fail for good. A task has died in the middle of its work, so no other one can continue it.
    pub(super) fn fail_permanently(&self, panic: Error) {
        let queue = self.driver.queue_name();
        tracing::error!(
            target: LOG, queue, error = %Escaped(&panic),
            "a background task of the source panicked, so the source can no longer receive messages; open a \
             new source, or restart the process"
        );
        self.with(|state| state.fatal = Some(panic.with_context("queue", queue).with_transient(false)));
        self.arrived.notify_waiters();
    }

    /// Returns true if the options of the source ask to delete dead letters.
    pub(super) fn discards(&self) -> bool {
        self.watched.borrow().discards_dead_letters
    }

    /// Returns the runtime of the first `receive`. Later callers may use another one, which can end earlier, or none.
    pub(super) fn runtime(&self) -> Option<Handle> {
        self.runtime.get().cloned().or_else(|| Handle::try_current().ok())
    }

    /// Returns a test for whether the broker still reserves a message for this source. It reads the clock only once.
    pub(super) fn ownership(&self) -> impl Fn(&Claim<D::Token>) -> bool {
        let lease = self.lease.get().map(|length| (length, self.clock.now()));
        move |claim| {
            !claim.is_stale
                && !self.driver.is_lost(&claim.token)
                && lease.is_none_or(|(length, now)| {
                    let end = after(claim.leased_at, length);
                    now < end || self.driver.prolongs_lease(end)
                })
        }
    }

    /// Records a failure, and logs the first one of its kind. Returns the time for the next try.
    pub(super) fn record_failure(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
        call: Call,
        error: &Error,
    ) -> Instant {
        let now = self.clock.now();
        let is_fetch = matches!(call, Call::Fetch);
        let is_explained = is_fetch && is_unreachable(error) && self.driver.facts().is_outage_logged;
        if state.recovery.take_warning(call, is_explained, now)
            && (!is_fetch || self.driver.claims_warning(error))
        {
            let text = match call {
                Call::Fetch => "cannot receive messages; retrying",
                Call::Settle => {
                    "cannot settle a message (ack or nack), so it may be redelivered and handled again"
                }
                Call::DeadLetter => "cannot dead-letter a message, but it is not lost; retrying in 30 s",
                Call::Check => {
                    "this consumer may not receive new messages, because its queue failed a health check; retrying"
                }
            };
            tracing::warn!(target: LOG, queue = self.driver.queue_name(), error = %Escaped(Chain(error)), "{}", Escaped(&text));
        }
        if is_unreachable(error) {
            state.checks.lose()
        } else {
            state.checks.want()
        }
        self.schedule_check(state);
        state.recovery.fail(call, error.clone(), now)
    }

    /// Calls the driver. A panic becomes an error, and a call that fails because of a lost connection is repeated once.
    pub(super) async fn call<T, F: Future<Output = Result<T>>>(
        &self,
        operation: &'static str,
        mut call: impl FnMut() -> F,
    ) -> Result<T> {
        let panicked = |panic: Error| Err(panic.with_context("queue", self.driver.queue_name()));
        let mut lost = false;
        loop {
            let result = catch_async(operation, async { call().await }).await.unwrap_or_else(panicked);
            match &result {
                Err(error) if error.kind() == ErrorKind::Disconnected && !lost => lost = true,
                _ => return result,
            }
        }
    }

    pub(super) async fn with_timeout(
        &self,
        operation: &'static str,
        limit: Duration,
        work: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let done = within(&*self.clock, limit, work).await;
        done.unwrap_or_else(|| Err(self.error(ErrorKind::Timeout, operation)))
    }

    pub(super) fn error(&self, kind: ErrorKind, operation: &'static str) -> Error {
        Error::new(kind, operation).with_context("queue", self.driver.queue_name())
    }
}

/// The length of the leases, which an operator can change while the source is open. Reading it takes no lock, because each
/// delivery and each settlement needs it.
pub(super) struct LeaseLength {
    /// `None` if the broker has no leases, which never changes. `u64::MAX` stands for `Duration::MAX`.
    nanoseconds: Option<AtomicU64>,
}

fn nanoseconds(length: Duration) -> u64 {
    length.as_nanos().try_into().unwrap_or(u64::MAX)
}

impl LeaseLength {
    fn new(length: Option<Duration>) -> Self {
        Self { nanoseconds: length.map(nanoseconds).map(AtomicU64::new) }
    }

    pub(super) fn get(&self) -> Option<Duration> {
        Some(match self.nanoseconds.as_ref()?.load(Ordering::Relaxed) {
            u64::MAX => Duration::MAX,
            nanoseconds => Duration::from_nanos(nanoseconds),
        })
    }

    /// Returns true if [`set`](Self::set) would change the length.
    pub(super) fn differs_from(&self, length: Duration) -> bool {
        self.nanoseconds.as_ref().is_some_and(|known| known.load(Ordering::Relaxed) != nanoseconds(length))
    }

    pub(super) fn set(&self, length: Duration) {
        if let Some(known) = &self.nanoseconds {
            known.store(nanoseconds(length), Ordering::Relaxed);
        }
    }
}
