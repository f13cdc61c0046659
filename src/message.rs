//! Messages and their headers.

// In this module, a *copy* is any message that windlass stores in place of a received one, such as a retry or a dead letter.
// `is_copy` and `into_copy` are narrower: they mark a stored message that is published again, mainly by an operator's
// *command* (a redrive, an import or a move). Some drivers set the mark, too, as on a dead letter for another broker.

#[cfg_attr(not(any(feature = "amqp10", feature = "rabbitmq")), allow(unreachable_pub))]
pub(crate) mod amqp;
mod headers;
mod id;
mod recent;
pub(crate) mod scheduling;
pub(crate) mod trace;

use std::any::Any;
use std::fmt;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use uuid::Uuid;

use self::id::{Id, IdOrigin, JitterSeed};
use crate::clock::backoff::RetryRule;
use crate::error::text::shorten;

pub use headers::{HeaderValue, Headers};
pub use trace::TraceParent;
#[cfg(feature = "opentelemetry")]
#[doc(hidden)]
pub use trace::{Propagation, RawContext};

pub(crate) use amqp::{DIRECT_REPLY_TO, is_reply_address, split_reply_address};
pub(crate) use id::{Digest, Identity, RandomIds};
pub(crate) use recent::RecentMessages;
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
pub(crate) use scheduling::limit_deadline;
pub(crate) use scheduling::{PriorityScale, cannot_expire, refuse_expiration, withheld_expiration};

/// The length at which the last error is cut. A retry must fit wherever a dead letter does.
const MAX_ERROR_CHARACTERS: usize = 250;

/// A message: its id, body, headers and properties, and how it was delivered.
///
/// Text, bytes and the result of `json!` convert into a message with a random id. `Message::json` takes any serde type.
/// Cloning is cheap, because clones share the content.
///
/// ```
/// use windlass::Message;
///
/// let message = Message::new("{}").with_id("order-7").with_header("shard", 3_i32);
/// assert_eq!(message.id(), "order-7");
/// assert_eq!(message.attempt(), 1);
/// ```
#[derive(Clone)]
pub struct Message {
    content: Arc<Content>,
    metadata: Option<Arc<dyn Any + Send + Sync>>,
    /// The retry options of a BullMQ job, which override the consumer's retry policy.
    retry_rule: Option<Arc<RetryRule>>,
    received_at: SystemTime,
    /// In milliseconds since the Unix epoch.
    ready_at: Option<NonZeroU64>,
    /// In milliseconds. See [`retention`](Self::retention).
    retention: Option<NonZeroU64>,
    attempt: u32,
    unsettled_deliveries: u32,
    crash_facts: CrashFacts,
    /// See [`returns`](Self::returns).
    returns: Option<u8>,
    /// True if the memory broker has requeued the message.
    was_requeued: bool,
    /// True if the program has called [`with_priority`](Self::with_priority), and so does not only pass a priority on.
    has_own_priority: bool,
    id_origin: IdOrigin,
    /// See [`before_forward`](Self::before_forward).
    is_before_forward: bool,
}

/// The part of a message that its publisher sets. Clones share it until one is changed. The other fields of [`Message`]
/// describe one delivery, and [`Message::as_sent`] resets them.
#[derive(Debug, Clone)]
struct Content {
    id: Id,
    body: Bytes,
    headers: Headers,
    content_type: Option<String>,
    content_encoding: Option<String>,
    correlation_id: Option<String>,
    route: Option<Box<Route>>,
    expiration: Option<Duration>,
    /// The integers in headers that are too large for `I64`. Handlers see them as text, and JSON gets them as numbers.
    large_numbers: Vec<u64>,
    /// The hash of the body that the message had at the position in its id, if a copy has stored it.
    first_hash: Option<Box<str>>,
    /// True if a stored message is published again, as by a command. See `Message::into_copy`.
    is_copy: bool,
    /// True if an operator has changed that copy. BullMQ redrives a job in place, so it must store the changes first.
    is_edited: bool,
    /// See [`Message::grouped_by_key`].
    is_grouped_by_key: bool,
    /// See `Message::transient`.
    is_transient: bool,
    last_error: Option<Box<str>>,
    jitter_seed: JitterSeed,
}

