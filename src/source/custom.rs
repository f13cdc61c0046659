//! Adapts a source that the program has written, or a wrapper around an engine, for a consumer or a stream.
//!
//! The [`Adapter`] adds what an engine does by itself: a cancel-safe `receive`, a backoff after errors, and settlements
//! that finish even if their future is dropped. It also reports the mistakes that the compiler cannot see.

mod receives;

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::pin::Pin;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Once};
use std::task::{Context, Poll};
use std::time::{Duration, Instant, UNIX_EPOCH};

use futures::FutureExt;
use futures::future::{BoxFuture, join_all};
use parking_lot::{Mutex, MutexGuard};
use rustc_hash::FxBuildHasher;
use tokio::runtime::Handle;
use tokio_util::task::TaskTracker;

use self::receives::Receives;
use super::{Delivery, DropGuard, Health, MessageSource, Nack, Prefetch, Receipt, engine_state, innermost};
use crate::clock::backoff::Backoff;
use crate::clock::{Clock, after, tracked, within};
use crate::error::warnings::{WarningLimit, limited_warn};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result, catch_async};
use crate::message::Message;

const LOG: &str = "windlass::source";

/// The longest wait for the last replies and settlements before the source is closed. It leaves the larger part of a
/// shutdown's limit to `close`.
const CLOSE_WAIT_TIMEOUT: Duration = Duration::from_secs(3);

/// The timeout for a settlement that nobody awaits.
const SETTLEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// The pauses after transient errors of `receive`.
const RECEIVE_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(100)).with_max(Duration::from_secs(5)).with_jitter(0.0);

/// The number of retries in a row that must return without a higher attempt before `AttemptCheck` warns: if they have the
/// same id, and if only their bodies are equal.
const RETURNS_WITH_ID: u32 = 2;
const RETURNS_WITHOUT_ID: u32 = 10;

/// The attempt that shows a real count. Attempt 2 can come from a flag such as `redelivered`.
const COUNTED_ATTEMPT: u32 = 3;

/// The limit for remembered retries, which other consumers may receive.
const MAX_TRACKED_RETRIES: usize = 10_000;

/// Returns the source that a consumer or a stream uses in place of this one. An engine stays as it is.
pub(crate) fn adapt(source: Arc<dyn MessageSource>) -> Arc<dyn MessageSource> {
    if source.watched_state().is_some() {
        return source;
    }
    Adapter::new(source)
}

/// Like [`adapt`], for a stream. Its deliveries keep the source, and only the stream itself keeps the guard.
pub(crate) fn adapt_for_stream(
    source: Arc<dyn MessageSource>,
) -> (Arc<dyn MessageSource>, Option<ReceiveGuard>) {
    if source.watched_state().is_some() {
        return (source, None);
    }
    let adapter = Adapter::new(source);
    (Arc::clone(&adapter) as _, Some(ReceiveGuard(adapter)))
}

/// Ends the calls of `receive` when it is dropped.
pub(crate) struct ReceiveGuard(Arc<Adapter>);

impl Drop for ReceiveGuard {
    fn drop(&mut self) {
        self.0.end_receives();
    }
}

/// The source that a consumer or a stream uses in place of the program's own.
struct Adapter {
    source: Arc<dyn MessageSource>,
    clock: Arc<dyn Clock>,
    /// `None` around an engine, which itself requeues the message of a dropped `receive`.
    receives: Option<Arc<Receives>>,
    settlements: Settlements,
    failures: ReceiveFailures,
    attempts: Mutex<AttemptCheck>,
    /// True if its reader keeps an order.
    is_ordered: AtomicBool,
    wrapper_warning: Once,
}

impl Adapter {
    fn new(source: Arc<dyn MessageSource>) -> Arc<Self> {
        Arc::new(Self {
            clock: source.clock(),
            receives: engine_state(&*source).is_none().then(|| Receives::new(Arc::clone(&source))),
            settlements: Settlements::new(&*source),
            failures: ReceiveFailures::new(&*source),
            attempts: Mutex::default(),
            is_ordered: AtomicBool::new(false),
            wrapper_warning: Once::new(),
            source,
        })
    }

    fn accept(&self, Delivery { mut message, receipt }: Delivery) -> Result<Delivery> {
        if !DropGuard::disarm(&receipt) && self.is_foreign(&receipt) {
            drop(self.nack(receipt, Nack::requeue_now("invalid_source")));
            return Err(foreign_receipt().with_context("queue", self.queue_name()));
        }
        if message.received_at() == UNIX_EPOCH {
            message = message.with_received_at(self.clock.wall());
        }
        // An engine counts the attempts by itself.
        if self.receives.is_some() {
            self.check_wrapper(&receipt);
            self.check_attempt(&message, &receipt);
        }
        Ok(Delivery { message: message.seeded_by(&*self.clock), receipt })
    }

