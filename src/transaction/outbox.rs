//! An outbox: your transaction stores a message, and a relay publishes it to any broker.
//!
//! So the message is sent if the transaction commits, and only then. The outbox is a queue of the `postgres` or
//! `sqlite` broker in your database. Create it with [`create_keyed_queue`](crate::Broker::create_keyed_queue).
//!
//! ```no_run
//! # #[cfg(feature = "postgres")]
//! # mod example {
//! use windlass::outbox::{self, Outbox};
//! use windlass::transaction::PublishExt;
//!
//! const OUTBOX: Outbox = Outbox::new("outbox");
//!
//! async fn order(database: &mut tokio_postgres::Client, item: &str) -> anyhow::Result<()> {
//!     let transaction = database.transaction().await?;
//!     transaction.execute("INSERT INTO orders VALUES ($1)", &[&item]).await?;
//!     transaction.publish(OUTBOX.row("parcels", item)?).await?;
//!     Ok(transaction.commit().await?)
//! }
//!
//! async fn relay() -> windlass::Result<()> {
//!     let database = windlass::open("postgres://localhost/shop").await?;
//!     let kafka = windlass::open("kafka://localhost").await?;
//!     database.create_keyed_queue(OUTBOX.name(), 1).await?;
//!     outbox::relay(database.source(OUTBOX.name()).await?, kafka).run(windlass::shutdown_signal()).await?;
//!     Ok(())
//! }
//! # }
//! # fn main() {}
//! ```
//!
//! The [`relay`] runs in your service, or as `windlass relay`, in any number of processes. After a crash, it can publish a
//! message again. The id is the same each time, so an [inbox](crate::inbox) recognizes the duplicate. All messages of one
//! outbox go to one broker. If the relay cannot send one, `windlass status` and an [alert](crate::guide::monitoring) say so.
//!
//! # Order
//!
//! Messages have no order, unless they have a key: that of [`Destination::ordered_by`], that of [`Message::with_key`], or the
//! `MessageGroupId` on SQS. Messages with the same key and destination are published one by one, in the order in which they
//! were stored, and a failing message holds up only its key. The transactions for one key must not overlap when they store
//! their messages. For example, each updates the same row first. A keyed queue as the destination needs `with_key`, because
//! the key of `ordered_by` stays in the outbox.
//!
//! In a [keyed queue](crate::guide::ordering#keyed-queues) with a limit of 1, that order holds with any number of relays, and through
//! their crashes. Only a duplicate can arrive after a later message. Only such an outbox passes on the mark of
//! [`Message::latest_only`], and only for a message that is ordered by its own key.
//!
//! In a plain queue, it holds only while a single relay runs without a crash, and nothing warns of a second one. The relay
//! also reads at most 2,000 messages past those that wait. To convert such an outbox, run
//! `windlass convert outbox --max-per-key 1`.
//!
//! # Stored format
//!
//! A stored message has its destination in headers, which the relay removes. So any program can write to the outbox:
//!
//! ```sql
//! SELECT windlass.publish_value('outbox', 'lamp', properties => '{"headers": {"windlass-to-queue": "parcels"}}');
//! ```
//!
//! | header | content |
//! |---|---|
//! | `windlass-to-queue`, `windlass-to-topic` or `windlass-to-exchange` | the name of the destination |
//! | `windlass-to-key` | the routing key for an exchange |
//! | `windlass-broadcast` | `true` if the exchange may have no queue for that key |
//! | `windlass-order-key` | the key of [`Destination::ordered_by`] |
//! | `windlass-group-by-key` | `true` if `windlass-key` is also the group on an SQS FIFO queue |
//! | `windlass-amqp` | a table with the properties that only RabbitMQ has |

#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
mod amqp;
mod relay;

use std::borrow::Cow;

pub use relay::{Relay, relay};

#[doc(no_inline)]
pub use crate::transaction::Row;

use super::row::{GROUPED, note_group};
use crate::broker::Broker;
use crate::codec::Codec;
use crate::codec::queue::{Queue, check_name};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Message};