/// The facts that a source adds to the broker's count of unsettled deliveries. They hold for one delivery.
#[derive(Clone, Copy, Default)]
pub(crate) struct CrashFacts {
    /// The connections that the source has lost recently. Each can have ended one delivery of this message.
    pub(crate) lost_connections: u16,
    /// True if a crash may have ended an earlier delivery, and the queue cannot count that.
    pub(crate) is_uncounted: bool,
    /// True if the source has prefetched a [prime suspect](Message::is_prime_suspect) behind this message.
    pub(crate) precedes_prime_suspect: bool,
}

impl Message {
    /// The header that [`with_kind`](Self::with_kind) sets.
    const KIND: &str = "windlass-kind";

    /// The header that takes precedence over the property `correlation_id`.
    pub(crate) const CORRELATION_ID: &str = "x-correlation-id";

    /// The header with the name of a job of BullMQ.
    #[cfg(any(feature = "bullmq", feature = "json"))]
    pub(crate) const JOB_NAME: &str = "windlass-job-name";

    /// The name of a job that is published without a name and without a kind.
    #[cfg(any(feature = "bullmq", feature = "json"))]
    pub(crate) const DEFAULT_JOB_NAME: &str = "default";

    /// The header with the queue for which a copy has its counts of attempts and crashes.
    #[cfg(any(feature = "amqp10", feature = "rabbitmq", feature = "sqs"))]
    pub(crate) const COUNTED_FOR: &str = "windlass-counted-for";

    /// The header of a message whose body is null, not empty.
    pub(crate) const TOMBSTONE: &str = "windlass-tombstone";

    /// The headers in which a copy has the `expiration`, the `user_id` and the `cluster_id` of its original on RabbitMQ.
    pub(crate) const WITHHELD: [&str; 3] = [Self::EXPIRATION, "windlass-user-id", "windlass-cluster-id"];

    /// The number of crashes from which a message may be killing the process.
    pub(crate) const SUSPICIOUS: u32 = 10;

    /// The number of crashes from which each further one must be the message's own, because a few more dead-letter it.
    pub(crate) const PRIME_SUSPECT: u32 = 15;

    /// The code of the cause with which a stream requeues or postpones a dropped message.
    pub(crate) const DROPPED: &str = "dropped";

    /// The header with the [last error](Self::last_error) of a stored retry. Only brokers that list delayed messages store
    /// it, and neither a handler nor a listing sees it as a header.
    pub(crate) const LAST_ERROR: &str = "windlass-last-error";

    /// The header with the time at which a retry is due that a consumer has returned to its queue, in Unix milliseconds.
    const RETRY_AT: &str = "windlass-retry-at";

    /// Creates a message with a random id. For borrowed text or bytes, use `Message::from`, which copies them.
    pub fn new(body: impl Into<Bytes>) -> Self {
        Self::identified(String::new(), body.into()).with_random_id()
    }

    /// Creates a message with this id.
    pub(crate) fn identified(id: String, body: Bytes) -> Self {
        let content = Content {
            id: Id::Given(id),
            body,
            headers: Headers::new(),
            content_type: None,
            content_encoding: None,
            correlation_id: None,
            route: None,
            expiration: None,
            large_numbers: Vec::new(),
            first_hash: None,
            is_copy: false,
            is_edited: false,
            is_grouped_by_key: false,
            is_transient: false,
            last_error: None,
            jitter_seed: JitterSeed::Id,
        };
        Self {
            content: Arc::new(content),
            metadata: None,
            retry_rule: None,
            received_at: SystemTime::UNIX_EPOCH,
            ready_at: None,
            retention: None,
            attempt: 1,
            unsettled_deliveries: 0,
            crash_facts: CrashFacts::default(),
            returns: None,
            was_requeued: false,
            has_own_priority: false,
            id_origin: IdOrigin::Stored,
            is_before_forward: false,
        }
    }

    /// Prepares a stored message for another publish, so that neither a broker nor a handler takes it for a duplicate.
    /// The copy is old, so it replaces no other message.
    pub(crate) fn into_copy(self) -> Self {
        let message = match self.is_unnamed() {
            true => self.with_derived_id(Uuid::new_v4().to_string(), &Identity::None),
            false => self,
        };
        message.without_latest().edit(|content| content.is_copy = true)
    }

