//! The properties of an AMQP message. They are public as `rabbitmq::Properties` and `amqp10::Properties`.

use std::fmt;

use bytes::Bytes;

/// The AMQP properties that [`Message`](super::Message) lacks. Received messages have them as
/// [`metadata`](super::Message::metadata). To publish them, add them with [`with_metadata`](super::Message::with_metadata).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Properties {
    /// The exchange of the [route](super::Route). Ignored when publishing.
    pub exchange: String,
    /// The routing key of the route. Ignored when publishing.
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
