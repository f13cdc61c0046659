//! The list of workloads. In each module, `measure` runs in the bench, and `run` in the client process.

#[cfg(feature = "postgres")]
pub(crate) mod aging;
mod backlog;
#[cfg(feature = "postgres")]
pub(crate) mod batches;
mod busy_key;
#[cfg(feature = "kafka")]
pub(crate) mod clients;
mod copies;
mod cost;
#[cfg(feature = "all")]
mod dead_letters;
mod drain;
mod due_retries;
mod features;
pub(crate) mod idle;
mod inbox;
mod json;
pub(crate) mod keyed;
pub(crate) mod latency;
mod limits;
mod mixed;
#[cfg(feature = "bullmq")]
pub(crate) mod outages;
pub(crate) mod overhead;
mod priorities;
pub(crate) mod publish;
pub(crate) mod readers;
#[cfg(feature = "postgres")]
pub(crate) mod relay;
#[cfg(feature = "rabbitmq")]
pub(crate) mod requests;
pub(crate) mod shared_limit;
pub(crate) mod threads;

use futures::future::LocalBoxFuture;

use crate::stage::Stage;

pub(crate) struct Workload {
    pub(crate) name: &'static str,
    pub(crate) summary: &'static str,
    /// Returns true for the names of the brokers on which the workload makes sense.
    pub(crate) runs_on: fn(&str) -> bool,
    pub(crate) measure: for<'a> fn(&'a Stage<'a>) -> LocalBoxFuture<'a, ()>,
}

/// Returns true for the brokers on which windlass implements keyed queues and shared limits.
fn coordinates_consumers(broker: &str) -> bool {
    matches!(broker, "memory" | "postgres" | "redis" | "sqlite")
}

/// Returns true for the brokers on which each queue has priorities.
fn has_priorities(broker: &str) -> bool {
    matches!(broker, "bullmq" | "memory" | "postgres" | "sqlite")
}

