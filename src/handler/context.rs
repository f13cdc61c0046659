//! The context that a handler gets with each payload.
//!
//! It has three parts: the message, the [`Origin`] that many calls share, and the [`Record`] of this call. A context is
//! created for every message, so its cancellation token is created only when someone asks for it.

use std::fmt;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use super::error::HandlerError;
use super::event::Record;
use super::routes::Found;
use super::unknown_kinds::Occurrence;
use crate::broker::Broker;
use crate::clock::{Clock, SystemClock};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::expiry::has_expired;

/// The message behind a payload, and a token that is cancelled when the handler must stop.
#[derive(Clone)]
pub struct Context {
    message: Message,
    origin: Arc<Origin>,
    record: Arc<Record>,
    /// `None` for the token of the record.
    cancellation: Option<CancellationToken>,
    /// The route that the consumer has already found for the message, if the handler is a router.
    #[cfg_attr(not(feature = "json"), allow(dead_code))]
    route: Option<Found>,
}

/// The parts of a context that are the same for many calls.
#[derive(Clone)]
pub(crate) struct Origin {
    pub(crate) queue: Arc<str>,
    /// The [name](crate::source::SourceState::reader_name) of the group or the subscriber.
    pub(crate) reader_name: Option<Arc<str>>,
    pub(crate) clock: Arc<dyn Clock>,
    /// The broker that has opened the source.
    pub(crate) broker: Option<Broker>,
    /// The parent of the tokens of these calls.
    pub(crate) shutdown: CancellationToken,
    pub(crate) consumer: Option<Weak<dyn Owner>>,
    /// False if the broker counts each delivery as an attempt.
    pub(crate) has_exact_attempts: bool,
    /// Tells the consumer that its handler acks in its own transaction.
    #[cfg_attr(not(any(feature = "postgres", feature = "sqlite")), allow(dead_code))]
    pub(crate) is_ack_left_to_handler: Arc<std::sync::atomic::AtomicBool>,
}

/// A consumer, as its handlers see it.
pub(crate) trait Owner: Send + Sync {
    /// Begins the shutdown, and returns at once.
    fn begin_stop(&self);

    /// Lets another call start in place of one that only waits for the confirmation of this many bytes. Returns false if
    /// too many do.
    fn begin_forwarding(&self, bytes: usize) -> bool;

    /// Undoes a successful `begin_forwarding`, with the same number of bytes.
    fn end_forwarding(&self, bytes: usize);
}

/// While it exists, its call does not count towards `max_concurrent`.
pub(super) struct FreeWorker {
    consumer: Arc<dyn Owner>,
    bytes: usize,
}

impl Drop for FreeWorker {
    fn drop(&mut self) {
        self.consumer.end_forwarding(self.bytes);
    }
}

impl Context {
    /// Creates a context, to call a handler without a consumer.
    pub fn new(message: Message, cancellation: CancellationToken) -> Self {
        Self::without_queue("direct", message, cancellation)
    }

    /// Creates a context for a request that came over this transport, such as `http`. Pass it to
    /// [`WithPolicies::call_with`](super::WithPolicies::call_with).
    pub fn for_request(transport: &'static str) -> Self {
        Self::without_queue(transport, Message::without_id(Bytes::new(), false), CancellationToken::new())
    }

    fn without_queue(transport: &'static str, message: Message, token: CancellationToken) -> Self {
        let origin = Origin {
            queue: "".into(),
            reader_name: None,
            clock: Arc::new(SystemClock),
            broker: None,
            shutdown: token.clone(),
            consumer: None,
            has_exact_attempts: true,
            is_ack_left_to_handler: Arc::default(),
        };
        Self::for_queue(message, Arc::new(origin), Arc::new(Record::new(transport, None)), Some(token), None)
    }

    /// Sets the [correlation id](Self::correlation_id). Default for a request: a random id.
    #[must_use]
    pub fn with_correlation_id(mut self, id: impl Into<String>) -> Self {
        self.message = self.message.with_header(Message::CORRELATION_ID, id.into());
        self
    }

    /// Sets the clock. Default: the real time.
    #[must_use]
    pub fn with_clock(mut self, clock: Arc<dyn Clock>) -> Self {
        self.message = self.message.seeded_by(&*clock);
        Arc::make_mut(&mut self.origin).clock = clock;
        self
    }

