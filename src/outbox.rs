//! An outbox: your transaction stores a message, and a relay publishes it to any broker.
//!
//! So the message is sent if the transaction commits, and only then. The outbox is an ordinary queue of the `postgres` or
//! `sqlite` broker in your database. Create it with [`create_queue`](crate::Broker::create_queue).
//!
//! ```no_run
//! # #[cfg(feature = "postgres")]
//! # mod example {
//! use windlass::outbox::{self, Outbox};
//!
//! const OUTBOX: Outbox = Outbox::new("outbox");
//!
//! async fn order(database: &mut tokio_postgres::Client, item: &str) -> anyhow::Result<()> {
//!     let row = OUTBOX.row("parcels", item)?;
//!     let transaction = database.transaction().await?;
//!     transaction.execute("INSERT INTO orders VALUES ($1)", &[&item]).await?;
//!     transaction.execute(Outbox::POSTGRES, &[&row.queue(), &row.body(), &row.id(), &row.properties()]).await?;
//!     Ok(transaction.commit().await?)
//! }
//!
//! async fn relay() -> windlass::Result<()> {
//!     let database = windlass::open("postgres://localhost/shop").await?;
//!     let kafka = windlass::open("kafka://localhost").await?;
//!     database.create_queue(OUTBOX.name()).await?;
//!     outbox::relay(database.source(OUTBOX.name()).await?, kafka).run(windlass::shutdown_signal()).await?;
//!     Ok(())
//! }
//! # }
//! # fn main() {}
//! ```
//!
//! The [`relay`] runs in your service, or as `windlass relay`, in any number of processes. After a crash, it can publish a
//! message again. The id is the same each time, so an [inbox](crate::inbox) recognizes the duplicate. All messages of one
//! outbox go to one broker.
//!
//! # Order
//!
//! Messages have no order, unless they have a key: that of [`Destination::ordered_by`], the key of a record on Kafka, or the
//! `MessageGroupId` on SQS. Messages with the same key and destination are published one by one, in the order in which they
//! were stored, also if the destination fails or the relay is restarted. A duplicate can arrive after a later message.
//!
//! The order holds under three conditions:
//!
//! - Only one relay runs, because several do not wait for each other.
//! - The relay neither crashes nor loses its connection to the database. Otherwise, the messages that it has held return when
//!   their lease ends, so later ones can overtake them. The relay then logs a warning. If that must do no harm, give the
//!   messages of each key a version, and let the receiver ignore older ones.
//! - The transactions for one key do not overlap when they store their messages. For example, each updates the same row first.
//!
//! A failing message holds up only its key. But the relay reads at most 2,000 messages
//! ([`max_prefetch`](crate::QueueConsumer::max_prefetch)) past those that wait, so give an unreliable destination its own outbox.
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
//! | `windlass-order-key` | the key of [`Destination::ordered_by`] |
//! | `windlass-amqp` | a table with the properties that only RabbitMQ has |

#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
mod amqp;
mod destination;
mod relay;

use std::borrow::Cow;

pub use destination::Destination;
pub use relay::{Relay, relay};

use crate::codec::Codec;
use crate::engine::json;
use crate::error::Result;
use crate::message::Message;
use crate::queue::Queue;

/// Prepares messages for the queue from which a [`relay`] publishes them. The [module](self) has an example.
#[derive(Debug, Clone)]
pub struct Outbox {
    name: Cow<'static, str>,
}

impl Outbox {
    /// The statement that stores a [`Row`] on PostgreSQL. It fails if the queue of the outbox does not exist.
    pub const POSTGRES: &str = "SELECT windlass.publish($1, $2, $3, $4)";

    /// The statement that stores a [`Row`] on SQLite. It fails if the queue of the outbox does not exist.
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

    /// Returns the values that store a message for a destination. A text is the name of a queue.
    ///
    /// The message keeps its id, and so does a clone of it. An inbox takes two messages with one id for duplicates, so create a
    /// new message for each body. In a handler, pass it through [`Context::carry`](crate::Context::carry), which adds the
    /// correlation id of its cause.
    ///
    /// # Errors
    ///
    /// `Invalid` if the name of the destination is empty, or if a header is not a finite number. `Unsupported` for the
    /// `JobOptions` of BullMQ.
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
        #[cfg(feature = "bullmq")]
        if message.metadata::<crate::bullmq::JobOptions>().is_some() {
            let text =
                "an outbox cannot store `JobOptions`; remove them, and set a `retry_policy` on the consumer";
            return Err(
                crate::error::Error::new(crate::error::ErrorKind::Unsupported, "outbox").with_message(text)
            );
        }
        #[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
        let message = amqp::store(message);
        let message = destination.write_to(message.as_sent().traced())?;
        // The destination is a header, so there are always properties.
        let properties = json::write(&message)?.unwrap_or_default();
        Ok(Row { queue: self.name.clone(), message, properties })
    }
}

/// The four arguments of [`Outbox::POSTGRES`] and [`Outbox::SQLITE`]: the queue, the body, the id and the properties.
#[derive(Clone)]
#[must_use = "only a stored row is published"]
pub struct Row {
    queue: Cow<'static, str>,
    message: Message,
    properties: String,
}

impl Row {
    /// Returns the name of the outbox.
    pub fn queue(&self) -> &str {
        &self.queue
    }

    /// Returns the body.
    pub fn body(&self) -> &[u8] {
        self.message.body()
    }

    /// Returns the id, with which the relay publishes the message.
    pub fn id(&self) -> &str {
        self.message.id()
    }

    /// Returns the destination, the headers and the other properties, as JSON.
    pub fn properties(&self) -> &str {
        &self.properties
    }

    /// Returns the message that the statement stores. A fake database can publish it to an outbox in memory.
    pub fn message(&self) -> &Message {
        &self.message
    }
}

/// Leaves out the properties, because they have the values of the headers.
impl std::fmt::Debug for Row {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Row")
            .field("queue", &self.queue)
            .field("message", &self.message)
            .finish_non_exhaustive()
    }
}
