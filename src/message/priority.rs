//! The priority of a message.

use super::amqp::Properties;
use super::{HeaderValue, Message};
use crate::error::{Error, ErrorKind, Result};

/// The priorities that a queue tells apart.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PriorityScale {
    /// Lower priorities count as this one.
    pub lowest: u8,
    /// The priority of a message without one.
    pub default: u8,
    /// Higher priorities count as this one.
    pub highest: u8,
}

impl PriorityScale {
    /// Returns the level for a priority, counted from 0. A higher level is delivered first.
    pub(crate) fn level_of(self, priority: Option<u8>) -> u8 {
        priority.unwrap_or(self.default).clamp(self.lowest, self.highest) - self.lowest
    }

    /// Returns the level that a received message had in its queue.
    pub(crate) fn level_in_queue(self, message: &Message) -> u8 {
        self.level_of(message.queued_priority().filter(|_| !message.is_in_outbox()))
    }
}

impl Message {
    pub(crate) const PRIORITY: &str = "windlass-priority";

    /// Sets the [priority](crate::guide::publishing#priorities). Higher numbers are delivered first, and equal ones in
    /// the order of their publishes.
    ///
    /// A message without a priority counts as 0. In a RabbitMQ quorum queue it counts as 4, so that queue refuses 1 to 4.
    /// Give urgent messages 5 or more, and the program works on each broker that has priorities.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// # let broker = windlass::open("memory:").await?;
    /// # broker.create_queue("mails").await?;
    /// use windlass::Message;
    ///
    /// broker.publish("mails", "newsletter").await?;
    /// broker.publish("mails", Message::new("password reset").with_priority(9)).await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// The priority is stored in the header `windlass-priority`, and on RabbitMQ in the property `priority`. Publishing
    /// one above 0 fails with `Unsupported` if the broker or the queue would ignore it.
    #[must_use]
    pub fn with_priority(self, priority: u8) -> Self {
        Self { has_own_priority: true, ..self.with_header(Self::PRIORITY, i64::from(priority)) }
    }

    /// Returns true if the program has asked for this message to go before those without a priority.
    pub(crate) fn has_own_priority(&self) -> bool {
        self.has_own_priority
    }

    /// Returns the [priority](Self::with_priority), if the publisher has set one.
    pub fn priority(&self) -> Option<u8> {
        match self.headers().get(Self::PRIORITY) {
            Some(header) => Self::read_priority(header),
            None => self.metadata::<Properties>()?.priority,
        }
    }

    /// Returns the priority by which a queue sorts this message. In an outbox, it is meant for the destination.
    ///
    /// The schemas of PostgreSQL and SQLite have the same rule, because any program can publish.
    pub(crate) fn priority_in_queue(&self) -> u8 {
        self.priority().filter(|_| !self.is_in_outbox()).unwrap_or(0)
    }

    pub(crate) fn is_in_outbox(&self) -> bool {
        self.first_header(Self::DESTINATIONS).is_some()
    }

    /// Refuses a priority header that was set to anything but a priority.
    pub(crate) fn check_priority_header(&self) -> Result<()> {
        if self.headers().get(Self::PRIORITY).is_none_or(|header| Self::read_priority(header).is_some()) {
            return Ok(());
        }
        let text =
            format!("the header `{}` is not a priority; use a whole number from 0 to 255", Self::PRIORITY);
        Err(Error::new(ErrorKind::Invalid, "publish").with_message(text))
    }

    /// Reads the header. The CLI and SQL can write it as text.
    pub(crate) fn read_priority(header: &HeaderValue) -> Option<u8> {
        match header {
            HeaderValue::Text(text) => text.parse().ok(),
            number => number.as_i64()?.try_into().ok(),
        }
    }

    /// Copies the priority of a message from RabbitMQ into the header, so that it outlasts the properties.
    ///
    /// Some clients set 0 on every message, which needs no header.
    pub(super) fn with_priority_as_header(self) -> Self {
        match self.metadata::<Properties>().and_then(|properties| properties.priority) {
            Some(priority @ 1..) if self.headers().get(Self::PRIORITY).is_none() => {
                self.with_priority(priority)
            }
            _ => self,
        }
    }
}
