//! Lets a command read a queue once, although RabbitMQ sorts it by priority. Does no I/O.
//!
//! A message that arrives during the command can overtake those that were there at its start, and so can the command's own
//! copies. So a count alone does not tell when the command has seen them all. Messages of other brokers pass unchanged.

use std::collections::BTreeSet;

use uuid::Uuid;

use super::Message;
use super::amqp::Properties;

/// The priority of a message without one, in a quorum queue from RabbitMQ 4.3 on. In other queues, it is the lowest.
const DEFAULT_PRIORITY: u8 = 4;

/// Of the priorities, only this one is the lowest in every type of queue. A message without one counts as 4 in some.
pub(crate) const LOWEST_PRIORITY: u8 = 0;

/// The parts of a message that are about its place in a sorted queue. The drivers store them in headers.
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

fn may_pass(later: Option<u8>, earlier: Option<u8>) -> bool {
    later != earlier && later.unwrap_or(DEFAULT_PRIORITY) > earlier.unwrap_or(0)
}

impl Message {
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
