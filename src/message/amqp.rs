//! The parts of a message that only AMQP has: its properties, its reply address, and its position in a priority queue.
//!
//! The properties are public as `rabbitmq::Properties` and `amqp10::Properties`, and travel as the metadata of a message.
//! This file is outside the RabbitMQ driver because the memory broker, the outbox and the tools use them, too. Does no I/O.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::{Message, Route};

/// The queue name that asks RabbitMQ for a direct reply. The receiver sees it with a suffix for the caller.
pub(crate) const DIRECT_REPLY_TO: &str = "amq.rabbitmq.reply-to";

/// The priority of a message without one, in a quorum queue from RabbitMQ 4.3 on. In other queues, it is the lowest.
const DEFAULT_PRIORITY: u8 = 4;

/// Of the priorities, only this one is the lowest in every type of queue. A message without one counts as 4 in some.
pub(crate) const LOWEST_PRIORITY: u8 = 0;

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

/// Returns true for the address of a caller that waits for a direct reply. It is no queue.
pub(crate) fn is_reply_address(name: &str) -> bool {
    name.strip_prefix(DIRECT_REPLY_TO).is_some_and(|caller| caller.starts_with('.'))
}

/// Reads a reply address as Spring AMQP writes it, and returns the exchange and the routing key. `None` for a plain name.
///
/// The forms are `exchange/key`, `exchange/`, `/queue`, and each of them after a type such as `direct://`:
/// <https://docs.spring.io/spring-amqp/api/org/springframework/amqp/core/Address.html>.
pub(crate) fn split_reply_address(address: &str) -> Option<(&str, &str)> {
    // The broker's own address has Base64 in it.
    if is_reply_address(address) {
        return None;
    }
    let parts = match address.rsplit_once("://") {
        Some((_, rest)) => rest.split_once('/').unwrap_or((rest, "")),
        None => address.split_once('/')?,
    };
    (parts != ("", "")).then_some(parts)
}

/// The parts of a message that are about its position in a priority queue. The drivers store them in headers.
///
/// With [`Mark`] and [`Overtakers`], they let a command, such as a redrive, read a queue once although RabbitMQ sorts it by
/// priority. A message that arrives during the command can overtake those that were there at its start, and so can the
/// command's own copies. So a count alone does not tell when the command has seen them all. Messages of other brokers have
/// no `Properties`, and pass unchanged.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct Placement {
    /// The [`Mark`] of the last command that has copied the message.
    pub(crate) mark: Option<String>,
    /// The rank with which the message is published.
    pub(crate) next: Rank,
    /// The rank that the message had in the queue from which it was received.
    pub(crate) received: Rank,
}

/// The priority by which a queue sorts a message. With each rank, the message has its own again when it is received.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Rank {
    /// The message's own priority.
    #[default]
    Own,
    /// That of a message without a priority.
    #[cfg_attr(not(any(feature = "amqp10", feature = "rabbitmq")), allow(dead_code))]
    Plain,
    /// The lowest.
    Last,
}

impl Rank {
    pub(crate) fn priority_of(self, message: &Message) -> Option<u8> {
        match self {
            Self::Own => message.priority(),
            Self::Plain => None,
            Self::Last => Some(LOWEST_PRIORITY),
        }
    }
}

/// The sign by which one command recognizes its copies, also after they have been retried or dead-lettered.
pub(crate) struct Mark(String);

impl Mark {
    pub(crate) fn random() -> Self {
        Self(Uuid::new_v4().to_string())
    }

    pub(crate) fn put_on(&self, message: Message) -> Message {
        message.placed(|placement| placement.mark = Some(self.0.clone()))
    }

    pub(crate) fn is_on(&self, message: &Message) -> bool {
        message.placement().is_some_and(|placement| placement.mark.as_ref() == Some(&self.0))
    }
}

/// The priorities by which a queue has sorted the messages that a command has received.
#[derive(Default)]
pub(crate) struct Overtakers(BTreeSet<Option<u8>>);

impl Overtakers {
    pub(crate) fn note(&mut self, message: &Message) {
        self.0.insert(message.queued_priority());
    }

    /// Returns true if some type of queue would deliver one of them before this message, even if that is older.
    pub(crate) fn may_have_passed(&self, message: &Message) -> bool {
        self.0.iter().any(|priority| may_pass(*priority, message.queued_priority()))
    }

    /// Returns true if some type of queue would deliver this message before one of them, even if that is older.
    pub(crate) fn may_be_passed_by(&self, message: &Message) -> bool {
        self.0.iter().any(|priority| may_pass(message.queued_priority(), *priority))
    }

    /// Returns true if they show that the publishers of the queue use priorities.
    pub(crate) fn has_priorities(&self) -> bool {
        self.0.len() > 1 || self.0.iter().any(|priority| *priority > Some(LOWEST_PRIORITY))
    }
}

/// Returns true if some type of queue delivers a message with the priority `later` before an older one with `earlier`.
fn may_pass(later: Option<u8>, earlier: Option<u8>) -> bool {
    later != earlier && later.unwrap_or(DEFAULT_PRIORITY) > earlier.unwrap_or(0)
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

    /// Gives the message a correlation id that no other call has. Its own one moves to a header.
    pub(crate) fn into_request(self) -> Self {
        let request = match self.own_conversation_id().map(str::to_owned) {
            Some(own) => self.with_header(Self::CORRELATION_ID, own),
            None => self,
        };
        request.with_correlation_id(Uuid::new_v4().to_string())
    }

    /// Returns the id by which the caller recognizes the reply to this message.
    pub(crate) fn call_id(&self) -> &str {
        self.correlation_id().unwrap_or_else(|| self.id())
    }

    /// Gives a reply the correlation id by which the caller of `request` recognizes it, and its trace context.
    pub(crate) fn into_reply_to(self, request: &Self) -> Self {
        self.with_correlation_id(request.call_id()).caused_by(request)
    }

    /// Returns a copy that every type of queue delivers after the messages that it has already.
    pub(crate) fn behind_all(self) -> Self {
        self.placed(|placement| placement.next = Rank::Last)
    }

    /// Returns a copy that a queue sorts like a message without a priority.
    #[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
    pub(crate) fn unsorted(self) -> Self {
        let mut properties = self.metadata::<Properties>().cloned().unwrap_or_default();
        properties.for_copies.placement.next = Rank::Plain;
        self.with_metadata(properties)
    }

    /// Returns the priority by which its queue has sorted a received message.
    pub(crate) fn queued_priority(&self) -> Option<u8> {
        self.placement().map(|placement| placement.received).unwrap_or_default().priority_of(self)
    }

    pub(crate) fn placement(&self) -> Option<&Placement> {
        Some(&self.metadata::<Properties>()?.for_copies.placement)
    }

    fn placed(self, change: impl FnOnce(&mut Placement)) -> Self {
        let Some(mut properties) = self.metadata::<Properties>().cloned() else { return self };
        change(&mut properties.for_copies.placement);
        self.with_metadata(properties)
    }
}

#[test]
fn a_message_without_a_priority_can_pass_low_ones_and_be_passed_by_them() {
    for (later, earlier, passes) in [
        (None, None, false),
        (Some(5), Some(5), false),
        (Some(5), Some(4), true),
        (Some(4), Some(5), false),
        (Some(1), None, true),
        (Some(0), None, false),
        (None, Some(3), true),
        (None, Some(4), false),
    ] {
        assert_eq!(may_pass(later, earlier), passes, "{later:?} after {earlier:?}");
    }
}