const QUEUE: &str = Message::DESTINATIONS[0];
const TOPIC: &str = Message::DESTINATIONS[1];
const EXCHANGE: &str = Message::DESTINATIONS[2];
const ROUTING_KEY: &str = "windlass-to-key";
const ORDER_KEY: &str = Message::ORDER_KEY;

/// Stores that an exchange may have no queue for the key. An older relay ignores it, and dead-letters such a message.
const BROADCAST: &str = "windlass-broadcast";

/// Prepares messages for the queue from which a [`relay`] publishes them. The [module](self) has an example.
#[derive(Debug, Clone)]
pub struct Outbox {
    name: Cow<'static, str>,
}

impl Outbox {
    /// The statement that stores a [`Row`] on PostgreSQL, for a client without [`publish`](crate::transaction). It takes the
    /// queue, the body, the id and the properties of the row, and fails if that queue does not exist.
    pub const POSTGRES: &str = "SELECT windlass.publish($1, $2, $3, $4)";

    /// Like [`POSTGRES`](Self::POSTGRES), for SQLite.
    pub const SQLITE: &str =
        "INSERT INTO windlass_publish (queue, body, id, properties) VALUES (?1, ?2, ?3, ?4)";

    /// Creates an outbox whose messages wait in the queue with this name.
    pub const fn new(name: &'static str) -> Self {
        Self { name: Cow::Borrowed(name) }
    }

    /// Returns the same outbox with another name, such as one from a setting.
    #[must_use]
    pub fn named(self, name: impl Into<Cow<'static, str>>) -> Self {
        Self { name: name.into() }
    }

    /// Returns the name of the queue.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the values that store a message for a destination. A string names a queue.
    ///
    /// In a handler, pass the message through [`Context::carry`](crate::Context::carry), which adds the correlation id of
    /// its cause. Its priority is for the destination, and does not change its place in the outbox.
    ///
    /// # Errors
    ///
    /// `Invalid` if the name of the destination is empty, and the errors of [`Row::new`].
    pub fn row(&self, destination: impl Into<Destination>, message: impl Into<Message>) -> Result<Row> {
        self.create_row(destination.into(), message.into())
    }

    /// Like [`row`](Self::row), with a payload for a typed queue.
    ///
    /// # Errors
    ///
    /// `Invalid` if the payload cannot be encoded, and the errors of [`row`](Self::row).
    pub fn row_for<T: 'static, C: Codec<T>>(&self, queue: &Queue<T, C>, payload: &T) -> Result<Row> {
        self.row(queue.name(), queue.message(payload)?)
    }

    fn create_row(&self, destination: Destination, message: Message) -> Result<Row> {
        #[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
        let message = amqp::store(message);
        Row::new(&self.name, destination.write_to(message)?)
    }
}

