//! Finds the time at which the TTL of its queue ends for a message. A retry stays in its queue, so that TTL keeps running.
//! Does no I/O.

use std::time::{Duration, SystemTime};

use crate::message::Message;

/// Sets the retention of a message that has just arrived.
///
/// The broker does not tell when it has enqueued a message, so the TTL counts from the publisher's timestamp. If the message
/// should have expired by that, the timestamp is from an earlier time, as after a redrive, and the end is unknown.
pub(super) fn add(message: Message, queue_ttl: Option<Duration>, now: SystemTime) -> Message {
    let message = message.with_retention(queue_ttl);
    if message.deleted_at().is_some_and(|time| time < now) { message.with_retention(None) } else { message }
}

#[test]
fn a_message_expires_after_the_ttl_if_its_timestamp_can_be_that_of_its_arrival() {
    let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    let deleted_at = |sent: Option<u64>, ttl: Option<u64>| {
        add(Message::new("").with_ready_at(sent.map(at)), ttl.map(Duration::from_secs), at(1_000))
            .deleted_at()
    };
    assert_eq!(deleted_at(Some(990), Some(30)), Some(at(1_020)));
    assert_eq!(deleted_at(Some(990), None), None);
    assert_eq!(deleted_at(None, Some(60)), None);
    assert_eq!(deleted_at(Some(900), Some(60)), None);
}
