//! Messages and their headers.

#[cfg_attr(not(any(feature = "amqp10", feature = "rabbitmq")), allow(unreachable_pub))]
pub(crate) mod amqp;
mod conversions;
mod crashes;
mod expiration;
mod forwarded;
mod headers;
mod id;
mod jitter;
mod key;
mod lasting_name;
mod latest;
pub(crate) mod overtaking;
pub(crate) mod priority;
mod random_id;
mod recent;
mod requests;
mod retention;
mod returns;
mod route;
mod tick;
pub(crate) mod trace;
mod waiting;

use std::any::Any;
use std::fmt;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use uuid::Uuid;

use self::crashes::CrashFacts;
use self::id::IdOrigin;
use self::jitter::JitterSeed;
use self::random_id::Id;
use crate::clock::backoff::RetryRule;

pub use headers::{HeaderValue, Headers};
pub use route::Route;
pub use trace::TraceParent;
#[cfg(feature = "opentelemetry")]
#[doc(hidden)]
pub use trace::{Propagation, RawContext};

#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
pub(crate) use expiration::limit_deadline;
pub(crate) use expiration::{cannot_expire, refuse_expiration, withheld_expiration};
pub(crate) use forwarded::Digest;
pub(crate) use id::Identity;
pub(crate) use priority::PriorityScale;
pub(crate) use random_id::RandomIds;
pub(crate) use recent::RecentMessages;
pub(crate) use requests::{DIRECT_REPLY_TO, is_reply_address, split_reply_address};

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
    /// True if the memory broker has put the message back.
    was_put_back: bool,
    /// True if the program has called [`with_priority`](Self::with_priority), and so does not only pass a priority on.
    has_own_priority: bool,
    id_origin: IdOrigin,
    /// See [`before_forward`](Self::before_forward).
    is_before_forward: bool,
}

/// The part of a message that its publisher sets.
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
    /// True if a command publishes a stored message again.
    is_copy: bool,
    /// True if an operator has changed that copy.
    is_edited: bool,
    /// See [`Message::grouped_by_key`].
    is_grouped_by_key: bool,
    is_transient: bool,
    last_error: Option<Box<str>>,
    jitter_seed: JitterSeed,
}

impl Message {
    /// The header that [`with_kind`](Self::with_kind) sets.
    pub(crate) const KIND: &str = "windlass-kind";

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
            was_put_back: false,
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
    /// way, and only copies on the same way keep their order.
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
            was_put_back: false,
            has_own_priority: false,
            id_origin: IdOrigin::Stored,
            is_before_forward: false,
        };
        if !sent.is_copy() && sent.last_error().is_none() {
            return sent;
        }
        sent.edit(|content| (content.is_copy, content.is_edited, content.last_error) = (false, false, None))
    }

    fn edit(mut self, change: impl FnOnce(&mut Content)) -> Self {
        change(Arc::make_mut(&mut self.content));
        self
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
