//! Typed queues and topics.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::ops::Deref;

use crate::codec::size::{MAX_BYTES, TooLarge, check_size};
use crate::codec::{Codec, Json};
use crate::error::text::shorten;
use crate::error::{BoxError, Error, ErrorKind, Fix, Result};
use crate::message::Message;

// The rules for queue names, and their errors, are also in this file, because brokers, drivers and tools share them.

/// The suffix of an empty RabbitMQ queue that exists while a consumer retries all its messages.
#[cfg(any(feature = "admin", feature = "json", feature = "rabbitmq"))]
pub(crate) const FAILING_MARKER: &str = ".wait.failing";

/// The suffix of an empty RabbitMQ queue that exists while a consumer holds redelivered messages. Users who may retry
/// messages have the permissions for this name.
#[cfg(any(feature = "admin", feature = "json", feature = "rabbitmq"))]
pub(crate) const CRASH_MARKER: &str = ".wait.redelivered";

/// The suffix of an empty RabbitMQ queue that exists while a process creates or deletes a queue.
#[cfg(any(feature = "admin", feature = "amqp10", feature = "json", feature = "rabbitmq"))]
pub(crate) const LOCK_MARKER: &str = ".wait.lock";

/// The suffix of a RabbitMQ queue that exists while retries wait in a consumer. Its message has their attempts.
#[cfg(any(feature = "admin", feature = "amqp10", feature = "json", feature = "rabbitmq"))]
pub(crate) const RETRY_MARKER: &str = ".wait.attempts";

/// The longest queue name in bytes. It leaves room for the suffixes of dead-letter and wait queues on brokers that
/// take at most 255.
const LONGEST_NAME: usize = 237;

const DEAD_LETTER_SUFFIX: &str = ".dlq";

#[cfg(any(feature = "admin", feature = "json"))]
pub(crate) fn is_marker(queue: &str) -> bool {
    [FAILING_MARKER, CRASH_MARKER, LOCK_MARKER, RETRY_MARKER].iter().any(|suffix| queue.ends_with(suffix))
}

/// A queue whose payloads have the type `T`. Publishers and consumers share it as a constant. A reference to it also
/// serves as its name.
///
/// ```
/// # #[cfg(feature = "json")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> windlass::Result<()> {
/// use windlass::{Context, HandlerError, Queue, QueueConsumer};
///
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Order {
///     item: String,
/// }
///
/// const ORDERS: Queue<Order> = Queue::new("orders");
///
/// async fn ship(order: Order, _: Context) -> Result<(), HandlerError> {
///     println!("{}", order.item);
///     Ok(())
/// }
///
/// let broker = windlass::open("memory:").await?;
/// broker.create_queue(&ORDERS).await?;
/// broker.send(&ORDERS, &Order { item: "lamp".into() }).await?;
///
/// let consumer = QueueConsumer::open(&broker, &ORDERS, ship).await?.start()?;
/// # consumer.stop().await;
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "json"))]
/// # fn main() {}
/// ```
pub struct Queue<T, C = Json> {
    name: Cow<'static, str>,
    codec: C,
    kind: Option<&'static str>,
    max_body_bytes: usize,
    payload: PhantomData<fn(T) -> T>,
}

impl<T> Queue<T> {
    /// Describes a queue of JSON payloads. Create it with [`Broker::create_queue`](crate::Broker::create_queue).
    pub const fn new(name: &'static str) -> Self {
        Self::with_codec(name, Json)
    }
}

impl<T, C> Queue<T, C> {
    /// Describes a queue with another codec.
    pub const fn with_codec(name: &'static str, codec: C) -> Self {
        Self { name: Cow::Borrowed(name), codec, kind: None, max_body_bytes: MAX_BYTES, payload: PhantomData }
    }

    /// Publishes each payload [with this kind](Message::with_kind). A queue with several kinds has a constant for each,
    /// and a `Router` with `route_for`.
    ///
    /// A consumer or a stream for this constant takes the messages with this kind, or with none. Another kind is
    /// [unknown](crate::HandlerError::UnknownKind): it waits ten minutes for another process, and is then dead-lettered.
    #[must_use]
    pub const fn with_kind(mut self, kind: &'static str) -> Self {
        self.kind = Some(kind);
        self
    }

    /// Sets the largest body, as the codec writes it. Default: [64 MiB](crate::codec#size). Larger messages are not sent, and
    /// are dead-lettered when they arrive.
    #[must_use]
    pub const fn max_body_bytes(mut self, bytes: usize) -> Self {
        self.max_body_bytes = bytes;
        self
    }

