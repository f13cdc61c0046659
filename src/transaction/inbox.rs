//! An inbox: a table in your database that recognizes duplicates, so that each message takes effect once.
//!
//! The handler inserts the key of its message in the transaction that writes its results. If the statement inserts no row,
//! an earlier delivery has committed, and the handler returns. The messages can come from any broker, and the database is
//! PostgreSQL or SQLite, with any client. This module has only SQL text, so it needs no feature.
//!
//! ```no_run
//! # #[cfg(feature = "postgres")]
//! # mod example {
//! use windlass::Context;
//! use windlass::inbox::Inbox;
//!
//! const INBOX: Inbox = Inbox::new("billing");
//!
//! async fn charge(database: &mut tokio_postgres::Client, cents: i64, context: Context) -> anyhow::Result<()> {
//!     let key = INBOX.key(&context)?;
//!     let transaction = database.transaction().await?;
//!     if transaction.execute(Inbox::POSTGRES, &[&key]).await? == 0 {
//!         return Ok(()); // a duplicate
//!     }
//!     transaction.execute("UPDATE account SET balance = balance - $1", &[&cents]).await?;
//!     Ok(transaction.commit().await?)
//! }
//! # }
//! # fn main() {}
//! ```
//!
//! Run the statement first. A duplicate that arrives meanwhile then waits for your transaction, and runs only if that one
//! rolls back. With `REPEATABLE READ` or `SERIALIZABLE`, the duplicate fails instead, and its retry is skipped.
//!
//! A handler with an inbox must send its messages through the `outbox`. If it published them after the commit, a crash in
//! between would lose them, because the next delivery is skipped. So a handler that returns a
//! [`Forward`](crate::handler::Forward) gets an error in place of a key.
//!
//! # Ids
//!
//! A key consists of the queue, the name of the inbox, and the id of the message. So publishers must give each message its
//! own id, and keep that id when they publish again.
//!
//! | if the publisher has set no id | the inbox uses |
//! |---|---|
//! | on Kafka, NATS, Redis and BullMQ | the position, such as `orders-0-7`, and a hash of the body, because positions come again in a recreated queue |
//! | on PostgreSQL, SQLite and SQS | the random id that the broker has stored |
//! | on RabbitMQ | nothing: the message is dead-lettered, unless you use [`custom_key`](Inbox::custom_key) |
//!
//! A retry, a dead letter, a move, an export and a [forwarded](crate::handler::Forward) message have this origin of their
//! id in the header `windlass-id-origin`, which handlers do not see. On SQS, a message with 10 attributes has no room for its
//! id in a copy, so it has another key after a redrive. Use `custom_key` for such messages.
//!
//! # Stored format
//!
//! The table `windlass_inbox` has a `key` and the time `expires_at`. The key is a UUID of version 5, so it has the same
//! size for any id. Inserts also delete expired rows, so the table needs no job for that.

use std::borrow::Cow;
use std::time::Duration;

use uuid::Uuid;

use crate::clock::LONGEST_WAIT;
use crate::consumer::deliveries::StreamDelivery;
use crate::error::{Error, ErrorKind};
use crate::handler::{Context, HandlerError};
use crate::message::{Digest, Identity, Message};

/// The UUID namespace of the keys. They are stored, so with another one, earlier messages would not count as duplicates.
const NAMESPACE: Uuid = Uuid::from_u128(0x5b0e_6c1a_94d3_4f27_8a41_c7e9_32d8_6f05);

/// Creates the keys with which one consumer recognizes its duplicates. The [module](self) has an example.
#[derive(Debug, Clone)]
pub struct Inbox {
    name: Cow<'static, str>,
    retention: Duration,
}

impl Inbox {
    /// The statement that creates the table on PostgreSQL, in the current schema. It can run again.
    ///
    /// Handlers need `SELECT`, `INSERT` and `UPDATE` on `windlass_inbox`.
    pub const POSTGRES_SCHEMA: &str = include_str!("inbox/postgres.sql");

    /// The statement for a [key](Self::key) on PostgreSQL. It affects one row for a new message, and none for a duplicate.
    pub const POSTGRES: &str = "INSERT INTO windlass_inbox AS seen (key, expires_at) \
        VALUES (left($1, 32)::uuid, now() + make_interval(secs => substr($1, 34)::float8 / 1000)) \
        ON CONFLICT (key) DO UPDATE SET expires_at = excluded.expires_at WHERE seen.expires_at <= now()";

    /// The script that creates the table on SQLite. It can run again.
    pub const SQLITE_SCHEMA: &str = include_str!("inbox/sqlite.sql");

    /// The statement for a [key](Self::key) on SQLite. It affects one row for a new message, and none for a duplicate.
    ///
    /// Compiling it costs more than running it, so keep it prepared: with `prepare_cached` in rusqlite, while sqlx does that
    /// by itself. A duplicate waits for the write lock, so give your connections a `busy_timeout`.
    pub const SQLITE: &str = "INSERT INTO windlass_inbox (key, expires_at) \
        VALUES (substr(?1, 1, 32), CAST((julianday('now') - 2440587.5) * 86400000 AS INTEGER) + substr(?1, 34)) \
        ON CONFLICT (key) DO UPDATE SET expires_at = excluded.expires_at \
        WHERE expires_at <= excluded.expires_at - substr(?1, 34)";

