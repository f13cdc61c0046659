//! The things that each kind of broker lets an operator do with waiting messages.

use crate::broker::backend::{Emptying, LiveFacts, RetryPlace};

/// PostgreSQL and SQLite.
pub(super) const TABLES: LiveFacts = LiveFacts { has_dead_letters_in_place: true, ..LiveFacts::ALL };

pub(super) const REDIS: LiveFacts =
    LiveFacts { deletion_caveat: Some("this deletes the stream for all of its consumer groups"), ..TABLES };

pub(super) const BULLMQ: LiveFacts = LiveFacts {
    removal_caveat: Some("if a deleted job is part of a flow, its parent job will stop waiting for it"),
    deletion_caveat: Some("this also deletes the completed jobs and the job schedulers"),
    ..LiveFacts::ALL
};

pub(super) const NATS: LiveFacts = LiveFacts { retries: RetryPlace::InFlight, ..LiveFacts::ALL };

pub(super) const SQS: LiveFacts = LiveFacts {
    no_listing: Some(
        "SQS cannot show a message without delivering it, which uses up one of its attempts; count the \
         messages instead",
    ),
    no_changes: Some(
        "SQS cannot change or delete individual messages in a queue; empty the queue, or move its messages",
    ),
    emptying: Emptying::AtOnce {
        takes_all: true,
        caveat: "messages in flight will also be deleted, and messages published within the next minute may \
                 be deleted too",
    },
    deletion_caveat: Some("after the deletion, SQS does not allow a new queue with this name for a minute"),
    lists_in_flight: false,
    has_partial_stats: true,
    has_totals: false,
    retries: RetryPlace::InFlight,
    ..LiveFacts::ALL
};

pub(super) const KAFKA: LiveFacts = {
    const REASON: &str = "windlass cannot change or delete the records in a Kafka topic; to skip records, \
                          stop the group's consumers, and run `kafka-consumer-groups --reset-offsets`";
    LiveFacts {
        no_changes: Some(REASON),
        emptying: Emptying::Never(REASON),
        deletion_caveat: Some("this deletes the topic for all of its consumer groups"),
        lists_in_flight: false,
        ..LiveFacts::ALL
    }
};