/// The place to which a relay publishes a message. A text converts into the queue with that name.
///
/// ```
/// use windlass::outbox::{Destination, Outbox};
///
/// let paid = Destination::exchange("events", "order.paid").ordered_by("order-7");
/// let row = Outbox::new("outbox").row(paid, "{}")?;
/// # Ok::<(), windlass::Error>(())
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Destination {
    name: String,
    kind: Kind,
    order_key: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Kind {
    Queue,
    Topic,
    Exchange {
        routing_key: String,
    },
    /// An exchange that may have no queue for the key.
    Listeners {
        routing_key: String,
    },
}

impl Destination {
    /// Creates the destination of [`Broker::publish`]. On Kafka, this is a topic.
    pub fn queue(name: impl Into<String>) -> Self {
        Self { name: name.into(), kind: Kind::Queue, order_key: None }
    }

    /// Creates the destination of [`Broker::broadcast`].
    pub fn topic(name: impl Into<String>) -> Self {
        Self { kind: Kind::Topic, ..Self::queue(name) }
    }

    /// Creates the destination of [`Broker::publish_to`]. The relay dead-letters a message that reaches no queue.
    pub fn exchange(name: impl Into<String>, key: impl Into<String>) -> Self {
        Self { kind: Kind::Exchange { routing_key: key.into() }, ..Self::queue(name) }
    }

    /// Creates the destination of [`Broker::broadcast_to`], for an event that may have no listener.
    pub fn broadcast_to(exchange: impl Into<String>, key: impl Into<String>) -> Self {
        Self { kind: Kind::Listeners { routing_key: key.into() }, ..Self::queue(exchange) }
    }

    /// Keeps the [order](self#order) among the messages with this key, such as the number of an order.
    ///
    /// The destination does not get this key. If it is a keyed queue, use [`Message::with_key`] instead.
    pub fn ordered_by(self, key: impl ToString) -> Self {
        Self { order_key: Some(key.to_string()), ..self }
    }

    /// Replaces the destination in the headers of a message.
    fn write_to(self, message: Message) -> Result<Message> {
        check_name("outbox", &self.name)?;
        let message = remove_from(message);
        let message = match self.kind {
            Kind::Queue => message.with_header(QUEUE, self.name),
            Kind::Topic => message.with_header(TOPIC, self.name),
            Kind::Exchange { routing_key } => {
                message.with_header(EXCHANGE, self.name).with_header(ROUTING_KEY, routing_key)
            }
            Kind::Listeners { routing_key } => message
                .with_header(EXCHANGE, self.name)
                .with_header(ROUTING_KEY, routing_key)
                .with_header(BROADCAST, true),
        };
        Ok(self
            .order_key
            .into_iter()
            .fold(note_group(message), |message, key| message.with_header(ORDER_KEY, key)))
    }

    /// Returns the destination in the headers of a stored message.
    fn of(message: &Message) -> Result<Self> {
        let text = |name| message.headers().get(name).and_then(HeaderValue::as_str);
        let key = text(ROUTING_KEY).unwrap_or_default();
        match (text(QUEUE), text(TOPIC), text(EXCHANGE)) {
            (Some(name), None, None) => Ok(Self::queue(name)),
            (None, Some(name), None) => Ok(Self::topic(name)),
            (None, None, Some(name)) if is_set(message, BROADCAST) => Ok(Self::broadcast_to(name, key)),
            (None, None, Some(name)) => Ok(Self::exchange(name, key)),
            _ => Err(Error::new(ErrorKind::Invalid, "relay").with_message(format!(
                "the outbox message must have exactly one destination header; create it with `Outbox::row`, \
                 or set only the header `{QUEUE}`"
            ))),
        }
    }

    /// Publishes a stored message, without the headers of its destination.
    async fn publish(&self, broker: &Broker, message: Message) -> Result<()> {
        let is_grouped = is_set(&message, GROUPED);
        let message = remove_from(if is_grouped { message.grouped_by_key() } else { message });
        match &self.kind {
            Kind::Queue => broker.publish(&self.name, message).await,
            Kind::Topic => broker.broadcast(&self.name, message).await,
            Kind::Exchange { routing_key } => broker.publish_to(&self.name, routing_key, message).await,
            Kind::Listeners { routing_key } => broker.broadcast_to(&self.name, routing_key, message).await,
        }
    }

    /// Returns true if this destination will never accept the message that has failed with `error`.
    ///
    /// A missing queue or permission is not final, because a deploy can still add it.
    fn refuses_permanently(&self, error: &Error) -> bool {
        match error.kind() {
            ErrorKind::Unsupported => true,
            // The exchange has no queue for the routing key. A retry would hold up the messages for other keys.
            ErrorKind::Unroutable => matches!(self.kind, Kind::Exchange { .. }),
            _ => error.is_about_message(),
        }
    }
}

fn is_set(message: &Message, header: &str) -> bool {
    message.headers().get(header) == Some(&HeaderValue::Bool(true))
}

fn remove_from(message: Message) -> Message {
    let mut headers = message.headers().clone();
    for name in [QUEUE, TOPIC, EXCHANGE, ROUTING_KEY, BROADCAST, ORDER_KEY, GROUPED] {
        headers.remove(name);
    }
    message.with_headers(headers)
}

impl From<&str> for Destination {
    fn from(queue: &str) -> Self {
        Self::queue(queue)
    }
}

impl From<&String> for Destination {
    fn from(queue: &String) -> Self {
        Self::queue(queue)
    }
}

impl From<String> for Destination {
    fn from(queue: String) -> Self {
        Self::queue(queue)
    }
}
