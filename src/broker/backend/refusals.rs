//! The errors for operations that a broker lacks. The memory broker returns the same ones when it imitates that broker.

use futures::future::{BoxFuture, ready};

use super::Reservation;
use crate::broker::topology::DECLARE;
use crate::error::{Error, ErrorKind, Fix, Result};

fn refusal(operation: &'static str, fix: &'static str) -> Error {
    Error::new(ErrorKind::Unsupported, operation).with_message(fix)
}

pub(crate) fn unsupported(operation: &'static str) -> Error {
    refusal(operation, "choose a broker that supports this operation (see `docs/brokers.md`)")
}

pub(crate) fn cannot_list() -> Error {
    Error::new(ErrorKind::Unsupported, "list queues")
        .with_fix("this connection cannot list queues", Fix::NameQueues)
}

pub(crate) fn cannot_route() -> Error {
    let fix =
        "publish directly to a queue, or choose a broker that supports exchanges (see `docs/brokers.md`)";
    refusal("publish to an exchange", fix)
}

pub(crate) fn cannot_declare() -> Error {
    refusal(
        DECLARE,
        "topologies require RabbitMQ with an `amqp://` URL; on other brokers, use `create_queue`",
    )
}

pub(crate) fn cannot_request(operation: &'static str) -> Error {
    let fix = "requests and replies require RabbitMQ with an `amqp://` URL; on other brokers, publish the result to a \
               queue";
    refusal(operation, fix)
}

pub(crate) fn cannot_deduplicate() -> Error {
    let fix = "the broker does not support deduplication; use `publish` with a stable id, and skip duplicates in \
               the handler with `windlass::inbox`";
    refusal("publish once", fix)
}

pub(crate) fn cannot_schedule() -> Error {
    let fix = "this queue does not support deduplication, so each replica would publish each tick; run the schedule \
               on an outbox in PostgreSQL or SQLite, and relay its messages here (see `docs/reference/schedules.md`)";
    refusal("start schedule", fix)
}

pub(crate) fn cannot_prioritize() -> Error {
    let fix = "this broker does not support priorities; publish urgent messages to a separate queue with its own \
               consumer, or use PostgreSQL, SQLite, RabbitMQ or BullMQ";
    refusal("publish", fix)
}

pub(crate) fn cannot_key(queue: &str) -> Error {
    let fix = "this broker does not support keyed queues; use `ordered_by` in a single process, or a broker such \
               as PostgreSQL (see `docs/ordering.md`)";
    refusal("create keyed queue", fix).with_context("queue", queue)
}

pub(crate) fn cannot_convert(queue: &str) -> Error {
    let fix = "this broker cannot convert a queue; if it has keyed queues, create one with a new name, and otherwise \
               use a broker such as PostgreSQL (see `docs/ordering.md`)";
    refusal("convert queue", fix).with_context("queue", queue)
}

pub(crate) fn cannot_limit() -> Error {
    let fix = "this broker cannot store a shared rate limit; keep your queues here, and store the limit in \
               PostgreSQL, SQLite or Redis";
    refusal(Reservation::OPERATION, fix)
}

/// Returns the result of a method that a backend lacks.
pub(super) fn fail<T: Send + 'static>(error: Error) -> BoxFuture<'static, Result<T>> {
    Box::pin(ready(Err(error)))
}