    pub(crate) fn is_copy(&self) -> bool {
        self.content.is_copy
    }

    pub(crate) fn into_edited(self) -> Self {
        self.edit(|content| content.is_edited = true)
    }

    #[cfg(feature = "bullmq")]
    pub(crate) fn is_edited(&self) -> bool {
        self.content.is_edited
    }

    #[cfg_attr(not(feature = "json"), allow(dead_code))]
    pub(crate) fn large_numbers(&self) -> &[u64] {
        &self.content.large_numbers
    }

    #[cfg_attr(not(feature = "json"), allow(dead_code))]
    pub(crate) fn with_large_numbers(self, mut numbers: Vec<u64>) -> Self {
        numbers.sort_unstable();
        self.edit(|content| content.large_numbers = numbers)
    }

    /// Returns the id.
    pub fn id(&self) -> &str {
        self.content.id.as_str()
    }

    /// Returns the body.
    pub fn body(&self) -> &Bytes {
        &self.content.body
    }

    /// Returns true if the body is null and not just empty, as in a Kafka record that deletes its key.
    pub(crate) fn is_tombstone(&self) -> bool {
        self.body().is_empty() && self.headers().get(Self::TOMBSTONE) == Some(&HeaderValue::Bool(true))
    }

    /// Returns the headers.
    pub fn headers(&self) -> &Headers {
        &self.content.headers
    }

    /// Returns the size of the id, the headers and the body, for limits in bytes.
    #[inline]
    pub(crate) fn size(&self) -> usize {
        let headers = if self.headers().is_empty() { 0 } else { self.headers().size() };
        self.id().len() + headers + self.body().len()
    }

    /// Returns the type of the body, such as `application/json`.
    pub fn content_type(&self) -> Option<&str> {
        self.content.content_type.as_deref()
    }

    /// Returns the compression of the body, such as `lz4`.
    pub fn content_encoding(&self) -> Option<&str> {
        self.content.content_encoding.as_deref()
    }

    /// Returns the kind that [`with_kind`](Self::with_kind) has set.
    pub fn kind(&self) -> Option<&str> {
        self.headers().get(Self::KIND)?.as_str()
    }

    /// Returns the property `correlation_id`, if the publisher has set it.
    ///
    /// For logs, use [`Context::correlation_id`](crate::Context::correlation_id), which also reads the usual headers.
    #[doc(alias("correlation_property"))]
    pub fn correlation_id(&self) -> Option<&str> {
        self.content.correlation_id.as_deref()
    }

    /// See [`Context::correlation_id`](crate::Context::correlation_id).
    pub(crate) fn conversation_id(&self) -> &str {
        self.own_conversation_id().unwrap_or_else(|| self.id())
    }

    fn own_conversation_id(&self) -> Option<&str> {
        let header =
            |name| self.headers().get(name).and_then(HeaderValue::as_str).filter(|text| !text.is_empty());
        header(Self::CORRELATION_ID)
            .or_else(|| header("correlation-id"))
            .or_else(|| self.correlation_id().filter(|text| !text.is_empty()))
    }

    /// Returns the exchange of the [route](Self::route). `None` if the message was published directly to a queue.
    pub fn exchange(&self) -> Option<&str> {
        self.route().map(|route| &*route.exchange)
    }

    /// Returns the key of the [route](Self::route), such as `order.paid`. `None` if the message was published directly to
    /// a queue.
    pub fn routing_key(&self) -> Option<&str> {
        self.route().map(|route| &*route.key)
    }

    /// Returns the exchange and the routing key. `None` if the message was published directly to a queue, unless it is a
    /// copy of one that had a route.
    ///
    /// On NATS, returns the stream and the subject.
    #[doc(alias("subject"))]
    pub fn route(&self) -> Option<&Route> {
        self.content.route.as_deref()
    }

    /// Returns true if the routing key is not the name of `queue`. On RabbitMQ, a copy then reaches that queue on a second
    /// path, and only copies on the same path keep their order.
    pub(crate) fn has_own_key_in(&self, queue: &str) -> bool {
        self.route().is_some_and(|route| route.key != queue)
    }

