//! A message in the form in which SQL stores it.

use std::fmt;

use crate::codec::Codec;
use crate::codec::queue::{Queue, check_name};
use crate::error::Result;
use crate::message::{Message, refuse_expiration};
use crate::source::json;

const OPERATION: &str = "create row";

/// The header of an outbox message which stores that the key is also the group on an SQS FIFO queue.
pub(super) const GROUPED: &str = "windlass-group-by-key";

/// A message with its queue, ready to be [published in a transaction](super::PublishExt::publish).
///
/// [`Queue::row`] and [`Row::new`] create one for a queue in the database, and [`Outbox::row`](crate::outbox::Outbox::row)
/// for any other broker.
#[derive(Clone)]
#[must_use = "only a stored row is published"]
pub struct Row {
    queue: String,
    message: Message,
    /// Always those of `message`.
    properties: String,
}

impl Row {
    /// Creates a row for a queue in the database.
    ///
    /// The message keeps its id, and so does a clone of it. An inbox takes two messages with one id for duplicates, so create a
    /// new message for each body.
    ///
    /// # Errors
    ///
    /// `Invalid` if no queue can have this name, or if a header is not a finite number. `Unsupported` for the `JobOptions` of
    /// BullMQ, and for an [expiration](Message::with_expiration).
    pub fn new(queue: &str, message: impl Into<Message>) -> Result<Self> {
        Self::create(queue, message.into())
    }

    fn create(queue: &str, message: Message) -> Result<Self> {
        check_name(OPERATION, queue)?;
        message.check_priority_header()?;
        refuse_expiration(OPERATION, &message, "a database cannot store an expiration")?;
        #[cfg(feature = "bullmq")]
        if message.metadata::<crate::drivers::redis::bullmq::JobOptions>().is_some() {
            use crate::error::{Error, ErrorKind};
            let text =
                "a database cannot store `JobOptions`; remove them, and set a `retry_policy` on the consumer";
            return Err(Error::new(ErrorKind::Unsupported, OPERATION).with_message(text));
        }
        let message = message.as_sent().without_deadline().traced();
        Ok(Self { queue: queue.to_owned(), properties: write(&message)?, message })
    }

    /// Sets the [key](Message::with_key).
    pub fn with_key(self, key: impl ToString) -> Self {
        self.edit(|message| message.with_key(key))
    }

    /// Sets the [priority](Message::with_priority).
    pub fn with_priority(self, priority: u8) -> Self {
        self.edit(|message| message.with_priority(priority))
    }

    fn edit(self, change: impl FnOnce(Message) -> Message) -> Self {
        let message = note_group(change(self.message));
        let Ok(properties) = write(&message) else {
            unreachable!("only a float can fail, and the others were written before");
        };
        Self { queue: self.queue, message, properties }
    }

    /// Returns the name of the queue that stores the row. For a row of an outbox, that is the outbox.
    pub fn queue(&self) -> &str {
        &self.queue
    }

    /// Returns the body.
    pub fn body(&self) -> &[u8] {
        self.message.body()
    }

    /// Returns the id of the message.
    pub fn id(&self) -> &str {
        self.message.id()
    }

    /// Returns the headers and the other properties, as JSON.
    pub fn properties(&self) -> &str {
        &self.properties
    }

    /// Returns the message that the statement stores. A fake database can publish it to a queue in memory.
    pub fn message(&self) -> &Message {
        &self.message
    }
}

/// Stores whether the key of a message in an outbox is also its group. Leaves any other message as it is.
pub(super) fn note_group(message: Message) -> Message {
    if message.is_in_outbox() && message.is_grouped_by_key() {
        message.with_header(GROUPED, true)
    } else {
        message
    }
}

fn write(message: &Message) -> Result<String> {
    Ok(json::write(message)?.unwrap_or_else(|| "{}".into()))
}

/// Leaves out the properties, because they have the values of the headers.
impl fmt::Debug for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Row")
            .field("queue", &self.queue)
            .field("message", &self.message)
            .finish_non_exhaustive()
    }
}

impl<T: 'static, C: Codec<T>> Queue<T, C> {
    /// Creates a message with this payload, to [publish it in a transaction](crate::transaction).
    ///
    /// To set its id or to add headers, pass a [`message`](Self::message) to [`Row::new`] instead.
    ///
    /// # Errors
    ///
    /// `Invalid` if the payload cannot be encoded, or is too large.
    pub fn row(&self, payload: &T) -> Result<Row> {
        Row::create(self.name(), self.message(payload)?)
    }
}