pub(crate) const WORKLOADS: &[Workload] = &[
    Workload {
        name: "drain",
        summary: "a backlog of 200-byte messages, until all are acked; 16 workers, empty handler",
        runs_on: |_| true,
        measure: |stage| Box::pin(drain::measure(stage)),
    },
    Workload {
        name: "drain-1",
        summary: "the same with 1 worker",
        runs_on: |_| true,
        measure: |stage| Box::pin(drain::measure_one_worker(stage)),
    },
    Workload {
        name: "drain-keys",
        summary: "the same in the order of 1,000 keys; on Kafka also 20 keys with handlers of 0 to 5 ms",
        runs_on: |broker| broker != "sqs",
        measure: |stage| Box::pin(drain::measure_keys(stage)),
    },
    Workload {
        name: "drain-batches",
        summary: "the same with a `BatchConsumer`",
        runs_on: |_| true,
        measure: |stage| Box::pin(drain::measure_batches(stage)),
    },
    Workload {
        name: "drain-mixed",
        summary: "the same with five priorities that take turns",
        runs_on: has_priorities,
        measure: |stage| Box::pin(priorities::measure_drain(stage)),
    },
    Workload {
        name: "drain-retries",
        summary: "RabbitMQ: the same with one retry for each message",
        runs_on: |broker| matches!(broker, "rabbitmq" | "classic" | "amqp10"),
        measure: |stage| Box::pin(drain::measure_retries(stage)),
    },
    Workload {
        name: "readers",
        summary: "the same with a loop over a stream and with `Forward`, beside a consumer with 1 worker",
        runs_on: |_| true,
        measure: |stage| Box::pin(readers::measure(stage)),
    },
    Workload {
        name: "few-keys",
        summary: "the same in the order of 1 and of 16 keys",
        runs_on: |broker| broker != "sqs",
        measure: |stage| Box::pin(readers::measure_few_keys(stage)),
    },
    Workload {
        name: "features",
        summary: "drain and publish with each feature beside a plain queue, with a logger, at 200 B and 32 kB",
        runs_on: |_| true,
        measure: |stage| Box::pin(features::measure(stage)),
    },
    Workload {
        name: "due-retries",
        summary: "Redis: 30,000 retries that are due, beside as many ready messages",
        runs_on: |broker| broker == "redis",
        measure: |stage| Box::pin(due_retries::measure(stage)),
    },
    Workload {
        name: "json",
        summary: "drain and bulk publish of JSON with 200 B and 32 kB, encoded and decoded",
        runs_on: |_| true,
        measure: |stage| Box::pin(json::measure(stage)),
    },
    Workload {
        name: "overhead",
        summary: "CPU time on a driver that costs nothing; 16 workers",
        runs_on: |broker| broker == "memory",
        measure: |stage| Box::pin(overhead::measure(stage)),
    },
    Workload {
        name: "threads",
        summary: "drain on two threads against one, with calls of 0 to 20 us; 16 workers",
        runs_on: |broker| broker == "memory",
        measure: |stage| Box::pin(threads::measure(stage)),
    },
    Workload {
        name: "cost",
        summary: "its instructions and allocations; fails at 5 % more than the baseline; needs valgrind",
        runs_on: |broker| broker == "memory",
        measure: |stage| Box::pin(cost::measure(stage)),
    },
    Workload {
        name: "copies",
        summary: "the copies of a body in the client, for a drain and a publish; needs valgrind",
        runs_on: |broker| broker != "memory",
        measure: |stage| Box::pin(copies::measure(stage)),
    },
    Workload {
        name: "publish",
        summary: "1 and 256 in flight, and in bulk; on SQS also the requests for 300 at once",
        runs_on: |_| true,
        measure: |stage| Box::pin(publish::measure(stage)),
    },
    #[cfg(feature = "rabbitmq")]
    Workload {
        name: "requests",
        summary: "RabbitMQ: requests and their replies, for 1, 64 and 2,000 callers",
        runs_on: |broker| matches!(broker, "rabbitmq" | "classic"),
        measure: |stage| Box::pin(requests::measure(stage)),
    },
    Workload {
        name: "latency",
        summary: "from the publish call to the handler, on a quiet queue; on SQLite also between processes",
        runs_on: |_| true,
        measure: |stage| Box::pin(latency::measure(stage)),
    },
    Workload {
        name: "idle",
        summary: "connections, requests and CPU time of 1 and 50 empty queues",
        runs_on: |broker| broker != "memory",
        measure: |stage| Box::pin(idle::measure(stage)),
    },
    #[cfg(feature = "kafka")]
    Workload {
        name: "start",
        summary: "Kafka: time and connections to start 10 queues on three brokers; then connections and threads",
        runs_on: |broker| broker == "kafka",
        measure: |stage| Box::pin(clients::measure_start(stage)),
    },
    #[cfg(feature = "kafka")]
    Workload {
        name: "status",
        summary: "Kafka: time and connections to count 96 queues, as `windlass status` does",
        runs_on: |broker| broker == "kafka",
        measure: |stage| Box::pin(clients::measure_status(stage)),
    },
    Workload {
        name: "backlog",
        summary: "time per message and peak memory, for a backlog and for ten times as much; on SQLite 100,000",
        runs_on: |_| true,
        measure: |stage| Box::pin(backlog::measure(stage)),
    },
    Workload {
        name: "huge-backlog",
        summary: "Kafka: peak memory on 5 million records, with an empty, slow or failing handler",
        runs_on: |broker| broker == "kafka",
        measure: |stage| Box::pin(backlog::measure_huge(stage)),
    },
    Workload {
        name: "bad-10",
        summary: "10 messages that always fail, and 100 healthy ones 10 s later; 4 workers",
        runs_on: |_| true,
        measure: |stage| Box::pin(mixed::measure_bad(stage, mixed::BAD_10)),
    },
    Workload {
        name: "bad-100",
        summary: "100 messages that always fail, then 1,000 healthy ones; 16 workers",
        runs_on: |_| true,
        measure: |stage| Box::pin(mixed::measure_bad(stage, mixed::BAD_100)),
    },
    Workload {
        name: "bad-1000",
        summary: "1,000 messages that always fail, then 1 healthy one; 16 workers",
        runs_on: |_| true,
        measure: |stage| Box::pin(mixed::measure_bad(stage, mixed::BAD_1000)),
    },
    Workload {
        name: "keys",
        summary: "32 keys in bursts of 50, with and without order; 16 workers, handlers of 20 ms",
        runs_on: |broker| broker != "sqs",
        measure: |stage| Box::pin(mixed::measure_keys(stage)),
    },
    Workload {
        name: "large",
        summary: "peak memory on 5,000 small messages, then 800 of 1 MB; 4 workers",
        runs_on: |broker| broker != "memory",
        measure: |stage| Box::pin(mixed::measure_large(stage)),
    },
    Workload {
        name: "tenants",
        summary: "20 tenants with 10 messages of 1 s, alone and behind 300 of another; 3 per key",
        runs_on: |_| true,
        measure: |stage| Box::pin(limits::measure_tenants(stage)),
    },
    Workload {
        name: "rate-limit",
        summary: "calls under a limit of 10, 100 and 1,000 a second",
        runs_on: |_| true,
        measure: |stage| Box::pin(limits::measure_rate(stage)),
    },
    Workload {
        name: "keyed",
        summary: "drain and publish with 1,000 keys, on a keyed queue and on a plain one",
        runs_on: coordinates_consumers,
        measure: |stage| Box::pin(keyed::measure(stage)),
    },
    Workload {
        name: "key-latency",
        summary: "from the end of a handler, through its ack, to the next message of its key",
        runs_on: coordinates_consumers,
        measure: |stage| Box::pin(keyed::measure_latency(stage)),
    },
    Workload {
        name: "busy-key",
        summary: "Redis: scripts for each message of a single key, with `ordered_by` and on a keyed queue",
        runs_on: |broker| broker == "redis",
        measure: |stage| Box::pin(busy_key::measure(stage)),
    },
    Workload {
        name: "key-backlog",
        summary: "time until a new key starts behind 10,000 and 1 million of another, and peak memory",
        runs_on: coordinates_consumers,
        measure: |stage| Box::pin(keyed::measure_backlog(stage)),
    },
    Workload {
        name: "urgent",
        summary: "time until an urgent message starts behind 1 million others; 16 workers, handlers of 10 ms",
        runs_on: has_priorities,
        measure: |stage| Box::pin(priorities::measure_urgent(stage)),
    },
    Workload {
        name: "shared-limit",
        summary: "calls of 1, 3 and 10 processes that share a limit of 100 a second, and of `acquire`",
        runs_on: coordinates_consumers,
        measure: |stage| Box::pin(shared_limit::measure(stage)),
    },
    #[cfg(feature = "postgres")]
    Workload {
        name: "batches",
        summary: "PostgreSQL: handlers that insert single rows or batches, on 1, 4 and 16 connections",
        runs_on: |broker| broker == "postgres",
        measure: |stage| Box::pin(batches::measure(stage)),
    },
    #[cfg(feature = "postgres")]
    Workload {
        name: "aging",
        summary: "PostgreSQL: drain and latency with misleading statistics, and behind an old snapshot",
        runs_on: |broker| broker == "postgres",
        measure: |stage| Box::pin(aging::measure(stage)),
    },
    #[cfg(feature = "postgres")]
    Workload {
        name: "key-snapshot",
        summary: "PostgreSQL: drain of a keyed queue with 10 keys, behind an old snapshot and 100,000 acks",
        runs_on: |broker| broker == "postgres",
        measure: |stage| Box::pin(aging::measure_keyed(stage)),
    },
    Workload {
        name: "inbox",
        summary: "PostgreSQL and SQLite: a small transaction with and without the inbox, at 0 and 10 million ids",
        runs_on: |broker| matches!(broker, "postgres" | "sqlite"),
        measure: |stage| Box::pin(inbox::measure(stage)),
    },
    #[cfg(feature = "postgres")]
    Workload {
        name: "relay",
        summary: "from an outbox on PostgreSQL to another server, beside the drain and the publishes alone",
        runs_on: |broker| !matches!(broker, "memory" | "postgres" | "sqlite"),
        measure: |stage| Box::pin(relay::measure(stage)),
    },
    #[cfg(feature = "all")]
    Workload {
        name: "dead-letters",
        summary: "time and peak memory of `windlass dlq` on 100,000 and 1 million dead letters",
        runs_on: |broker| matches!(broker, "postgres" | "redis"),
        measure: |stage| Box::pin(dead_letters::measure(stage)),
    },
    #[cfg(feature = "bullmq")]
    Workload {
        name: "outages",
        summary: "BullMQ: peak memory while the server is killed or frozen; WINDLASS_LEDGER sets the size",
        runs_on: |broker| broker == "bullmq",
        measure: |stage| Box::pin(outages::measure(stage)),
    },
];