    /// Returns the number of this attempt, counted from 1.
    ///
    /// Only a retry adds one. Requeues, crashes and lost connections do not, except on brokers that count deliveries:
    /// see [`Capabilities::exact_attempts`](crate::source::Capabilities::exact_attempts).
    pub fn attempt(&self) -> u32 {
        self.attempt
    }

    /// Returns the number of deliveries of this attempt that ended with a crash or a lost connection.
    ///
    /// A consumer or a stream finds [poison messages](crate::guide::reference::poison_messages) by it. Always 0 on brokers that do
    /// not count them.
    pub fn unsettled_deliveries(&self) -> u32 {
        self.unsettled_deliveries
    }

    /// Returns the time at which the message was fetched from the broker. The Unix epoch if it never was.
    pub fn received_at(&self) -> SystemTime {
        self.received_at
    }

    /// Returns further data from the broker, such as `rabbitmq::Properties`. `None` if there is no data of type `T`.
    pub fn metadata<T: Any + Send + Sync>(&self) -> Option<&T> {
        self.metadata.as_ref().and_then(|metadata| metadata.downcast_ref())
    }

    pub(crate) fn retry_rule(&self) -> Option<&RetryRule> {
        self.retry_rule.as_deref()
    }

    /// Sets the id.
    #[must_use]
    pub fn with_id(self, id: impl Into<String>) -> Self {
        Self { id_origin: IdOrigin::Stored, ..self }.edit(|content| {
            content.id = Id::Given(id.into());
            content.jitter_seed = JitterSeed::Id;
        })
    }

    /// Sets the body.
    #[must_use]
    pub fn with_body(self, body: impl Into<Bytes>) -> Self {
        self.edit(|content| content.body = body.into())
    }

    /// Sets one header.
    #[must_use]
    pub fn with_header(self, name: impl Into<String>, value: impl Into<HeaderValue>) -> Self {
        self.edit(|content| {
            content.headers.insert(name, value);
        })
    }

    /// Sets the kind, such as `order.created`, by which a router chooses the handler.
    ///
    /// It is stored in the header `windlass-kind`. For other clients, it is also the `type` on RabbitMQ and the name of
    /// the job on BullMQ, unless the message has its own.
    #[must_use]
    pub fn with_kind(self, kind: impl Into<String>) -> Self {
        self.with_header(Self::KIND, kind.into())
    }

    /// Replaces all headers.
    #[must_use]
    pub fn with_headers(self, headers: Headers) -> Self {
        self.edit(|content| content.headers = headers)
    }

    /// Sets the type of the body.
    #[must_use]
    pub fn with_content_type(self, content_type: impl Into<String>) -> Self {
        self.edit(|content| content.content_type = Some(content_type.into()))
    }

    /// Sets the compression of the body.
    #[must_use]
    pub fn with_content_encoding(self, encoding: impl Into<String>) -> Self {
        self.edit(|content| content.content_encoding = Some(encoding.into()))
    }

    pub(crate) fn without_content_encoding(self) -> Self {
        self.edit(|content| content.content_encoding = None)
    }

    /// Lets RabbitMQ keep the message only in memory, with `delivery_mode` 1. **A restart of the broker then loses it.**
    ///
    /// This speeds up classic queues. Quorum queues, other brokers and `amqp10://` still store the message. Its retries and
    /// dead letters are persistent.
    #[must_use]
    #[doc(alias("delivery_mode", "with_delivery_mode", "persistent", "with_persistent", "non_persistent"))]
    pub fn transient(self) -> Self {
        self.edit(|content| content.is_transient = true)
    }

    #[cfg_attr(not(feature = "rabbitmq"), allow(dead_code))]
    pub(crate) fn is_transient(&self) -> bool {
        self.content.is_transient
    }

    /// Sets the property `correlation_id`.
    #[must_use]
    pub fn with_correlation_id(self, id: impl Into<String>) -> Self {
        self.edit(|content| content.correlation_id = Some(id.into()))
    }

    /// Sets the route that a handler sees. For drivers and tests. It does not change where the message is published.
    #[must_use]
    pub fn with_route(self, route: Route) -> Self {
        self.edit(|content| content.route = Some(Box::new(route)))
    }

    /// Sets the attempt. For drivers.
    #[must_use]
    #[inline]
    pub fn with_attempt(mut self, attempt: u32) -> Self {
        self.attempt = attempt.max(1);
        self
    }

