//! The properties of an AMQP message. They are public as `rabbitmq::Properties` and `amqp10::Properties`.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;

use super::overtaking::Placement;
use super::{Message, Route};

/// Further AMQP properties of a [`Message`]. Received messages have them as [`metadata`](Message::metadata). To publish
/// them, add them with [`with_metadata`](Message::with_metadata), which replaces a `reply_to` from before.
///
/// ```
/// # #[cfg(feature = "rabbitmq")] {
/// use windlass::Message;
/// use windlass::rabbitmq::Properties;
///
/// let properties = Properties::default().with_app_id("shop").with_kind("order.paid");
/// let message = Message::new("{}").with_metadata(properties).with_priority(5);
/// # }
/// ```
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Properties {
    /// The exchange of the [route](Route). Ignored when publishing.
    pub exchange: String,
    /// The routing key of the route. Ignored when publishing.
    pub routing_key: String,
    /// The type of the message.
    pub kind: Option<String>,
    /// The program that published the message. AMQP 1.0 calls it `group-id`.
    pub app_id: Option<String>,
    /// The [address](crate::Broker::reply) for the reply.
    pub reply_to: Option<String>,
    /// The priority. One from [`Message::with_priority`] takes precedence when publishing.
    pub priority: Option<u8>,
    /// The time of publishing, in seconds since the Unix epoch.
    pub timestamp: Option<u64>,
    pub(crate) for_copies: ForCopies,
}

impl Properties {
    /// Sets the type of the message.
    #[must_use]
    #[cfg_attr(not(any(feature = "amqp10", feature = "rabbitmq")), allow(dead_code))]
    pub fn with_kind(mut self, kind: impl Into<String>) -> Self {
        self.kind = Some(kind.into());
        self
    }

    /// Sets the name of the program that publishes the message.
    #[must_use]
    #[cfg_attr(not(any(feature = "amqp10", feature = "rabbitmq")), allow(dead_code))]
    pub fn with_app_id(mut self, app_id: impl Into<String>) -> Self {
        self.app_id = Some(app_id.into());
        self
    }

    /// Sets the queue for the reply.
    #[must_use]
    pub fn with_reply_to(mut self, reply_to: impl Into<String>) -> Self {
        self.reply_to = Some(reply_to.into());
        self
    }

    /// Sets the priority as RabbitMQ's own number. Unlike [`Message::with_priority`], this can be 1 to 4 for a quorum queue of
    /// RabbitMQ 4.3, in which 1 to 3 wait behind messages without a priority.
    #[must_use]
    #[cfg_attr(not(any(feature = "amqp10", feature = "rabbitmq")), allow(dead_code))]
    pub fn with_priority(mut self, priority: u8) -> Self {
        self.priority = Some(priority);
        self
    }

    /// Sets the time of publishing, in seconds since the Unix epoch. Default: the current time.
    #[must_use]
    #[cfg_attr(not(any(feature = "amqp10", feature = "rabbitmq")), allow(dead_code))]
    pub fn with_timestamp(mut self, timestamp: u64) -> Self {
        self.timestamp = Some(timestamp);
        self
    }

    /// Replaces the fields that a publisher cannot choose.
    pub(crate) fn with_route(mut self, route: Option<&Route>) -> Self {
        self.exchange = route.map(|route| route.exchange.clone()).unwrap_or_default();
        self.routing_key = route.map(|route| route.key.clone()).unwrap_or_default();
        self
    }
}

impl Message {
    /// Returns the address for the reply, if the message is a request. [`Context::reply`](crate::Context::reply) uses it.
    pub fn reply_to(&self) -> Option<&str> {
        self.metadata::<Properties>()?.reply_to.as_deref().filter(|address| !address.is_empty())
    }

    /// Names a queue for the reply, on RabbitMQ. To wait for the reply, call [`request`](crate::Broker::request) instead.
    #[must_use]
    pub fn with_reply_to(self, queue: impl Into<String>) -> Self {
        let properties = self.metadata::<Properties>().cloned().unwrap_or_default();
        self.with_metadata(properties.with_reply_to(queue))
    }

    /// Returns the time that a received message must still wait, and forgets it.
    #[inline]
    pub(crate) fn take_rest_of_delay(&mut self) -> Option<Duration> {
        let properties = self.metadata::<Properties>()?;
        let rest = properties.for_copies.rest_of_delay?;
        let mut properties = properties.clone();
        properties.for_copies.rest_of_delay = None;
        *self = self.clone().with_metadata(properties);
        Some(rest)
    }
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
    pub(crate) placement: Placement,
    /// True if the broker has ever dead-lettered the message at a delivery limit. A copy lacks that history.
    pub(crate) has_exceeded_limit: bool,
    /// The time that the message must still wait, because the broker has ended its delay too early.
    pub(crate) rest_of_delay: Option<Duration>,
}

/// Leaves out the fields, because they have a user name and private data.
impl fmt::Debug for ForCopies {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ForCopies").finish_non_exhaustive()
    }
}
