//! The event of a handler call, which is the same behind a queue and behind a request, and the [`Record`] that collects its
//! facts while the call runs.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio_util::sync::CancellationToken;

use super::error::HandlerError;
use super::routes::RoutePolicy;
use crate::error::OneLine;
use crate::message::Message;

/// The result of one call of a handler.
///
/// [`WithPolicies::on_event`](super::WithPolicies::on_event) gets one for each call, from a queue or from a request.
/// The event of a consumer [contains](crate::consumer::ConsumerEvent::call) it, too.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct CallEvent {
    /// The [name](super::Handler::handler_name) of the handler.
    pub handler: Arc<str>,
    /// The [transport](super::Context::transport), such as `rabbitmq` or `http`.
    pub transport: &'static str,
    /// The id that connects this call to the request that caused it.
    pub correlation_id: String,
    /// The result.
    pub outcome: Outcome,
    /// The time that the call waited for limits, or for its batch.
    pub waiting: Duration,
    /// The time that the handler ran, with the retries of its policies.
    pub running: Duration,
    /// The fields that the handler has [set](super::Context::set_field).
    pub fields: BTreeMap<String, String>,
    record: Arc<Record>,
}

impl CallEvent {
    /// Creates the event of a call that lasted from `began` to `ended`.
    pub(crate) fn new(
        handler: Arc<str>,
        message: &Message,
        record: Arc<Record>,
        outcome: Outcome,
        (began, ended): (Instant, Instant),
    ) -> Self {
        let notes = record.notes.get().map(|notes| notes.lock().clone()).unwrap_or_default();
        let queued =
            record.queued.map_or(Duration::ZERO, |(since, end)| end.saturating_duration_since(since));
        let waited = notes.waited + notes.waiting_since.map_or(Duration::ZERO, |since| ended - since);
        Self {
            handler,
            transport: record.transport,
            correlation_id: message.conversation_id().to_owned(),
            outcome,
            waiting: queued + waited,
            running: (ended - began).saturating_sub(waited),
            fields: notes.fields,
            record,
        }
    }

    /// Returns a number that only the events of this call have, as long as one of them exists.
    pub(crate) fn identity(&self) -> usize {
        Arc::as_ptr(&self.record).addr()
    }

    pub(crate) fn write_fields(&self, line: &mut impl Write) -> fmt::Result {
        self.fields.iter().try_for_each(|(name, value)| write!(line, " {name}={value:?}"))
    }
}

/// Prints one line, without times.
impl fmt::Display for CallEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { handler, transport, correlation_id, outcome, .. } = self;
        let mut line = OneLine(f);
        write!(line, "{handler} {correlation_id} over {transport}: {}", outcome.name())?;
        self.write_fields(&mut line)
    }
}

/// The result of a handler.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Outcome {
    /// The handler succeeded.
    Done,
    /// The handler failed, a policy refused the call, or the payload could not be decoded.
    Failed(HandlerError),
    /// The handler was not called. The cause of the [`settlement`](crate::consumer::ConsumerEvent::settlement) says
    /// why, such as `paused`, `lease_lost` or `too_many_deliveries`. If the settlement is an ack, a router has ignored the
    /// kind of the message.
    NotCalled,
    /// The handler may not have finished: it was dropped by a shutdown or by its caller, or it returned after its
    /// [token](super::Context::cancellation) was cancelled.
    Interrupted,
}

impl Outcome {
    /// Returns a short name for logs and metric labels, such as `done`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Failed(error) => error.name(),
            Self::NotCalled => "not_called",
            Self::Interrupted => "interrupted",
        }
    }

    pub(crate) fn of<O>(result: &Result<O, HandlerError>) -> Self {
        result.as_ref().map_or_else(|error| Self::Failed(error.clone()), |_| Self::Done)
    }
}

/// The facts that a call collects for its event, and its token. All clones of its context share them.
#[derive(Debug)]
pub(crate) struct Record {
    pub(super) transport: &'static str,
    /// The start and the end of the wait in a consumer, before the call began.
    queued: Option<(Instant, Instant)>,
    /// Most calls have none.
    notes: OnceLock<Box<Mutex<Notes>>>,
    token: OnceLock<CancellationToken>,
    /// False if a router has called no handler, because the message has no route or no valid payload.
    pub(super) is_handled: AtomicBool,
    /// True if the consumer already holds as many messages for the route as its concurrency limit allows to wait.
    pub(crate) is_queue_full: bool,
    /// True if the consumer has cancelled the token, because the broker has taken a message back.
    is_revoked: AtomicBool,
    /// True if the program has asked for the token, in this call or in one that is forked from it.
    is_token_watched: AtomicBool,
    /// The record from which this one is forked.
    outer: Option<Arc<Self>>,
}

