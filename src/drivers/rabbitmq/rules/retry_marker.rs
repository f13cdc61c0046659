//! The queue that holds a [retry marker](crate::engine::RetryStore::Marker). It exists only while a retry waits in a process.
//!
//! It has one message. A reader takes it, and returns it by closing its channel. A writer takes it, publishes its successor,
//! and then acks it, so a crash or a second writer leaves two, which the next one merges.

use crate::broker::topology::QueueSpec;
use crate::codec::queue::RETRY_MARKER;
use crate::engine::RETRY_MARKER_EXPIRY;

/// The most messages that a reader or a writer takes.
pub(crate) const MAX_MESSAGES: usize = 100;

/// Returns `None` if the name is too long. The broker ends the connection if it has to cut an error within a character.
pub(crate) fn name(queue: &str) -> Option<String> {
    let longest = if queue.is_ascii() { 255 } else { 100 };
    (queue.len() + RETRY_MARKER.len() <= longest).then(|| format!("{queue}{RETRY_MARKER}"))
}

/// Returns the settings, which can never change, because the broker would refuse the declaration.
///
/// A classic queue needs no election, so it can be used at once. Its dead letters go nowhere, because a policy for all queues
/// could otherwise send an expired marker to those of the program.
pub(crate) fn spec(name: &str) -> QueueSpec {
    QueueSpec::classic(name)
        .expires(RETRY_MARKER_EXPIRY)
        .argument("x-dead-letter-exchange", "")
        .argument("x-dead-letter-routing-key", "")
}
