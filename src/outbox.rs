//! An outbox: your transaction stores a message, and a relay publishes it to any broker.
//!
//! So the message is sent if the transaction commits, and only then. The outbox is a queue of the `postgres` or
//! `sqlite` broker in your database. Create it with [`create_keyed_queue`](crate::Broker::create_keyed_queue).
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
mod destination;
mod relay;

use std::borrow::Cow;

pub use destination::Destination;
pub use relay::{Relay, relay};

use crate::codec::Codec;
use crate::engine::json;
use crate::error::Result;
use crate::message::{Message, refuse_expiration};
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

    /// Returns the values that store a message for a destination. A string names a queue.
    ///
    /// The message keeps its id, and so does a clone of it. An inbox takes two messages with one id for duplicates, so create a
    /// new message for each body. In a handler, pass it through [`Context::carry`](crate::Context::carry), which adds the
    /// correlation id of its cause.
    ///
    /// # Errors
    ///
    /// `Invalid` if the name of the destination is empty, or if a header is not a finite number. `Unsupported` for the
    /// `JobOptions` of BullMQ, and for an [expiration](Message::with_expiration).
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
        refuse_expiration("outbox", &message, "an outbox cannot store an expiration")?;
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