    /// Returns the same queue with another name.
    #[must_use]
    pub fn named(self, name: impl Into<Cow<'static, str>>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Returns the queue `<name>_<number>`: one of several queues with the same payload.
    #[must_use]
    pub fn numbered(&self, number: u32) -> Self
    where
        C: Clone,
    {
        self.clone().named(format!("{}_{number}", self.name))
    }

    /// Returns the name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Creates a message with this payload, to set its id or to add headers.
    ///
    /// ```
    /// # #[cfg(feature = "json")]
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> anyhow::Result<()> {
    /// use std::time::Duration;
    ///
    /// const ORDERS: windlass::Queue<u32> = windlass::Queue::new("orders");
    /// # let broker = windlass::open("memory:").await?;
    /// # broker.create_queue(&ORDERS).await?;
    ///
    /// let message = ORDERS.message(&7)?.with_header("tenant", "acme");
    /// broker.publish_after(&ORDERS, message, Duration::from_mins(1)).await?;
    /// # Ok(())
    /// # }
    /// # #[cfg(not(feature = "json"))]
    /// # fn main() {}
    /// ```
    ///
    /// # Errors
    ///
    /// `Invalid` if the payload cannot be encoded, or is too large.
    #[doc(alias = "encode")]
    pub fn message(&self, payload: &T) -> Result<Message>
    where
        Self: Codec<T>,
    {
        self.encode(payload).map_err(|error| not_encoded(self.name(), error))
    }
}

fn not_encoded(queue: &str, cause: BoxError) -> Error {
    let error =
        Error::new(ErrorKind::Invalid, "encode").with_message(cause.to_string()).with_context("queue", queue);
    // The error of a codec can have a type or causes that the program needs.
    if cause.is::<TooLarge>() { error } else { error.with_source(cause) }
}

impl<T: 'static, C: Codec<T>> Codec<T> for Queue<T, C> {
    fn encode(&self, payload: &T) -> Result<Message, BoxError> {
        let message = self.codec.encode(payload)?;
        check_size(&message, self.max_body_bytes)?;
        Ok(self.kind.into_iter().fold(message, Message::with_kind))
    }

    fn decode(&self, message: &Message) -> Result<T, BoxError> {
        check_size(message, self.max_body_bytes)?;
        self.codec.decode(message)
    }

    async fn decode_async(&self, message: &Message) -> Result<T, BoxError> {
        check_size(message, self.max_body_bytes)?;
        self.codec.decode_async(message).await
    }

    fn queue_kind(&self) -> Option<&'static str> {
        self.kind
    }
}

/// Returns the name, for [`Broker::create_queues`](crate::Broker::create_queues).
impl<T, C> AsRef<str> for Queue<T, C> {
    fn as_ref(&self) -> &str {
        self.name()
    }
}

/// Returns the name, for a [`Topology`](crate::topology::Topology).
impl<T, C> From<&Queue<T, C>> for String {
    fn from(queue: &Queue<T, C>) -> Self {
        queue.name().to_owned()
    }
}

/// Returns the name, so that `&ORDERS` works wherever a name is expected.
impl<T, C> Deref for Queue<T, C> {
    type Target = str;

    fn deref(&self) -> &str {
        self.name()
    }
}

impl<T, C: Clone> Clone for Queue<T, C> {
    fn clone(&self) -> Self {
        Self { name: self.name.clone(), codec: self.codec.clone(), ..*self }
    }
}

impl<T, C> fmt::Debug for Queue<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Queue")
            .field("name", &self.name)
            .field("payload", &std::any::type_name::<T>())
            .finish_non_exhaustive()
    }
}

/// A topic whose payloads have the type `T`. Each message goes to all sources that are subscribed at that moment. A
/// body has at most 64 MiB.
///
/// To keep the messages on RabbitMQ, bind a queue to the exchange that has the name of the topic, and consume the
/// queue.
///
/// ```
/// # #[cfg(feature = "json")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> windlass::Result<()> {
/// use windlass::Topic;
/// use windlass::codec::Codec;
///
/// const PRICES: Topic<u64> = Topic::new("prices");
///
/// let broker = windlass::open("memory:").await?;
/// let subscriber = broker.subscribe(&PRICES).await?;
/// broker.send_to_all(&PRICES, &250).await?;
/// assert_eq!(PRICES.decode(&subscriber.receive().await?.message).unwrap(), 250);
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "json"))]
/// # fn main() {}
/// ```
pub struct Topic<T, C = Json>(Queue<T, C>);

