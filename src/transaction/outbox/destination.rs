//! The destination of a message in an outbox, and the headers that store it.

use crate::broker::Broker;
use crate::codec::queue::check_name;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Message};

const QUEUE: &str = Message::DESTINATIONS[0];
const TOPIC: &str = Message::DESTINATIONS[1];
const EXCHANGE: &str = Message::DESTINATIONS[2];
const ROUTING_KEY: &str = "windlass-to-key";
const ORDER_KEY: &str = Message::ORDER_KEY;

/// Stores that an exchange may have no queue for the key. An older relay ignores it, and dead-letters such a message.
const BROADCAST: &str = "windlass-broadcast";

/// Stores that the key is also the group on an SQS FIFO queue.
const GROUPED: &str = "windlass-group-by-key";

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
    Exchange { routing_key: String },
    Listeners { routing_key: String },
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

    /// Keeps the [order](super#order) among the messages with this key, such as the number of an order.
    ///
    /// The destination does not get this key. If it is a keyed queue, use [`Message::with_key`] instead.
    pub fn ordered_by(self, key: impl ToString) -> Self {
        Self { order_key: Some(key.to_string()), ..self }
    }

    /// Replaces the destination in the headers of a message.
    pub(super) fn write_to(self, message: Message) -> Result<Message> {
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
    pub(super) fn of(message: &Message) -> Result<Self> {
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
    pub(super) async fn publish(&self, broker: &Broker, message: Message) -> Result<()> {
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
    pub(super) fn refuses_for_good(&self, error: &Error) -> bool {
        match error.kind() {
            ErrorKind::Unsupported => true,
            // The exchange has no queue for the routing key. A retry would hold up the messages for other keys.
            ErrorKind::Unroutable => matches!(self.kind, Kind::Exchange { .. }),
            _ => error.is_about_message(),
        }
    }
}

/// Stores whether the key of a message in an outbox is also its group. Leaves any other message as it is.
pub(crate) fn note_group(message: Message) -> Message {
    if message.is_in_outbox() && message.is_grouped_by_key() {
        message.with_header(GROUPED, true)
    } else {
        message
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