    /// Sets the number of unsettled deliveries. For drivers.
    #[must_use]
    pub fn with_unsettled_deliveries(mut self, count: u32) -> Self {
        self.unsettled_deliveries = count;
        self
    }

    /// Sets the time of the fetch. For sources that prefetch; a consumer or a stream sets it for the others.
    #[must_use]
    #[inline]
    pub fn with_received_at(mut self, at: SystemTime) -> Self {
        self.received_at = at;
        self
    }

    #[cfg(any(test, feature = "bullmq"))]
    pub(crate) fn with_retry_rule(mut self, rule: Option<RetryRule>) -> Self {
        self.retry_rule = rule.map(Arc::new);
        self
    }

    /// Sets further data for the broker, such as `rabbitmq::Properties`.
    #[must_use]
    #[doc(alias("with_properties"))]
    pub fn with_metadata<T: Any + Send + Sync>(mut self, metadata: T) -> Self {
        self.metadata = Some(Arc::new(metadata));
        self
    }

    /// Returns the message as its publisher sent it: the first attempt, without metadata.
    #[must_use]
    pub fn as_sent(&self) -> Self {
        let sent = Self {
            content: self.clone().with_id_origin().with_priority_as_header().content,
            metadata: None,
            retry_rule: None,
            received_at: SystemTime::UNIX_EPOCH,
            ready_at: None,
            retention: None,
            attempt: 1,
            unsettled_deliveries: 0,
            crash_facts: CrashFacts::default(),
            returns: None,
            was_requeued: false,
            has_own_priority: false,
            id_origin: IdOrigin::Stored,
            is_before_forward: false,
        };
        // `edit` would clone the shared content, and most messages have nothing to reset.
        if !sent.is_copy() && sent.last_error().is_none() {
            return sent;
        }
        sent.edit(|content| (content.is_copy, content.is_edited, content.last_error) = (false, false, None))
    }

    /// Marks the message of a handler whose output is published after it returns. An inbox refuses such a message.
    pub(crate) fn before_forward(self) -> Self {
        Self { is_before_forward: true, ..self }
    }

    pub(crate) fn is_before_forward(&self) -> bool {
        self.is_before_forward
    }

    /// Changes the content. Copies it first if a clone shares it.
    fn edit(mut self, change: impl FnOnce(&mut Content)) -> Self {
        change(Arc::make_mut(&mut self.content));
        self
    }

    pub(crate) fn crash_facts(&self) -> CrashFacts {
        self.crash_facts
    }

    pub(crate) fn crash_facts_mut(&mut self) -> &mut CrashFacts {
        &mut self.crash_facts
    }

    /// Returns the number of unsettled deliveries that the lost connections of its source do not explain.
    pub(crate) fn crashes(&self) -> u32 {
        self.unsettled_deliveries.saturating_sub(self.crash_facts.lost_connections.into())
    }

    /// Returns true if the message has been in so many crashes that a few more dead-letter it.
    pub(crate) fn is_prime_suspect(&self) -> bool {
        self.crashes() >= Self::PRIME_SUSPECT
    }

    /// Returns true for a retry, and for a message that the broker is known to have delivered before.
    ///
    /// This is only a hint. On RabbitMQ, it is also true for a message that was prefetched, and reached no handler. It can be
    /// false after a requeue on other brokers, and after a postponement. Count failures with [`attempt`](Self::attempt), and
    /// skip duplicates with an [inbox](crate::inbox).
    #[doc(alias("is_redelivered"))]
    pub fn redelivered(&self) -> bool {
        self.attempt > 1 || self.has_returned()
    }

    /// Returns true if the broker is known to have delivered this attempt before.
    pub(crate) fn has_returned(&self) -> bool {
        self.unsettled_deliveries > 0 || self.was_requeued || self.returns() > Some(0)
    }

    /// Marks a message that the memory broker requeues, so that it counts as [redelivered](Self::redelivered).
    pub(crate) fn into_requeued(self) -> Self {
        Self { was_requeued: true, ..self }
    }

    /// Returns the number of earlier deliveries that a quorum queue shows from RabbitMQ 4.3 on, or 0.
    pub(crate) fn acquired_count(&self) -> i64 {
        self.headers().get("x-acquired-count").and_then(|count| count.as_i64()).unwrap_or(0)
    }

