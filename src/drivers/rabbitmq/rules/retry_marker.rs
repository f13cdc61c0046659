//! The name and the settings of the queue that holds a [retry marker](crate::engine::RetryStore::Marker).
//!
//! A consumer that keeps an order lets a retry wait in its process, because later messages would overtake one in the
//! broker. The attempt would be forgotten at a restart, so the consumer writes it into the *marker*, which is a message
//! in a queue of its own. That queue exists only while such a retry waits.
//!
//! It usually has one message. A reader takes it without an ack, and returns it by closing its channel. A writer takes
//! it, publishes its successor, and only then acks it. So a crash or a second writer leaves two instead of none, and
//! the next writer merges them.

use crate::broker::topology::QueueSpec;
use crate::codec::queue::RETRY_MARKER;
use crate::engine::RETRY_MARKER_EXPIRY;

/// The most messages that a reader or a writer takes.
pub(crate) const MAX_MESSAGES: usize = 100;

/// Returns the name of the marker's queue, or `None` if it would be too long, so that `queue` has no marker.
///
/// The limits are `LONGEST_NAME` and `LONGEST_UNICODE` of `facts.rs`. The second is lower, because RabbitMQ cuts an
/// error about a long name even within a character, which ends the connection.
pub(crate) fn name(queue: &str) -> Option<String> {
    let longest = if queue.is_ascii() { 255 } else { 100 };
    (queue.len() + RETRY_MARKER.len() <= longest).then(|| format!("{queue}{RETRY_MARKER}"))
}

/// Returns the settings. They can never change, because RabbitMQ refuses a declaration that differs from an existing
/// queue.
///
/// A classic queue needs no election, so it can be used at once. The empty exchange and key route its dead letters to
/// no queue. They override a policy for all queues, which could otherwise put an expired marker among the program's own
/// dead letters.
pub(crate) fn spec(name: &str) -> QueueSpec {
    QueueSpec::classic(name)
        .expires(RETRY_MARKER_EXPIRY)
        .argument("x-dead-letter-exchange", "")
        .argument("x-dead-letter-routing-key", "")
}
