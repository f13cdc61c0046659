//! The properties of a message that only RabbitMQ has, and those among them that a copy cannot have.

use std::fmt;

use bytes::Bytes;

use crate::broker::Copying;
use crate::message::Message;
use crate::source::DeadLetter;

/// The AMQP properties that [`Message`] lacks. Received messages have them as
/// [`metadata`](Message::metadata). To publish them, add them with [`with_metadata`](Message::with_metadata).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Properties {
    /// The exchange to which the message was first published. Ignored when publishing.
    pub exchange: String,
    /// The routing key with which it was first published. Ignored when publishing.
    pub routing_key: String,
    /// The type of the message.
    pub kind: Option<String>,
    /// The program that published the message. AMQP 1.0 calls it `group-id`.
    pub app_id: Option<String>,
    /// The queue for the reply.
    pub reply_to: Option<String>,
    /// The priority.
    pub priority: Option<u8>,
    /// The time of publishing, in seconds since the Unix epoch.
    pub timestamp: Option<u64>,
    pub(crate) for_copies: ForCopies,
}

/// The parts of a received message that only its copies need.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct ForCopies {
    /// In milliseconds. It would end a delay early, or delete a dead letter.
    pub(crate) expiration: Option<String>,
    /// The broker refuses another name than that of the login.
    pub(crate) user_id: Option<String>,
    /// Reserved in AMQP 0-9-1, and unknown in AMQP 1.0.
    pub(crate) cluster_id: Option<String>,
    /// The encoded parts of an AMQP 1.0 message that headers and properties cannot express.
    pub(crate) sections: Option<Bytes>,
}

/// Leaves out the fields, because they have a user name and private data.
impl fmt::Debug for ForCopies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ForCopies").finish_non_exhaustive()
    }
}

/// Returns the headers that stand for the properties which a copy cannot have.
pub(crate) fn withheld_headers(message: &Message) -> impl Iterator<Item = (&'static str, &str)> {
    let values = message.metadata().map(|Properties { for_copies: parts, .. }| {
        [parts.expiration.as_deref(), parts.user_id.as_deref(), parts.cluster_id.as_deref()]
    });
    let named = Message::WITHHELD.into_iter().zip(values.unwrap_or_default());
    named.filter_map(|(name, value)| Some((name, value?)))
}

/// Returns the expiration in milliseconds, if a command returns the message to a queue of consumers.
pub(crate) fn restored_expiration(message: &Message) -> Option<u32> {
    if !message.is_copy() || DeadLetter::of(message).is_some() {
        return None;
    }
    let [name, ..] = Message::WITHHELD;
    let received = withheld_headers(message).find_map(|(found, value)| (found == name).then_some(value));
    received.or_else(|| message.headers().get(name)?.as_str())?.parse().ok()
}

/// Returns the caveats of both protocols.
pub(crate) fn caveats(command: Copying, _: &str) -> Vec<&'static str> {
    const ROUTE: &str = "a copy goes to this queue alone, and is persistent; it has no `CC`, and has its exchange, \
        routing key, `user_id` and `cluster_id` in headers that start with `windlass-`";
    const EXPIRATION: &str = "an exported dead letter has its `expiration` in the header `windlass-expiration`, so \
        that it cannot expire; a redrive restores the property";
    match command {
        Copying::Redrive | Copying::Move => vec![ROUTE],
        Copying::Import => vec![ROUTE, EXPIRATION],
        Copying::Export => Vec::new(),
    }
}