    fn check_attempt(&self, message: &Message, receipt: &Receipt) {
        if self.attempts().note_delivery(message, receipt, self.clock.now()) {
            tracing::warn!(
                target: LOG, queue = self.queue_name(), id = message.id(), attempt = message.attempt(),
                "the source does not increase the attempt number on a retry, so a failing message is never \
                 dead-lettered; count each `Nack::Retry` in the source, and set `Message::with_attempt` in \
                 `receive`"
            );
        }
    }

    /// Returns true if the inner source is an engine that does not know this receipt, and so cannot renew its lease.
    fn is_foreign(&self, receipt: &Receipt) -> bool {
        let inner = innermost(&*self.source);
        inner.watched_state().is_some() && !inner.set_in_use(receipt, true)
    }

    /// Warns once if a receipt shows that a wrapper without `inner_source` keeps something from its engine.
    fn check_wrapper(&self, receipt: &Receipt) {
        let issuer = receipt.issuer();
        let mistake = if issuer.has_capabilities && self.source.capabilities().are_default() {
            "`capabilities`, so leases may expire during a handler call, and attempts may be miscounted"
        } else if issuer.may_reorder && self.is_ordered.load(Relaxed) {
            "`set_prefetch`, so messages with the same key can be reordered"
        } else {
            return;
        };
        self.wrapper_warning.call_once(|| {
            tracing::warn!(
                target: LOG, queue = self.queue_name(),
                "a source wrapper does not forward {}; implement `MessageSource::inner_source` (see \
                 `docs/writing_a_source.md`)",
                Escaped(mistake)
            )
        });
    }

    /// Begins to end the calls of `receive` that nobody awaits, and to requeue their messages. That counts as a settlement.
    fn end_receives(&self) {
        let Some(receives) = self.receives.clone() else { return };
        let source = Arc::clone(&self.source);
        drop(self.settlements.complete(Box::pin(async move {
            let receipts = receives.end().await.into_iter();
            join_all(receipts.map(|receipt| source.nack(receipt, Nack::requeue_now("released")))).await
        })));
    }

    fn attempts(&self) -> MutexGuard<'_, AttemptCheck> {
        self.attempts.lock()
    }
}

fn foreign_receipt() -> Error {
    Error::new(ErrorKind::Invalid, "receive").with_message(
        "a source wrapper that creates its own receipts must not implement `inner_source`; remove \
         `inner_source`, and forward `capabilities`, `extend`, `set_prefetch`, `release`, `close` and `clock` to the \
         wrapped source",
    )
}

impl MessageSource for Adapter {
    fn inner_source(&self) -> Option<&dyn MessageSource> {
        Some(&*self.source)
    }

    fn health(&self) -> Health {
        match self.source.health() {
            Health::Ready => self.failures.health(),
            own => own,
        }
    }

    fn set_prefetch(&self, limits: Prefetch) -> bool {
        self.is_ordered.store(limits.ordered, Relaxed);
        self.source.set_prefetch(limits)
    }

    fn receive(&self) -> BoxFuture<'_, Result<Delivery>> {
        Box::pin(async {
            let received = self.failures.with_backoff(|| match &self.receives {
                Some(receives) => receives.receive().boxed(),
                None => self.source.receive(),
            });
            self.accept(received.await?)
        })
    }

    fn receive_batch(&self, max: usize) -> BoxFuture<'_, Result<Vec<Delivery>>> {
        Box::pin(async move {
            let batch = self.failures.with_backoff(|| match &self.receives {
                Some(receives) => receives.receive_batch(max).boxed(),
                None => self.source.receive_batch(max),
            });
            batch.await?.into_iter().map(|delivery| self.accept(delivery)).collect()
        })
    }

    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, Result<()>> {
        self.attempts().note_end(&receipt);
        self.settlements.complete_one(self.source.ack(receipt))
    }

    fn ack_batch(&self, receipts: Vec<Receipt>) -> BoxFuture<'static, Vec<Result<()>>> {
        receipts.iter().for_each(|receipt| self.attempts().note_end(receipt));
        self.settlements.complete(self.source.ack_batch(receipts)).boxed()
    }

    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, Result<()>> {
        self.attempts().note_nack(&receipt, &nack, self.clock.now());
        self.settlements.complete_one(self.source.nack(receipt, nack))
    }

    fn release(&self) -> BoxFuture<'_, Result<()>> {
        if self.receives.is_some() { self.release_with(Vec::new()) } else { self.source.release() }
    }

    fn release_with(&self, mut receipts: Vec<Receipt>) -> BoxFuture<'_, Result<()>> {
        receipts.iter().for_each(|receipt| self.attempts().note_end(receipt));
        Box::pin(self.settlements.track(async {
            if let Some(receives) = &self.receives {
                receipts.extend(receives.end().await);
            }
            self.source.release_with(receipts).await
        }))
    }

    fn close(&self) -> BoxFuture<'_, Result<()>> {
        Box::pin(async {
            self.end_receives();
            // A settlement that takes longer goes on, and reports its own result.
            within(&*self.clock, CLOSE_WAIT_TIMEOUT, self.settlements.until_ended()).await;
            self.source.close().await
        })
    }
}