    pub(crate) fn for_queue(
        message: Message,
        origin: Arc<Origin>,
        record: Arc<Record>,
        cancellation: Option<CancellationToken>,
        route: Option<Found>,
    ) -> Self {
        Self { message, origin, record, cancellation, route }
    }

    #[cfg(feature = "json")]
    pub(crate) fn route(&self) -> Option<Found> {
        self.route
    }

    /// Returns the queue and the time to record if the kind of the message is unknown.
    pub(crate) fn occurrence(&self) -> Occurrence<'_> {
        let Origin { queue, clock, has_exact_attempts, .. } = &*self.origin;
        Occurrence { queue, now: clock.now(), has_exact_attempts: *has_exact_attempts }
    }

    /// Records whether a router has passed the message to a handler.
    #[cfg(feature = "json")]
    pub(crate) fn set_handled(&self, is_handled: bool) {
        self.record.is_handled.store(is_handled, std::sync::atomic::Ordering::Relaxed);
    }

    /// Records that only the handler's own transaction may ack its message.
    #[cfg(any(feature = "postgres", feature = "sqlite"))]
    pub(crate) fn note_own_ack(&self) {
        self.origin.is_ack_left_to_handler.store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Returns an error if the message has expired. For each step that can wait between the start of a call and its handler.
    pub(crate) fn check_expiry(&self) -> Result<(), HandlerError> {
        let Origin { queue, clock, .. } = &*self.origin;
        if has_expired(&self.message, queue, &**clock) { Err(HandlerError::Expired) } else { Ok(()) }
    }

    /// Returns true if the handler has asked for its token, and the consumer has cancelled that. Its result is then in doubt.
    pub(super) fn may_have_given_up(&self) -> bool {
        self.record.is_token_watched() && self.record.is_told_to_stop(&self.origin.shutdown)
    }

    /// Returns the context for a handler whose output is forwarded.
    pub(super) fn before_forward(&self) -> Self {
        let context = self.clone();
        Self { message: context.message.before_forward(), ..context }
    }

    /// Returns the context for another call, which has a separate event and the same token.
    pub(super) fn fork(self) -> Self {
        Self { record: self.record.fork(), cancellation: Some(self.token().clone()), ..self }
    }

    /// Frees the worker of a call that only waits for the confirmation of this many bytes, if the consumer has room for it.
    pub(super) fn free_worker(&self, bytes: usize) -> Option<FreeWorker> {
        let consumer = self.origin.consumer.as_ref()?.upgrade()?;
        consumer.begin_forwarding(bytes).then(|| FreeWorker { consumer, bytes })
    }

    pub(super) fn reader(&self) -> Option<&str> {
        self.origin.reader_name.as_deref()
    }

    pub(crate) fn record(&self) -> &Arc<Record> {
        &self.record
    }

    /// Returns the same context with a separate token.
    pub(crate) fn child(&self) -> Self {
        Self { cancellation: Some(self.token().child_token()), ..self.clone() }
    }

    /// Returns the message.
    pub fn message(&self) -> &Message {
        &self.message
    }

    /// Returns the name of the queue. Empty without a consumer.
    pub fn queue(&self) -> &str {
        &self.origin.queue
    }

    /// Returns the [system](crate::MessageSource::system) of the broker, such as `rabbitmq`, or the transport of a
    /// [request](Self::for_request). Otherwise `direct`.
    pub fn transport(&self) -> &'static str {
        self.record.transport
    }

    /// Sets a field of the [event](super::CallEvent) of this call, such as the id of a customer.
    pub fn set_field(&self, name: impl Into<String>, value: impl fmt::Display) {
        self.record.set_field(name.into(), value.to_string());
    }

    /// Returns the number of this attempt, counted from 1. See [`Message::attempt`].
    pub fn attempt(&self) -> u32 {
        self.message.attempt()
    }

    /// Returns true for a retry, and for a message that was delivered before. See [`Message::redelivered`].
    pub fn redelivered(&self) -> bool {
        self.message.redelivered()
    }

    /// Returns the id that connects this message to the request that caused it.
    ///
    /// This is the first of: the header `x-correlation-id`, the header `correlation-id`, the
    /// [property](Message::correlation_id), the message id. Empty values are skipped.
    pub fn correlation_id(&self) -> &str {
        self.message.conversation_id()
    }

    /// Replies to the caller of a [request](Broker::request), and returns when the broker has confirmed the reply. So the
    /// request is acked only after that.
    ///
    /// Drops the reply if the message has no [`reply_to`](Message::reply_to), or if its caller has gone.
    ///
    /// # Errors
    ///
    /// The errors of [`Broker::reply`]. `Unsupported` if no `Broker` has opened the source.
    #[doc(alias("respond"))]
    pub async fn reply(&self, reply: impl Into<Message>) -> Result<()> {
        match &self.origin.broker {
            Some(broker) => broker.reply(&self.message, reply).await,
            None if self.message.reply_to().is_none() => Ok(()),
            None => Err(Error::new(ErrorKind::Unsupported, "reply").with_message(
                "the message did not come from the source of a `Broker`; call `Broker::reply`, or return the \
                 source from `inner_source` of your wrapper",
            )),
        }
    }

    /// Copies the correlation id and the trace context of this message to a message that the handler publishes.
    ///
    /// ```
    /// use tokio_util::sync::CancellationToken;
    /// use windlass::{Context, Message};
    ///
    /// let order = Message::new("{}").with_id("order-7");
    /// let context = Context::new(order, CancellationToken::new());
    /// let invoice = context.carry(Message::new("{}").with_id("invoice-1"));
    /// assert_eq!(invoice.correlation_id(), Some("order-7"));
    /// ```
    #[must_use]
    pub fn carry(&self, message: Message) -> Message {
        message.caused_by(&self.message)
    }

    /// Returns the clock of the queue. A handler that waits with it can be tested with a
    /// [`ControlledClock`](crate::clock::ControlledClock).
    pub fn clock(&self) -> &Arc<dyn Clock> {
        &self.origin.clock
    }

    /// Returns a token that is cancelled when the handler must stop.
    ///
    /// This happens when a shutdown takes too long, and when the broker takes the message back, as after a lost connection,
    /// lease or partition.
    ///
    /// If a handler has asked for its token, and returns after such a cancellation, its message is delivered again, even
    /// after `Ok`: the consumer cannot tell whether the work is done. After a shutdown, this does not count as an attempt,
    /// except on SQS and NATS. Cancelling the token yourself has no effect on the message.
    ///
    /// A [timeout](crate::QueueConsumer::timeout) cancels the token, too, but drops the handler at the same moment. Its
    /// code after `cancelled().await` then never runs. Clean up in a `Drop` implementation or, if the cleanup is async, do the
    /// work in a task. The retry does not wait for that task.
    ///
    /// ```
    /// use windlass::{Context, HandlerError};
    ///
    /// # async fn render(_: u64) -> Result<(), HandlerError> { Ok(()) }
    /// # async fn remove_partial_files(_: u64) {}
    /// async fn handle(video: u64, context: Context) -> Result<(), HandlerError> {
    ///     let token = context.cancellation().clone();
    ///     let task = tokio::spawn(async move {
    ///         let Some(result) = token.run_until_cancelled(render(video)).await else {
    ///             remove_partial_files(video).await;
    ///             return Err(HandlerError::failed("cancelled"));
    ///         };
    ///         result
    ///     });
    ///     task.await.map_err(HandlerError::failed)?
    /// }
    /// ```
    #[doc(alias("cancellation_token", "cancelled", "is_cancelled"))]
    pub fn cancellation(&self) -> &CancellationToken {
        self.record.note_watched_token();
        self.token()
    }

    /// Returns the token for windlass's own use. Unlike `cancellation`, this does not mark it as watched, so an `Ok`
    /// after a cancellation still counts as a success.
    pub(crate) fn token(&self) -> &CancellationToken {
        self.cancellation.as_ref().unwrap_or_else(|| self.record.token(&self.origin.shutdown))
    }

    /// Begins the [shutdown](crate::guide::reference::shutdown) of the consumer, and returns at once. Does nothing without a consumer.
    ///
    /// No further call starts. This call goes on, and its result settles its message as usual.
    ///
    /// ```
    /// use windlass::{Context, HandlerError};
    ///
    /// async fn obey(command: String, context: Context) -> Result<(), HandlerError> {
    ///     if command == "quit" {
    ///         context.stop_consumer(); // `run` returns after this message is acked
    ///     }
    ///     Ok(())
    /// }
    /// ```
    pub fn stop_consumer(&self) {
        if let Some(consumer) = self.origin.consumer.as_ref().and_then(Weak::upgrade) {
            consumer.begin_stop();
        }
    }
}

impl fmt::Debug for Context {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Context")
            .field("queue", &self.queue())
            .field("message", &self.message)
            .field("cancelled", &self.token().is_cancelled())
            .finish()
    }
}