impl<T> Topic<T> {
    /// Describes a topic of JSON payloads.
    pub const fn new(name: &'static str) -> Self {
        Self::with_codec(name, Json)
    }
}

impl<T, C> Topic<T, C> {
    /// Describes a topic with another codec.
    pub const fn with_codec(name: &'static str, codec: C) -> Self {
        Self(Queue::with_codec(name, codec))
    }

    /// Returns the name.
    pub fn name(&self) -> &str {
        self.0.name()
    }

    /// Creates a message with this payload, to add headers.
    ///
    /// # Errors
    ///
    /// Like [`Queue::message`].
    #[doc(alias = "encode")]
    pub fn message(&self, payload: &T) -> Result<Message>
    where
        Queue<T, C>: Codec<T>,
    {
        self.0.message(payload)
    }
}

impl<T: 'static, C: Codec<T>> Codec<T> for Topic<T, C> {
    fn encode(&self, payload: &T) -> Result<Message, BoxError> {
        self.0.encode(payload)
    }

    fn decode(&self, message: &Message) -> Result<T, BoxError> {
        self.0.decode(message)
    }

    async fn decode_async(&self, message: &Message) -> Result<T, BoxError> {
        self.0.decode_async(message).await
    }
}

/// Returns the name, for the exchange in a [`Topology`](crate::topology::Topology).
impl<T, C> From<&Topic<T, C>> for String {
    fn from(topic: &Topic<T, C>) -> Self {
        topic.name().to_owned()
    }
}

/// Returns the name.
impl<T, C> Deref for Topic<T, C> {
    type Target = str;

    fn deref(&self) -> &str {
        self.name()
    }
}

impl<T, C> fmt::Debug for Topic<T, C> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Topic").field(&self.name()).finish()
    }
}

/// Returns an error if a broker would refuse the name.
pub(crate) fn check_name(operation: &'static str, name: &str) -> Result<()> {
    let text = match name.len() {
        1..=LONGEST_NAME if !name.chars().any(char::is_control) => return Ok(()),
        1..=LONGEST_NAME => "the name contains control characters; remove them".to_owned(),
        bytes => format!("the name has {bytes} bytes; use 1 to {LONGEST_NAME} bytes"),
    };
    Err(Error::new(ErrorKind::Invalid, operation)
        .with_message(text)
        .with_context("name", shorten(name, 60).escape_debug().to_string()))
}

/// Returns an error for a name that is too long for any broker, so that no later error repeats all of it.
///
/// The queue of another program can have a longer name than [`check_name`] allows, or be named by a URL.
pub(crate) fn check_existing_name(operation: &'static str, name: &str) -> Result<()> {
    if name.len() > 4 * LONGEST_NAME { check_name(operation, name) } else { Ok(()) }
}

/// Returns the error for a queue that does not exist.
pub(crate) fn missing(operation: &'static str, queue: &str) -> Error {
    Error::new(ErrorKind::NotFound, operation)
        .with_fix(format!("queue \"{queue}\" does not exist"), Fix::CreateQueue)
}

/// Returns the error for an exchange that does not exist.
pub(crate) fn missing_exchange(operation: &'static str, exchange: &str) -> Error {
    let text = format!("exchange \"{exchange}\" does not exist; create it with `bind` or `declare`");
    Error::new(ErrorKind::NotFound, operation).with_message(text)
}

/// Returns the error for a name that is in use.
pub(crate) fn taken(operation: &'static str, queue: &str) -> Error {
    let text = match operation {
        "claim" => "a queue with this name exists; use another name, or wait until its owner has closed it",
        _ => {
            "another source has claimed this exclusive queue; use another name, or wait until that source \
             has closed"
        }
    };
    Error::new(ErrorKind::AlreadyClaimed, operation).with_message(text).with_context("queue", queue)
}

/// Returns the default name of the queue for the dead letters of `queue`. For a dead-letter queue, this is the same name.
pub(crate) fn dead_letter_queue(queue: &str) -> String {
    format!("{}{DEAD_LETTER_SUFFIX}", origin_of(queue).unwrap_or(queue))
}

/// Returns `orders` for `orders.dlq`, and `None` for the name of any other kind of queue.
pub(crate) fn origin_of(queue: &str) -> Option<&str> {
    queue.strip_suffix(DEAD_LETTER_SUFFIX)
}

pub(crate) fn is_dead_letter_queue(queue: &str) -> bool {
    origin_of(queue).is_some()
}