impl Drop for Adapter {
    fn drop(&mut self) {
        self.end_receives();
    }
}

type Settling = BoxFuture<'static, Vec<Result<()>>>;

/// The settlements of one source that have not ended. Runs each to its end, even if its future is dropped.
///
/// An engine settles in its own tasks, so `Drop` can requeue a message without awaiting the result. Most other sources
/// return an `async` block, which does nothing unless it is polled.
#[derive(Clone)]
struct Settlements {
    queue: Arc<str>,
    clock: Arc<dyn Clock>,
    open: TaskTracker,
    warnings: Arc<WarningLimit>,
}

impl Settlements {
    fn new(source: &dyn MessageSource) -> Self {
        Self {
            queue: source.queue_name().into(),
            clock: source.clock(),
            open: TaskTracker::new(),
            warnings: Arc::default(),
        }
    }

    fn complete(&self, settling: Settling) -> Completing {
        Completing { settling: Some(self.track(settling).boxed()), owner: self.clone() }
    }

    fn complete_one(&self, settling: BoxFuture<'static, Result<()>>) -> BoxFuture<'static, Result<()>> {
        self.complete(settling.map(|result| vec![result]).boxed()).map(Result::from_iter).boxed()
    }

    /// Lets [`until_ended`](Self::until_ended) wait for a future.
    fn track<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        self.open.track_future(future)
    }

    async fn until_ended(&self) {
        self.open.close();
        self.open.wait().await;
    }

    /// Awaits a dropped settlement, and logs its errors.
    async fn finish(self, settling: Settling) {
        let errors = match catch_async("settle", within(&*self.clock, SETTLEMENT_TIMEOUT, settling)).await {
            Ok(Some(results)) => results.into_iter().filter_map(Result::err).collect(),
            Ok(None) => vec![Error::new(ErrorKind::Timeout, "settle")],
            Err(panic) => vec![panic],
        };
        // A stale message has returned by itself.
        for error in errors.iter().filter(|error| error.kind() != ErrorKind::Stale) {
            limited_warn!(
                self.warnings, self.clock.now(), target: LOG, queue = &*self.queue, error = %Escaped(Chain(error)),
                "a settlement (ack or nack) failed, so the message may be redelivered and handled again"
            );
        }
    }
}

/// A settlement that moves to a task if it is dropped before its end.
struct Completing {
    /// `None` after its end, or after a panic.
    settling: Option<Settling>,
    owner: Settlements,
}

impl Future for Completing {
    type Output = Vec<Result<()>>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Some(mut settling) = self.settling.take() else { return Poll::Pending };
        let polled = settling.poll_unpin(context);
        self.settling = polled.is_pending().then_some(settling);
        polled
    }
}

impl Drop for Completing {
    fn drop(&mut self) {
        let Some(settling) = self.settling.take() else { return };
        // Without a runtime, the message stays in flight until the broker takes it back.
        let Ok(runtime) = Handle::try_current() else { return };
        let mut finishing = self.owner.clone().finish(settling).boxed();
        // The first step runs here, because the runtime may be about to end.
        if (&mut finishing).now_or_never().is_none() {
            runtime.spawn(tracked(&*self.owner.clock, finishing));
        }
    }
}

/// The transient errors of one source since its last message. Spaces out the calls of a `receive` that keeps failing, and
/// logs its errors.
struct ReceiveFailures {
    queue: String,
    clock: Arc<dyn Clock>,
    last_pause: Mutex<Option<Pause>>,
    warnings: WarningLimit,
}

struct Pause {
    /// Counts from 1. Workers that fail together cause one pause.
    number: u32,
    end: Instant,
    error: Error,
}

