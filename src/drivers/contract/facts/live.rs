//! The things that each kind of broker lets an operator do with waiting messages.

use crate::broker::{Emptying, LiveFacts, RetryPlace};

pub(super) const TABLES: LiveFacts = LiveFacts { has_dead_letters_in_place: true, ..LiveFacts::ALL };

pub(super) const REDIS: LiveFacts =
    LiveFacts { deletion_caveat: Some("this deletes the stream for all its groups"), ..TABLES };

pub(super) const BULLMQ: LiveFacts = LiveFacts {
    removal_caveat: Some("in a flow, a parent no longer waits for a deleted child"),
    deletion_caveat: Some("this also deletes the completed jobs and the job schedulers"),
    ..LiveFacts::ALL
};

pub(super) const NATS: LiveFacts = LiveFacts { retries: RetryPlace::InFlight, ..LiveFacts::ALL };

pub(super) const RABBITMQ: LiveFacts = LiveFacts {
    no_listing: Some(
        "RabbitMQ shows a message only by delivering it, which holds up consumers and can change the order; count the \
         queue instead",
    ),
    no_changes: Some(
        "RabbitMQ cannot change a single waiting message; empty the queue, or move its messages",
    ),
    emptying: Emptying::AtOnce {
        takes_all: false,
        caveat: "messages that arrive before the confirmation are deleted, too",
    },
    lists_in_flight: false,
    has_partial_stats: true,
    retries: RetryPlace::WaitQueues,
    ..LiveFacts::ALL
};

/// The `message_stats` of a queue leave out this protocol.
pub(super) const AMQP10: LiveFacts =
    LiveFacts { has_totals: false, retries: RetryPlace::OnlyDelayed, ..RABBITMQ };

pub(super) const SQS: LiveFacts = LiveFacts {
    no_listing: Some(
        "SQS shows a message only by delivering it, which uses up one of its attempts; count the queue instead",
    ),
    no_changes: Some("SQS cannot change a single waiting message; empty the queue, or move its messages"),
    emptying: Emptying::AtOnce {
        takes_all: true,
        caveat: "messages in flight are deleted, too, and so may be those that are published within the next minute",
    },
    deletion_caveat: Some("the name of a deleted queue stays reserved for a minute"),
    lists_in_flight: false,
    has_partial_stats: true,
    has_totals: false,
    retries: RetryPlace::InFlight,
    ..LiveFacts::ALL
};

pub(super) const KAFKA: LiveFacts = {
    const REASON: &str = "Kafka cannot change the records of a topic, which other groups may read; to skip them, stop the \
        consumers, and run `kafka-consumer-groups --reset-offsets`";
    LiveFacts {
        no_changes: Some(REASON),
        emptying: Emptying::Never(REASON),
        deletion_caveat: Some("this deletes the topic for all its groups"),
        lists_in_flight: false,
        ..LiveFacts::ALL
    }
};
