//! Describes a RabbitMQ queue. `standard.rs` adds the defaults of a quorum queue.

use std::fmt;
use std::time::Duration;

use uuid::Uuid;

use crate::message::{HeaderValue, Headers};

pub(crate) const DEAD_LETTER_EXCHANGE: &str = "x-dead-letter-exchange";
pub(crate) const DEAD_LETTER_KEY: &str = "x-dead-letter-routing-key";
pub(super) const QUEUE_TYPE: &str = "x-queue-type";

/// The settings of a queue. It is durable by default, unless it is exclusive.
///
/// ```
/// use std::time::Duration;
///
/// use windlass::topology::QueueSpec;
///
/// let orders = QueueSpec::classic("orders")
///     .max_priority(5)
///     .message_ttl(Duration::from_hours(1))
///     .dead_letter_exchange("expired");
/// ```
#[doc(alias("Queue", "QueueDeclareOptions"))]
#[derive(Debug, Clone, PartialEq)]
#[cfg_attr(feature = "serde", derive(serde::Deserialize), serde(try_from = "super::file::QueueEntry"))]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema), schemars(with = "super::file::QueueEntry"))]
#[must_use]
pub struct QueueSpec {
    pub(crate) name: String,
    /// The name without a random suffix. The dead-letter queue is named after it, so that restarts leave only one.
    pub(crate) stem: String,
    pub(crate) durable: bool,
    pub(crate) exclusive: bool,
    pub(crate) auto_delete: bool,
    pub(crate) arguments: Headers,
    /// The names of the `arguments` that are [defaults](Self::variants). `None` if the queue takes no defaults.
    pub(super) defaults: Option<Vec<&'static str>>,
}

impl QueueSpec {
    /// Describes a queue without arguments. It gets the default type of its virtual host, which is usually classic.
    ///
    /// windlass adds no argument to it, so start here to repeat the declaration of another program.
    pub fn new(name: impl Into<String>) -> Self {
        let name = name.into();
        Self {
            stem: name.clone(),
            name,
            durable: true,
            exclusive: false,
            auto_delete: false,
            arguments: Headers::new(),
            defaults: None,
        }
    }

    /// Describes a queue whose `x-queue-type` is `classic`.
    pub fn classic(name: impl Into<String>) -> Self {
        Self::new(name).argument(QUEUE_TYPE, "classic")
    }

    /// Describes a quorum queue with the settings of [`create_queue`](crate::Broker::create_queue).
    ///
    /// A crash loop cannot use up its delivery limit, and what the broker removes goes to `<name>.dlq`, which is declared
    /// with it. Your own settings replace these [defaults](crate::guide::reference::topologies#quorum-queues), and an
    /// existing queue may lack them.
    ///
    /// If another program declares the queue, too, both must pass the same arguments. For a quorum queue without the
    /// defaults, write `QueueSpec::new(name).argument("x-queue-type", "quorum")`.
    pub fn quorum(name: impl Into<String>) -> Self {
        Self { defaults: Some(Vec::new()), ..Self::new(name) }.argument(QUEUE_TYPE, "quorum")
    }

    /// Describes an exclusive queue, which one [source](crate::Broker::source) of the declaring broker can consume.
    ///
    /// The queue is deleted with its messages when that source closes, or when the connection is lost. After a
    /// reconnect, the source declares and binds it again.
    pub fn exclusive(name: impl Into<String>) -> Self {
        Self { durable: false, exclusive: true, ..Self::new(name) }
    }

    /// Describes an [exclusive](Self::exclusive) queue with a unique [name](Self::name), such as `replies.3f9c0a71b2d4`.
    ///
    /// Use it in place of a server-named queue. Its name stays the same after a reconnect, and its dead letters go to
    /// `<prefix>.dlq`.
    #[doc(alias("server_named", "anonymous"))]
    pub fn temporary(prefix: impl Into<String>) -> Self {
        let mut queue = Self::exclusive(prefix);
        queue.name = format!("{}.{}", queue.stem, &Uuid::new_v4().simple().to_string()[..12]);
        queue
    }

    /// Sets whether the queue survives a broker restart. Default: true, unlike in lapin and pika.
    pub fn durable(mut self, durable: bool) -> Self {
        self.durable = durable;
        self
    }

