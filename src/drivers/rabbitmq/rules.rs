//! The rules of RabbitMQ, which its drivers for AMQP 0-9-1 and AMQP 1.0 both follow. The broker converts headers
//! between the protocols, so a message that one driver has stored can be read by the other.

mod attempts;
pub(super) mod consumer_timeout;
mod count;
pub(super) mod declaration;
mod delivery_limit;
mod extent;
mod history;
pub(super) mod late_returns;
pub(super) mod priority_guard;
mod properties;
pub(super) mod pushed;
pub(super) mod rabbitmqctl;
mod requeued;
pub(super) mod retry_marker;
pub(super) mod risks;
pub(super) mod url;

#[cfg(feature = "amqp10")]
pub(crate) use self::attempts::{ANNOTATION, owner_header};
pub(crate) use self::attempts::{ATTEMPT, UNSETTLED, count_headers, counted_for, take_counts};
pub(crate) use self::count::{Counter, Depth, count_reliably};
pub(crate) use self::delivery_limit::has_exceeded_limit;
pub(crate) use self::extent::ScanRange;
pub(crate) use self::history::{Death, add_history, route_headers};
use self::history::{EXCHANGE, ROUTING_KEY};
pub(crate) use self::properties::published_priority;
pub(crate) use self::properties::{caveats, expiration_millis, publish_time, withheld_headers};
pub(crate) use self::requeued::{REQUEUED_OUT_OF_ORDER, STEP_TIMEOUT, take_requeued};
use crate::codec::queue::dead_letter_queue;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers, Message};

/// The queue from which a message is received.
#[derive(Clone, Copy)]
pub(crate) struct ReadFrom<'a> {
    pub(crate) queue: &'a str,
    /// True if the queue is itself a dead-letter queue. It does not mean that the queue has one.
    pub(crate) has_dead_letters: bool,
}

/// Returns an error for a name that starts with `amq.`, which only the broker can create. It tests the name of the
/// dead-letter queue, which also catches `amq`.
pub(crate) fn refuse_reserved_name(queue: &str) -> Result<()> {
    if !dead_letter_queue(queue).starts_with("amq.") {
        return Ok(());
    }
    let text = "RabbitMQ reserves the names that start with `amq.`; choose another one";
    Err(Error::new(ErrorKind::Invalid, "create queue").with_message(text))
}

/// Returns true for headers that the broker writes or interprets. They must not be published.
///
/// A wrong `x-death` crashes the process of the queue. `CC` and `BCC` send the message to other queues.
pub(crate) fn is_reserved(name: &str) -> bool {
    let exact = ["CC", "BCC", "x-death", "x-delivery-count", "x-acquired-count"];
    exact.contains(&name) || name.starts_with("x-first-death-") || name.starts_with("x-last-death-")
}

/// Returns the headers that can be published as they are. It omits the reserved ones, and those that the caller writes
/// from the current state of the message: with `count_headers`, `route_headers` and `withheld_headers`.
pub(crate) fn to_publish(headers: &Headers) -> impl Iterator<Item = (&str, &HeaderValue)> {
    let converted = [ATTEMPT, UNSETTLED, EXCHANGE, ROUTING_KEY, Message::PRIORITY];
    headers.iter().filter(move |(name, _)| !converted.contains(name) && !is_reserved(name))
}

/// Returns the error for a queue that is silent, although its connection works.
pub(crate) fn unanswered(operation: &'static str, queue: &str) -> Error {
    let text = format!("queue \"{queue}\" is not responding; check that a majority of its nodes are running");
    Error::new(ErrorKind::Timeout, operation).with_message(text)
}