impl ReceiveFailures {
    fn new(source: &dyn MessageSource) -> Self {
        Self {
            queue: source.queue_name().into(),
            clock: source.clock(),
            last_pause: Mutex::default(),
            warnings: WarningLimit::default(),
        }
    }

    /// Receives after the current pause.
    async fn with_backoff<'a, T>(&self, receive: impl FnOnce() -> BoxFuture<'a, Result<T>>) -> Result<T> {
        let end = self.lock().as_ref().map(|pause| pause.end).filter(|end| self.clock.now() < *end);
        if let Some(end) = end {
            self.clock.sleep_until(end).await;
        }
        let received = receive().await;
        match &received {
            Err(error) if error.is_transient() => self.begin_pause(error),
            _ => *self.lock() = None,
        }
        received
    }

    /// Returns `NotReady` during a pause, up to the moment of the next call.
    fn health(&self) -> Health {
        match &*self.lock() {
            Some(Pause { end, error, .. }) if self.clock.now() <= *end => {
                Health::NotReady { reason: Chain(error).to_string() }
            }
            _ => Health::Ready,
        }
    }

    fn begin_pause(&self, error: &Error) {
        let now = self.clock.now();
        let mut last = self.lock();
        if last.as_ref().is_some_and(|pause| now < pause.end) {
            return;
        }
        let number = last.as_ref().map_or(1, |pause| pause.number.saturating_add(1));
        *last =
            Some(Pause { number, end: after(now, RECEIVE_BACKOFF.delay(number, 0)), error: error.clone() });
        drop(last);
        if number.is_power_of_two() {
            limited_warn!(
                self.warnings, now, target: LOG, queue = self.queue, in_a_row = number, error = %Escaped(Chain(error)),
                "the source could not receive messages; retrying after a pause"
            );
        }
    }

    fn lock(&self) -> MutexGuard<'_, Option<Pause>> {
        self.last_pause.lock()
    }
}

/// Notices a source whose retries do not raise the attempt. Does no I/O, and takes the time as an argument.
///
/// Such a source may also give each delivery a new id, so the body identifies a message here. Different messages can have
/// the same body, so one redelivery proves nothing.
#[derive(Default)]
struct AttemptCheck {
    /// True once the source is known to count attempts, or not to. Nothing is tracked from then on.
    is_decided: bool,
    /// By the number of the receipt.
    in_flight: HashMap<u64, InFlight>,
    /// By the hash of the body.
    retries: HashMap<u64, Retry>,
}

struct InFlight {
    message: Message,
    /// The number of its retries in a row that have not raised the attempt.
    returns: u32,
}

struct Retry {
    id: String,
    attempt: u32,
    due: Instant,
    returns: u32,
}

impl AttemptCheck {
    /// Returns true, once, when the fault is evident.
    fn note_delivery(&mut self, message: &Message, receipt: &Receipt, now: Instant) -> bool {
        if self.is_decided {
            return false;
        }
        let retry = self.take_retry(message, now).filter(|retry| message.attempt() <= retry.attempt);
        let returns = retry.as_ref().map_or(0, |retry| retry.returns + 1);
        let has_same_id = retry.is_some_and(|retry| retry.id == message.id());
        let is_faulty = returns >= if has_same_id { RETURNS_WITH_ID } else { RETURNS_WITHOUT_ID };
        if is_faulty || message.attempt() >= COUNTED_ATTEMPT {
            *self = Self { is_decided: true, ..Self::default() };
        } else {
            self.in_flight.insert(receipt.number(), InFlight { message: message.clone(), returns });
        }
        is_faulty
    }

    /// Takes the retry that this delivery may be.
    fn take_retry(&mut self, message: &Message, now: Instant) -> Option<Retry> {
        if self.retries.is_empty() {
            return None;
        }
        let body = FxBuildHasher.hash_one(message.body());
        self.retries.get(&body).filter(|retry| retry.id == message.id() || retry.due <= now)?;
        self.retries.remove(&body)
    }

    fn note_nack(&mut self, receipt: &Receipt, nack: &Nack, now: Instant) {
        let Some(InFlight { message, returns }) = self.in_flight.remove(&receipt.number()) else { return };
        if matches!(nack, Nack::Retry { .. }) && self.retries.len() < MAX_TRACKED_RETRIES {
            let retry = Retry {
                id: message.id().to_owned(),
                attempt: message.attempt(),
                due: after(now, nack.delay()),
                returns,
            };
            self.retries.entry(FxBuildHasher.hash_one(message.body())).or_insert(retry);
        }
    }

    fn note_end(&mut self, receipt: &Receipt) {
        self.in_flight.remove(&receipt.number());
    }
}
