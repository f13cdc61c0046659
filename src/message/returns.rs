//! Shows whether a message has returned to its queue before, so that a loop does not end at it for ever.
//!
//! RabbitMQ and BullMQ know that by themselves. On PostgreSQL, SQLite and Redis, the requeue of a dropped message stores
//! `dropped` as its [last error](Message::last_error), which earlier versions know, too.

use super::Message;

impl Message {
    /// The code of the cause with which a stream requeues or postpones a dropped message.
    pub(crate) const DROPPED: &str = "dropped";

    /// Returns true for a retry, and for a message that the broker is known to have delivered before.
    ///
    /// This is only a hint. On RabbitMQ, it is also true for a message that was prefetched, and reached no handler. It can be
    /// false after a requeue on other brokers, and after a postponement. Count failures with [`attempt`](Self::attempt), and
    /// skip duplicates with an [inbox](crate::inbox).
    #[doc(alias("is_redelivered"))]
    pub fn redelivered(&self) -> bool {
        self.attempt > 1 || self.has_returned()
    }

    /// Returns true if the broker is known to have delivered this attempt before.
    pub(crate) fn has_returned(&self) -> bool {
        self.unsettled_deliveries > 0 || self.was_put_back || self.returns() > Some(0)
    }

    pub(crate) fn put_back(self) -> Self {
        Self { was_put_back: true, ..self }
    }

    /// Returns the number of earlier deliveries that a quorum queue shows from RabbitMQ 4.3 on, or 0.
    pub(crate) fn acquired_count(&self) -> i64 {
        self.headers().get("x-acquired-count").and_then(|count| count.as_i64()).unwrap_or(0)
    }

    /// Returns the number of earlier returns, as far as they are known. `None` if the broker shows none at all.
    pub(crate) fn returns(&self) -> Option<u32> {
        let is_marked = self.last_error().is_some_and(|error| error.split(':').next() == Some(Self::DROPPED));
        self.returns.map(|counted| counted.max(is_marked.into()).into())
    }

    /// Sets the broker's own count. A driver that stores the mark instead passes 0.
    pub(crate) fn with_returns(self, count: u32) -> Self {
        Self { returns: Some(count.try_into().unwrap_or(u8::MAX)), ..self }
    }

    pub(crate) fn marked_as_dropped(self) -> Self {
        self.with_last_error(Self::DROPPED.to_owned())
    }
}