    /// Returns the number of earlier returns, as far as they are known. `None` if the broker shows none at all.
    ///
    /// A return is a requeue. Knowing of it keeps a loop from ending at the same message for ever. RabbitMQ and BullMQ
    /// record it by themselves. On PostgreSQL, SQLite and Redis, the requeue of a dropped message stores `dropped` as its
    /// [last error](Self::last_error), which earlier versions know, too.
    pub(crate) fn returns(&self) -> Option<u32> {
        let is_marked = self.last_error().is_some_and(|error| error.split(':').next() == Some(Self::DROPPED));
        self.returns.map(|counted| counted.max(is_marked.into()).into())
    }

    /// Sets the broker's own count. A driver that stores the mark instead passes 0.
    pub(crate) fn with_returns(self, count: u32) -> Self {
        Self { returns: Some(count.try_into().unwrap_or(u8::MAX)), ..self }
    }

    /// Stores the mark that [`returns`](Self::returns) looks for.
    pub(crate) fn marked_as_dropped(self) -> Self {
        self.with_last_error(Self::DROPPED.to_owned())
    }

    /// Returns the time for which the broker keeps this message, from [`ready_at`](Self::ready_at) on, whether or not
    /// it was handled. A retry does not start it again.
    pub(crate) fn retention(&self) -> Option<Duration> {
        self.retention.map(|millis| Duration::from_millis(millis.get()))
    }

    /// Returns the time at which the broker deletes this message. `None` if it never does, or if the time is unknown.
    pub(crate) fn deleted_at(&self) -> Option<SystemTime> {
        let retention = self.retention()?;
        self.ready_at()?.checked_add(retention)
    }

    #[cfg(any(test, feature = "amqp10", feature = "nats", feature = "sqs"))]
    pub(crate) fn with_retention(self, retention: Option<Duration>) -> Self {
        let millis = retention.and_then(|retention| u64::try_from(retention.as_millis().max(1)).ok());
        Self { retention: millis.and_then(NonZeroU64::new), ..self }
    }

    /// Returns the time of the publish or the end of the last delay, if the broker reports it.
    pub(crate) fn ready_at(&self) -> Option<SystemTime> {
        SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(self.ready_at?.get()))
    }

    /// Sets the time of the publish, or the end of the last delay. For authors of a driver: a
    /// [list](crate::live::WaitingMessage::due_at) of delayed messages shows it.
    #[must_use]
    pub fn with_ready_at(self, time: Option<SystemTime>) -> Self {
        let since_epoch = time.and_then(|time| time.duration_since(SystemTime::UNIX_EPOCH).ok());
        self.with_ready_at_millis(since_epoch.and_then(|time| time.as_millis().try_into().ok()))
    }

    /// Takes milliseconds since the Unix epoch.
    pub(crate) fn with_ready_at_millis(self, millis: Option<u64>) -> Self {
        Self { ready_at: millis.and_then(NonZeroU64::new), ..self }
    }

    /// Returns the value of the header [`RETRY_AT`](Self::RETRY_AT). A first attempt ignores it, because a program that does
    /// not know the header can copy it.
    #[inline]
    pub(crate) fn retry_at(&self) -> Option<u64> {
        if self.attempt == 1 {
            return None;
        }
        self.headers().get(Self::RETRY_AT)?.as_i64()?.try_into().ok()
    }

    pub(crate) fn with_retry_at(self, millis: u64) -> Self {
        self.with_header(Self::RETRY_AT, i64::try_from(millis).unwrap_or(i64::MAX))
    }

    /// Undoes [`with_retry_at`](Self::with_retry_at), and returns its time.
    #[inline]
    pub(crate) fn take_retry_at(&mut self) -> Option<u64> {
        let millis = self.retry_at()?;
        *self = self.clone().edit(|content| drop(content.headers.remove(Self::RETRY_AT)));
        Some(millis)
    }

    /// Returns the cause of the last retry or postponement.
    pub(crate) fn last_error(&self) -> Option<&str> {
        self.content.last_error.as_deref()
    }

    pub(crate) fn with_last_error(self, error: String) -> Self {
        let error = shorten(&error, MAX_ERROR_CHARACTERS);
        self.edit(|content| content.last_error = Some(error.into()))
    }

    /// Returns the message in the form in which a retry is stored.
    #[cfg(any(feature = "kafka", feature = "postgres", feature = "redis", feature = "sqlite"))]
    pub(crate) fn with_error_header(&self) -> Self {
        self.last_error()
            .into_iter()
            .fold(self.clone(), |copy, error| copy.with_header(Self::LAST_ERROR, error))
    }

    /// Undoes [`with_error_header`](Self::with_error_header).
    pub(crate) fn without_error_header(self) -> Self {
        if self.headers().get(Self::LAST_ERROR).is_none() {
            return self;
        }
        self.edit(|content| {
            let error = content.headers.remove(Self::LAST_ERROR);
            content.last_error = error.as_ref().and_then(HeaderValue::as_str).map(Into::into);
        })
    }
}

