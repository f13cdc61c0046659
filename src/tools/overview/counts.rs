//! The numbers of one queue at one time, each with its accuracy. `overview.rs` fills them in.

use std::time::Duration;

use crate::broker::backend::Count;

/// The numbers of a queue. Each field is `None` if the broker does not report it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    pub(in crate::tools) ready: Count,
    pub(in crate::tools) delayed: Count,
    pub(in crate::tools) in_flight: Count,
    pub(in crate::tools) dead_letters: Count,
    /// The time for which the oldest ready message has waited for a consumer.
    pub oldest: Option<Duration>,
    /// The age of the oldest message that is ready or in flight, since its publish or the end of its delay.
    pub oldest_unfinished: Option<Duration>,
    /// True if anything consumes the queue. On most brokers, this is unknown while the queue is empty.
    pub has_consumers: Option<bool>,
    /// The time since the publish of the oldest message that has failed and is still in the queue. No retry resets it.
    /// Of the built-in brokers, only PostgreSQL, SQLite and the memory broker report it.
    pub oldest_retry: Option<Duration>,
    /// True if the messages in flight can be retries that wait.
    pub(in crate::tools) hides_retries: bool,
}

/// No ready messages, and all else unknown.
impl Default for Counts {
    fn default() -> Self {
        Self {
            ready: Count::Exact(0),
            delayed: Count::Unknown,
            in_flight: Count::Unknown,
            dead_letters: Count::Unknown,
            oldest: None,
            oldest_unfinished: None,
            has_consumers: None,
            oldest_retry: None,
            hides_retries: false,
        }
    }
}

impl Counts {
    /// Returns the messages that wait for a consumer, or for their key.
    pub fn ready(&self) -> Count {
        self.ready
    }

    /// Returns the messages whose delay has not ended.
    pub fn delayed(&self) -> Count {
        self.delayed
    }

    /// Returns the messages that were fetched and not settled. On NATS and SQS, these can be retries that wait.
    pub fn in_flight(&self) -> Count {
        self.in_flight
    }

    /// Returns the dead letters, including those that a redrive holds. 0 if the dead-letter queue is yet to be created, and
    /// unknown without the permission to count it.
    pub fn dead_letters(&self) -> Count {
        self.dead_letters
    }

    /// Returns the number of messages that need a consumer now: those that are ready or in flight.
    ///
    /// It includes retries that are due, and the messages of crashed consumers. So no message is stranded while it is 0.
    pub fn backlog(&self) -> u64 {
        self.known_ready().saturating_add(self.in_flight.value().unwrap_or(0))
    }

    /// Returns the number to scale by: the [backlog](Self::backlog), without the retries that are not due.
    ///
    /// NATS and SQS cannot tell those from messages in flight. So all of these count as one message, which keeps a consumer
    /// running, and starts no further ones during an outage.
    pub fn due(&self) -> u64 {
        if self.hides_retries { self.known_ready().saturating_add(1) } else { self.backlog() }
    }

    /// Returns the number of ready messages, which each broker reports.
    pub(super) fn known_ready(&self) -> u64 {
        self.ready.value().unwrap_or(0)
    }

    /// Returns the number of messages that are ready, in flight or delayed.
    pub(super) fn unfinished(&self) -> u64 {
        self.backlog().saturating_add(self.delayed.value().unwrap_or(0))
    }

    /// Returns the numbers of a dead-letter queue, with each of its messages only as a dead letter.
    pub(super) fn only_dead_letters(self) -> Self {
        Self {
            ready: self.ready.with_value(0),
            in_flight: self.in_flight.with_value(0),
            oldest: None,
            oldest_unfinished: None,
            ..self
        }
    }

    /// Adds the numbers of another queue. A total that lacks some queues is approximate.
    pub(super) fn plus(self, other: Self) -> Self {
        let sum = |one, other| match (one, other) {
            (Count::Unknown, known) | (known, Count::Unknown) => Count::new(known.value(), true),
            (one, other) => one + other,
        };
        Self {
            ready: sum(self.ready, other.ready),
            delayed: sum(self.delayed, other.delayed),
            in_flight: sum(self.in_flight, other.in_flight),
            dead_letters: sum(self.dead_letters, other.dead_letters),
            oldest: self.oldest.max(other.oldest),
            oldest_unfinished: self.oldest_unfinished.max(other.oldest_unfinished),
            has_consumers: None,
            oldest_retry: self.oldest_retry.max(other.oldest_retry),
            hides_retries: self.hides_retries || other.hides_retries,
        }
    }
}