/// The parts of a [`Record`] that few calls need, and that are therefore allocated on first use.
#[derive(Debug, Clone, Default)]
struct Notes {
    fields: BTreeMap<String, String>,
    /// The waits for policies that have ended.
    waited: Duration,
    /// The start of the current wait for a concurrency limit.
    waiting_since: Option<Instant>,
    route_policy: Option<Arc<RoutePolicy>>,
}

impl Record {
    pub(crate) fn new(transport: &'static str, queued: Option<(Instant, Instant)>) -> Self {
        Self {
            transport,
            queued,
            notes: OnceLock::new(),
            token: OnceLock::new(),
            is_handled: AtomicBool::new(true),
            is_queue_full: false,
            is_revoked: AtomicBool::new(false),
            is_token_watched: AtomicBool::new(false),
            outer: None,
        }
    }

    /// Puts this record into an `Arc`. Reuses the allocation of an `earlier` one if nothing else refers to that.
    #[inline]
    pub(crate) fn shared(self, earlier: Option<Arc<Self>>) -> Arc<Self> {
        let Some(mut earlier) = earlier else { return Arc::new(self) };
        let Some(unused) = Arc::get_mut(&mut earlier) else { return Arc::new(self) };
        *unused = self;
        earlier
    }

    pub(super) fn note_watched_token(&self) {
        self.is_token_watched.store(true, Ordering::Relaxed);
        if let Some(outer) = &self.outer {
            outer.note_watched_token();
        }
    }

    /// Records the policy of the route that a router has chosen, so that the consumer follows it through any wrapper.
    #[cfg(feature = "json")]
    pub(crate) fn note_route_policy(&self, policy: &Arc<RoutePolicy>) {
        let merged = match self.route_policy() {
            Some(outer) => Arc::new(policy.within(&outer)),
            None => Arc::clone(policy),
        };
        self.lock().route_policy = Some(merged);
        if let Some(outer) = &self.outer {
            outer.note_route_policy(policy);
        }
    }

    pub(crate) fn route_policy(&self) -> Option<Arc<RoutePolicy>> {
        self.notes.get()?.lock().route_policy.clone()
    }

    /// Returns the timeout that replaces that of the consumer.
    pub(crate) fn route_timeout(&self) -> Option<Duration> {
        self.route_policy()?.timeout
    }

    pub(crate) fn is_token_watched(&self) -> bool {
        self.is_token_watched.load(Ordering::Relaxed)
    }

    /// Cancels the token of a call that has lost a message. Returns false if that was done before.
    pub(crate) fn revoke(&self, shutdown: &CancellationToken) -> bool {
        let is_first = !self.is_revoked.swap(true, Ordering::SeqCst);
        self.token(shutdown).cancel();
        is_first
    }

    /// Returns true if the consumer has cancelled the token. A program can also cancel it, to end its own tasks.
    pub(crate) fn is_told_to_stop(&self, shutdown: &CancellationToken) -> bool {
        match &self.outer {
            Some(outer) => outer.is_told_to_stop(shutdown),
            None => self.is_revoked.load(Ordering::SeqCst) || shutdown.is_cancelled(),
        }
    }

    pub(crate) fn is_handled(&self) -> bool {
        self.is_handled.load(Ordering::Relaxed)
    }

    /// Returns the token of the call. Most handlers never ask for it, so the first use creates it.
    pub(crate) fn token(&self, parent: &CancellationToken) -> &CancellationToken {
        self.token.get_or_init(|| parent.child_token())
    }

    /// Returns the record for another call, with a copy of the fields.
    pub(super) fn fork(self: &Arc<Self>) -> Arc<Self> {
        let fork = Arc::new(Self { outer: Some(Arc::clone(self)), ..Self::new(self.transport, None) });
        fork.lock().fields.clone_from(&self.lock().fields);
        fork
    }

    pub(super) fn set_field(&self, name: String, value: String) {
        self.lock().fields.insert(name, value);
    }

    pub(super) fn begin_wait(&self, now: Instant) {
        self.lock().waiting_since = Some(now);
    }

    pub(super) fn end_wait(&self, now: Instant) {
        let notes = &mut *self.lock();
        notes.waited += notes.waiting_since.take().map_or(Duration::ZERO, |since| now - since);
    }

    fn lock(&self) -> MutexGuard<'_, Notes> {
        self.notes.get_or_init(Box::default).lock()
    }
}

pub(crate) type Observer<E> = Box<dyn Fn(&E) + Send + Sync>;

/// Calls each observer. Returns false if one of them has panicked.
pub(crate) fn emit<E>(observers: &[Observer<E>], event: &E) -> bool {
    let panicked = |observe: &&Observer<E>| catch_unwind(AssertUnwindSafe(|| observe(event))).is_err();
    observers.iter().filter(panicked).count() == 0
}