/// Leaves out the body and the header values, because they are private data and `Debug` output ends up in logs.
impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Message")
            .field("id", &self.id())
            .field("bytes", &self.body().len())
            .field("headers", &self.headers().names().collect::<Vec<_>>())
            .field("attempt", &self.attempt)
            .finish_non_exhaustive()
    }
}

macro_rules! from {
    (|$body:ident| $bytes:expr; $($type:ty),+) => {
        $(impl From<$type> for Message {
            fn from($body: $type) -> Self {
                Self::new($bytes)
            }
        })+
    };
}

from!(|body| body; String, Vec<u8>, Bytes);
from!(|body| Bytes::copy_from_slice(body); &[u8], &Vec<u8>);
from!(|body| body.to_owned(); &str, &String);

impl<const N: usize> From<&[u8; N]> for Message {
    fn from(body: &[u8; N]) -> Self {
        body[..].into()
    }
}

#[cfg(feature = "json")]
impl From<&serde_json::Value> for Message {
    fn from(payload: &serde_json::Value) -> Self {
        Self::new(payload.to_string()).with_content_type("application/json")
    }
}

#[cfg(feature = "json")]
impl From<serde_json::Value> for Message {
    fn from(payload: serde_json::Value) -> Self {
        Self::from(&payload)
    }
}

/// The exchange and the routing key by which a message has reached its queue. Retries, dead letters and redrives keep them.
///
/// If a producer delays a message in a queue with a TTL, these are the ones with which it leaves that queue. On NATS, these
/// are the stream and the subject.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Route {
    /// The exchange.
    pub exchange: String,
    /// The routing key, such as `order.paid`.
    pub key: String,
}

impl Route {
    /// Creates a route.
    pub fn new(exchange: impl Into<String>, key: impl Into<String>) -> Self {
        Self { exchange: exchange.into(), key: key.into() }
    }
}

#[cfg(test)]
mod tests {
    use super::Message;

    #[test]
    fn the_correlation_id_is_taken_from_the_first_place_that_has_one() {
        let message = Message::new("").with_id("m-1");
        assert_eq!(message.conversation_id(), "m-1");
        let message = message.with_correlation_id("property");
        assert_eq!(message.conversation_id(), "property");
        let message = message.with_header("correlation-id", "plain");
        assert_eq!(message.conversation_id(), "plain");
        let message = message.with_header("x-correlation-id", "x");
        assert_eq!(message.conversation_id(), "x");
        let message = message.with_header("x-correlation-id", 7_i32);
        assert_eq!(message.conversation_id(), "plain");
        assert_eq!(message.with_header("correlation-id", "").conversation_id(), "property");
    }

    #[test]
    fn changing_a_clone_leaves_the_original_alone() {
        let one = Message::new("a").with_id("m-1");
        let two = one.clone().with_body("b");
        assert_eq!((one.body().as_ref(), two.body().as_ref()), (&b"a"[..], &b"b"[..]));
    }

    #[test]
    fn debug_output_has_no_body_and_no_header_values() {
        let text = format!("{:?}", Message::new("secret-body").with_header("token", "secret-header"));
        assert!(text.contains("token") && !text.contains("secret"), "{text}");
    }

    #[test]
    fn metadata_is_found_by_its_type() {
        let message = Message::new("").with_metadata(7_u64);
        assert_eq!(message.metadata::<u64>(), Some(&7));
        assert_eq!(message.metadata::<u32>(), None);
    }
}
