//! The numbers of one queue.

use std::time::Duration;

use crate::broker::{Accuracies, Accuracy, Count};

/// The numbers of a queue. Each is `None` if the broker does not report it.
///
/// The methods with the names of the fields also say if a number is exact or approximate.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Counts {
    /// Messages that wait for a consumer, or for their key.
    pub ready: u64,
    /// Messages that wait for a retry, or were published with a delay.
    pub delayed: Option<u64>,
    /// Messages that were fetched and not settled.
    pub in_flight: Option<u64>,
    /// Messages in the dead-letter queue. 0 if that is yet to be created, and `None` without the permission to count it.
    pub dead_letters: Option<u64>,
    /// The time for which the oldest ready message has waited for a consumer.
    pub oldest: Option<Duration>,
    /// The age of the oldest message that is ready or in flight, since its publish or the end of its delay.
    pub oldest_unfinished: Option<Duration>,
    /// True if anything consumes the queue. On most brokers, this is unknown while the queue is empty.
    pub has_consumers: Option<bool>,
    /// The time since the publish of the oldest message that has failed and is still in the queue. No retry resets it.
    /// Only on PostgreSQL and SQLite, after their migration, and in memory.
    pub oldest_retry: Option<Duration>,
    pub(in crate::operations) accuracies: Accuracies,
    pub(in crate::operations) dead_letter_accuracy: Accuracy,
    /// True if the messages in flight can be retries that wait.
    pub(in crate::operations) hides_retries: bool,
}

impl Counts {
    /// Returns the messages that wait for a consumer, or for their key.
    pub fn ready(&self) -> Count {
        self.accuracies.ready.of(self.ready)
    }

    /// Returns the messages whose delay has not ended.
    pub fn delayed(&self) -> Count {
        self.accuracies.delayed.of(self.delayed)
    }

    /// Returns the messages that were fetched and not settled. On NATS and SQS, these can be retries that wait.
    pub fn in_flight(&self) -> Count {
        self.accuracies.in_flight.of(self.in_flight)
    }

    /// Returns the dead letters, including those that a redrive holds.
    pub fn dead_letters(&self) -> Count {
        self.dead_letter_accuracy.of(self.dead_letters)
    }

    /// Returns the number of messages that need a consumer now: those that are ready or in flight.
    ///
    /// It includes retries that are due, and the messages of crashed consumers. So no message is stranded while it is 0.
    pub fn backlog(&self) -> u64 {
        self.ready.saturating_add(self.in_flight.unwrap_or(0))
    }

    /// Returns the number to scale by: the [backlog](Self::backlog), without the retries that are not due.
    ///
    /// NATS and SQS cannot tell those from messages in flight. So all of these count as one message, which keeps a consumer
    /// running, and starts no further ones during an outage.
    pub fn due(&self) -> u64 {
        if self.hides_retries { self.ready.saturating_add(1) } else { self.backlog() }
    }

    pub(super) fn unfinished(&self) -> u64 {
        self.backlog().saturating_add(self.delayed.unwrap_or(0))
    }

    /// Adds the numbers of another queue. A total that lacks some queues is approximate.
    pub(super) fn plus(self, other: Self) -> Self {
        let [ready, delayed, in_flight, dead_letters] =
            [Self::ready, Self::delayed, Self::in_flight, Self::dead_letters].map(|count| {
                match (count(&self), count(&other)) {
                    (Count::Unknown, known) | (known, Count::Unknown) => {
                        Accuracy::Approximate.of(known.value())
                    }
                    (one, other) => one + other,
                }
            });
        Self {
            ready: self.ready.saturating_add(other.ready),
            delayed: delayed.value(),
            in_flight: in_flight.value(),
            dead_letters: dead_letters.value(),
            oldest: self.oldest.max(other.oldest),
            oldest_unfinished: self.oldest_unfinished.max(other.oldest_unfinished),
            has_consumers: None,
            oldest_retry: self.oldest_retry.max(other.oldest_retry),
            accuracies: Accuracies {
                ready: ready.into(),
                delayed: delayed.into(),
                in_flight: in_flight.into(),
            },
            dead_letter_accuracy: dead_letters.into(),
            hides_retries: self.hides_retries || other.hides_retries,
        }
    }
}
