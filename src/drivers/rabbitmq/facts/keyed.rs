//! The settings of a keyed queue on RabbitMQ, and the queues and messages that would break its order.
//!
//! A *keyed queue* keeps the order of the messages with the same key (`Message::key`), across all replicas of a
//! program. It is a quorum queue with a single active consumer, so one process gets all messages in order, and runs
//! different keys concurrently. The order breaks if the broker takes back, delays or removes only some messages, or
//! sorts them by priority.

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

/// Adds the arguments that make a queue keyed. RabbitMQ refuses a declaration whose arguments differ from those of the
/// existing queue, so they must not change.
///
/// The timeout is out of reach, because a message can wait unacked behind its key for any time, and the broker would
/// take it back after 30 minutes. Before RabbitMQ 3.12, the broker ignores that argument.
pub(crate) fn with_single_consumer(queue: QueueSpec) -> QueueSpec {
    queue.argument("x-single-active-consumer", true).argument("x-consumer-timeout", LONG_CONSUMER_TIMEOUT)
}

/// Returns the reason why a queue with these arguments cannot serve as a keyed one. It completes the sentence in
/// `unsuitable`.
///
/// Each change of the active consumer counts as a failed delivery for all its prefetched messages. At a low delivery
/// limit, the broker would remove those, and later ones of their keys would run first. A missing limit means 20 from
/// RabbitMQ 4.0 on, and a negative one means none. The number in the text is `DELIVERY_LIMIT`.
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

/// Prepares a message with a key for a keyed queue, by moving its priority into a header, by which the broker does not
/// sort.
///
/// [`check_priority`] lets through the priority 0, and any priority of a dead letter or of a *copy*, which is a stored
/// message that a redrive, a move or an import publishes again. These would reorder their key, too. Even 0 would,
/// because from RabbitMQ 4.3 on, a message without a priority counts as 4, and overtakes it.
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
pub(crate) fn without_overtaking(message: Message) -> Message {
    use crate::message::amqp::{LOWEST_PRIORITY, Rank};

    // Two kinds of message keep the priority 0. One is that which a command puts behind all others on purpose
    // (`Rank::Last`). The other is a copy that had 0 in its last queue: some clients set 0 on every message, and a copy
    // without it would overtake their others.
    let stays_last = message.placement().is_some_and(|placement| {
        placement.next == Rank::Last
            || message.is_copy() && message.queued_priority() == Some(LOWEST_PRIORITY)
    });
    if message.key().is_none() || stays_last { message } else { message.unsorted() }
}
