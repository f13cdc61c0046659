//! The settings of a keyed queue on RabbitMQ, and the queues and messages that would break its order.

use super::LONG_CONSUMER_TIMEOUT;
use super::priorities::demanded_priority;
use crate::broker::topology::QueueSpec;
use crate::broker::topology::standard::{DELIVERY_LIMIT, standard_queue};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers, Message};

/// Describes a queue with the settings of `create_keyed_queue`.
pub(crate) fn keyed_queue(name: &str) -> QueueSpec {
    with_single_consumer(standard_queue(name))
}

/// Adds the arguments that make a queue keyed. Before RabbitMQ 3.12, the broker ignores the timeout.
pub(crate) fn with_single_consumer(queue: QueueSpec) -> QueueSpec {
    queue.argument("x-single-active-consumer", true).argument("x-consumer-timeout", LONG_CONSUMER_TIMEOUT)
}

/// Returns the reason why a queue with these arguments cannot serve as a keyed one.
pub(crate) fn obstacle(arguments: &Headers) -> Option<&'static str> {
    let delivery_limit = arguments.get("x-delivery-limit").and_then(HeaderValue::as_i64);
    let delayed_retries = arguments.get("x-delayed-retry-type").and_then(HeaderValue::as_str);
    if arguments.get("x-queue-type").and_then(HeaderValue::as_str) != Some("quorum") {
        Some("is not a quorum queue")
    } else if arguments.get("x-single-active-consumer") != Some(&HeaderValue::Bool(true)) {
        Some("has no single active consumer (`x-single-active-consumer`)")
    } else if delivery_limit.is_none_or(|limit| (0..DELIVERY_LIMIT).contains(&limit)) {
        Some("was created without an `x-delivery-limit` of at least 1000000")
    } else if delayed_retries.is_some_and(|kind| kind != "disabled") {
        Some("has `x-delayed-retry-type`, which delivers requeued messages out of order")
    } else {
        None
    }
}

/// Returns the error for an existing queue with an [`obstacle`].
pub(crate) fn unsuitable(queue: &str, obstacle: &str) -> Error {
    Error::new(ErrorKind::Invalid, "create keyed queue").with_message(format!(
        "queue {queue:?} cannot be keyed, because it {obstacle}; create a keyed queue with a new name, and \
         transfer the backlog with `windlass move`"
    ))
}

/// Refuses a new message that could overtake earlier ones of its key, because a quorum queue sorts by priority without any
/// argument.
pub(crate) fn check_priority(queue: &str, message: &Message, is_keyed: impl FnOnce() -> bool) -> Result<()> {
    if demanded_priority(message).is_none() || message.key().is_none() || !is_keyed() {
        return Ok(());
    }
    let text = format!(
        "queue {queue:?} is keyed, and a priority would break the ordering within a key; remove the priority"
    );
    Err(Error::new(ErrorKind::Invalid, "publish").with_message(text))
}

/// Keeps a priority that [`check_priority`] lets through from reordering its key. Even 0 would do so from RabbitMQ 4.3 on.
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
pub(crate) fn without_overtaking(message: Message) -> Message {
    use crate::message::amqp::{LOWEST_PRIORITY, Rank};

    // Some clients set 0 on every message, and a copy without it would overtake their others.
    let stays_last = message.placement().is_some_and(|placement| {
        placement.next == Rank::Last
            || message.is_copy() && message.queued_priority() == Some(LOWEST_PRIORITY)
    });
    if message.key().is_none() || stays_last { message } else { message.unsorted() }
}