    /// Sets whether the broker deletes the queue, with its messages, when its last consumer leaves. Default: false.
    pub fn auto_delete(mut self, auto_delete: bool) -> Self {
        self.auto_delete = auto_delete;
        self
    }

    /// Sets the exchange that gets the dead letters of this queue, and the messages that expire or exceed a limit.
    ///
    /// Bind a queue to it. The broker drops what it cannot route, or for a [`quorum`](Self::quorum) queue, holds it where you
    /// cannot list it. With `""`, the [routing key](Self::dead_letter_routing_key) names that queue.
    #[doc(alias("x-dead-letter-exchange", "dlx", "dead_letter", "dead_letter_to"))]
    pub fn dead_letter_exchange(self, exchange: impl Into<String>) -> Self {
        self.argument(DEAD_LETTER_EXCHANGE, exchange.into())
    }

    /// Sets the routing key for the [dead-letter exchange](Self::dead_letter_exchange). Default: that of each message.
    #[doc(alias("x-dead-letter-routing-key", "dead_letter_key"))]
    pub fn dead_letter_routing_key(self, key: impl Into<String>) -> Self {
        self.argument(DEAD_LETTER_KEY, key.into())
    }

    /// Makes a classic queue deliver by priority, from 0 to this one. Quorum queues have fixed priorities instead.
    #[doc(alias("x-max-priority", "priority"))]
    pub fn max_priority(self, priority: u8) -> Self {
        self.integer("x-max-priority", priority)
    }

    /// Sets how long a message can wait, rounded up to milliseconds. The broker then drops it, unless the queue has a
    /// [dead-letter exchange](Self::dead_letter_exchange).
    #[doc(alias("x-message-ttl", "ttl"))]
    pub fn message_ttl(self, ttl: Duration) -> Self {
        self.milliseconds("x-message-ttl", ttl)
    }

    /// Sets how many messages can wait. Beyond that, the broker drops the oldest, unless the queue has a
    /// [dead-letter exchange](Self::dead_letter_exchange).
    ///
    /// To refuse new messages instead, add `.argument("x-overflow", "reject-publish")`.
    #[doc(alias("x-max-length", "max_len", "max_messages"))]
    pub fn max_length(self, messages: usize) -> Self {
        self.integer("x-max-length", messages)
    }

    /// Like [`max_length`](Self::max_length), but limits the total size of the bodies.
    #[doc(alias("x-max-length-bytes", "max_bytes"))]
    pub fn max_length_bytes(self, bytes: u64) -> Self {
        self.integer("x-max-length-bytes", bytes)
    }

    /// Makes the broker delete the queue, with its messages, when it has had no consumer for this long. Publishing
    /// does not keep it alive.
    #[doc(alias("x-expires", "queue_ttl"))]
    pub fn expires(self, unused: Duration) -> Self {
        self.milliseconds("x-expires", unused)
    }

    /// Sets how often a quorum queue delivers a message again after a crash or a lost connection. The broker then
    /// dead-letters it, or drops it if the queue has no dead-letter exchange. Default for [`quorum`](Self::quorum): 1,000,000.
    ///
    /// The retries of a handler do not count. Limit those with a [`RetryPolicy`](crate::consumer::RetryPolicy).
    #[doc(alias("x-delivery-limit", "max_deliveries"))]
    pub fn delivery_limit(self, redeliveries: u32) -> Self {
        self.integer("x-delivery-limit", redeliveries)
    }

    /// Sets any other argument, such as `x-overflow` or `x-single-active-consumer`.
    pub fn argument(mut self, name: impl Into<String>, value: impl Into<HeaderValue>) -> Self {
        self.arguments.insert(name, value);
        self
    }

    fn milliseconds(self, name: &str, duration: Duration) -> Self {
        self.integer(name, duration.as_nanos().div_ceil(1_000_000))
    }

    fn integer(self, name: &str, number: impl TryInto<i64>) -> Self {
        self.argument(name, number.try_into().unwrap_or(i64::MAX))
    }

    /// Returns the name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns true if the queue is [exclusive](Self::exclusive).
    pub fn is_exclusive(&self) -> bool {
        self.exclusive
    }

    /// Returns the type, unless the broker chooses it.
    pub(crate) fn kind(&self) -> Option<&str> {
        self.arguments.get(QUEUE_TYPE)?.as_str()
    }
}

impl fmt::Display for QueueSpec {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "queue {:?}", self.name)
    }
}