    /// Creates an inbox. Groups or handlers that each get the same message need different names.
    ///
    /// The name is part of each key, so an inbox with a new name has seen no message.
    pub const fn new(name: &'static str) -> Self {
        Self { name: Cow::Borrowed(name), retention: Duration::from_secs(30 * 24 * 3_600) }
    }

    /// Returns the same inbox with another name, such as one from a setting.
    #[must_use]
    pub fn named(self, name: impl Into<Cow<'static, str>>) -> Self {
        Self { name: name.into(), ..self }
    }

    /// Sets the time for which a new key is kept. Default: 30 days. A later duplicate takes effect again.
    #[must_use]
    pub const fn retention(mut self, retention: Duration) -> Self {
        self.retention = retention;
        self
    }

    /// Returns the argument of [`POSTGRES`](Self::POSTGRES) or [`SQLITE`](Self::SQLITE) for the message of a handler.
    ///
    /// # Errors
    ///
    /// A [terminal](HandlerError::terminal) error if the message has no [usable id](self#ids), or if the retention is 0.
    /// An ordinary error if the handler returns a [`Forward`](crate::handler::Forward), so that its message is retried until
    /// you have changed the handler.
    pub fn key(&self, context: &Context) -> Result<String, HandlerError> {
        self.message_key(context.queue(), context.message())
    }

    /// Like [`key`](Self::key), for a message of a batch or a stream.
    ///
    /// # Errors
    ///
    /// The errors of [`key`](Self::key).
    pub fn message_key(&self, queue: &str, message: &Message) -> Result<String, HandlerError> {
        match message.identity() {
            Identity::Id => self.argument(message, &[queue, message.id()]),
            Identity::IdAndHash(hash) => self.argument(message, &[queue, message.id(), &hash]),
            Identity::None => Err(HandlerError::terminal(self.refusal(
                "the message was published without an id, so duplicates cannot be detected; set an id in the \
                 publisher (`message_id` on RabbitMQ), or pass a payload field to `Inbox::custom_key`",
            ))),
        }
    }

    /// Like [`key`](Self::key), with your own id in place of that of the message, such as the number of an order.
    ///
    /// `received` is the [`Context`] of a handler, or the [`StreamDelivery`] of a loop.
    ///
    /// # Errors
    ///
    /// The errors of [`key`](Self::key). An empty `id` is not usable.
    pub fn custom_key<R: Received + ?Sized>(
        &self,
        received: &R,
        id: impl ToString,
    ) -> Result<String, HandlerError> {
        match id.to_string() {
            id if id.is_empty() => Err(HandlerError::terminal(self.refusal(
                "the id for `custom_key` is empty; pass a value that uniquely identifies the message",
            ))),
            id => self.argument(received.message(), &[received.queue(), &id]),
        }
    }

    /// Returns 32 hexadecimal digits, a space, and the retention in milliseconds.
    fn argument(&self, message: &Message, parts: &[&str]) -> Result<String, HandlerError> {
        if message.is_before_forward() {
            return Err(HandlerError::failed(self.refusal(
                "a handler that returns a `Forward` cannot use an inbox, because it would skip the delivery that \
                 must repeat a failed publish; store the messages in an `Outbox` instead, or in a router, wrap only \
                 the other routes in `Forward::with`",
            )));
        }
        if self.retention.is_zero() {
            return Err(HandlerError::terminal(self.refusal(
                "the retention is 0, so the inbox would never detect a duplicate; set a longer retention",
            )));
        }
        let mut digest = Digest::default();
        [&*self.name].iter().chain(parts).for_each(|part| digest.add(part));
        let millis = self.retention.min(LONGEST_WAIT).as_nanos().div_ceil(1_000_000);
        Ok(format!("{} {millis}", digest.finish(&NAMESPACE).simple()))
    }

    fn refusal(&self, text: &str) -> Error {
        Error::new(ErrorKind::Invalid, "inbox").with_message(text).with_context("name", &*self.name)
    }
}

/// A message together with its queue, for [`Inbox::custom_key`].
#[diagnostic::on_unimplemented(
    message = "`custom_key` needs the handler's `Context` or the loop's `StreamDelivery`, but got `{Self}`",
    label = "pass `&context` or `&delivery` here",
    note = "for another queue name, or after `receive`, pass a pair: `&(queue, &message)`"
)]
pub trait Received {
    /// Returns the name of the queue.
    fn queue(&self) -> &str;

    /// Returns the message.
    fn message(&self) -> &Message;
}

impl Received for Context {
    fn queue(&self) -> &str {
        self.queue()
    }

    fn message(&self) -> &Message {
        self.message()
    }
}

impl Received for StreamDelivery {
    fn queue(&self) -> &str {
        self.queue()
    }

    fn message(&self) -> &Message {
        self.message()
    }
}

/// For a message from [`receive`](crate::MessageSource::receive), or for keys that several queues share under one name.
impl<Q: AsRef<str>> Received for (Q, &Message) {
    fn queue(&self) -> &str {
        self.0.as_ref()
    }

    fn message(&self) -> &Message {
        self.1
    }
}
