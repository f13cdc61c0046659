//! The headers that count the attempts and the crashes of a message.
//!
//! The *attempt* starts at 1, and each retry adds one. RabbitMQ has no such count, so it travels in a header. The
//! *unsettled deliveries* are those of this attempt that ended without an answer, as in a crash, and reveal a poison
//! message. A quorum queue counts them, but starts at 0 for a message that windlass has published again. So a second
//! header has the difference.
//!
//! Other frameworks copy all headers to their own messages, which would then start at a late attempt in another queue.
//! So `windlass-counted-for` names the *owner*, which is the queue in which the counts apply. It also repeats them, as
//! in `2 0 orders`:
//!
//! | `windlass-counted-for` | the counts apply |
//! |---|---|
//! | has the same numbers | in the owner, in its wait queues (see `delay.rs`), and in any dead-letter queue |
//! | is missing | in any queue |
//! | has other numbers | in any queue: version 0.1.2 has retried the message, and left this header as it was |

use super::ReadFrom;
use crate::drivers::rabbitmq::delay::destination_of;
use crate::message::{HeaderValue, Headers, Message};

pub(crate) const ATTEMPT: &str = "windlass-attempt";

/// The header with a number to add to the broker's count of unsettled deliveries. It can be negative over AMQP 1.0,
/// where a retry stays in its queue, so that the broker's count includes earlier attempts.
pub(crate) const UNSETTLED: &str = "windlass-unsettled-deliveries";

/// The prefix of annotations that replace headers. An annotation with an empty string removes its header.
///
/// Over AMQP 1.0, a consumer that returns a message can set annotations, but no headers.
pub(crate) const ANNOTATION: &str = "x-opt-header-";

/// Higher counts are ignored, because any publisher can set these headers.
const HIGHEST: i64 = 1_000_000;

/// Returns the headers for the counts of a message. Omits the attempt 1 and 0 unsettled deliveries, which a reader
/// assumes.
pub(crate) fn count_headers(message: &Message) -> impl Iterator<Item = (&'static str, u32)> {
    let counts = [(ATTEMPT, message.attempt(), 1), (UNSETTLED, message.unsettled_deliveries(), 0)];
    counts.into_iter().filter(|(_, count, first)| count > first).map(|(name, count, _)| (name, count))
}

/// Returns the header that ties these counts to `queue`. The name must stay last, because `take_counts` passes an empty
/// one to get the prefix with the numbers.
pub(crate) fn owner_header(attempt: i64, unsettled: i64, queue: &str) -> (&'static str, String) {
    (Message::COUNTED_FOR, format!("{attempt} {unsettled} {queue}"))
}

/// Returns a copy whose counts apply only in `queue`.
pub(crate) fn counted_for(message: &Message, queue: &str) -> Message {
    if count_headers(message).next().is_none() {
        return message.clone();
    }
    let (name, value) = owner_header(message.attempt().into(), message.unsettled_deliveries().into(), queue);
    message.clone().with_header(name, value)
}

/// Replaces headers with their annotations. Removes and returns the attempt and the number of its unsettled deliveries.
///
/// `returned` is the broker's count of unsettled deliveries.
pub(crate) fn take_counts(headers: &mut Headers, returned: i64, from: ReadFrom<'_>) -> (u32, u32) {
    apply_annotations(headers);
    let mut attempt = take_count(headers, ATTEMPT).unwrap_or(1).max(1);
    let mut unsettled = take_count(headers, UNSETTLED).unwrap_or(0);
    // Reset the counts if the numbers match, but belong to another queue: see the table above. `has_dead_letters` means
    // that the queue which is read is a dead-letter queue.
    if let Some(HeaderValue::Text(value)) = headers.remove(Message::COUNTED_FOR)
        && let Some(owner) = value.strip_prefix(&owner_header(attempt, unsettled, "").1)
        && !(owner == from.queue || Some(owner) == destination_of(from.queue) || from.has_dead_letters)
    {
        attempt = 1;
        unsettled = 0;
    }
    (attempt as u32, u32::try_from(unsettled.saturating_add(returned).max(0)).unwrap_or(u32::MAX))
}

fn take_count(headers: &mut Headers, name: &str) -> Option<i64> {
    headers.remove(name)?.as_i64().filter(|count| (-HIGHEST..=HIGHEST).contains(count))
}

fn apply_annotations(headers: &mut Headers) {
    let annotated = headers.names().filter_map(|name| name.strip_prefix(ANNOTATION)).map(str::to_owned);
    for name in annotated.collect::<Vec<_>>() {
        match headers.remove(&format!("{ANNOTATION}{name}")) {
            Some(HeaderValue::Text(text)) if text.is_empty() => drop(headers.remove(&name)),
            Some(value) => drop(headers.insert(name, value)),
            None => {}
        }
    }
}

#[test]
fn annotations_replace_headers() {
    let from = ReadFrom { queue: "orders", has_dead_letters: false };
    let mut headers: Headers = [
        (ATTEMPT, HeaderValue::U32(2)),
        (UNSETTLED, HeaderValue::U32(4)),
        ("x-opt-header-windlass-attempt", HeaderValue::I64(3)),
        ("x-opt-header-windlass-unsettled-deliveries", HeaderValue::I64(-5)),
        ("old", HeaderValue::Bool(true)),
        ("x-opt-header-old", "".into()),
        ("x-opt-header-new", "a".into()),
    ]
    .into_iter()
    .collect();
    assert_eq!(take_counts(&mut headers, 7, from), (3, 2));
    assert_eq!(headers, [("new", "a")].into_iter().collect());
    headers.insert(ATTEMPT, i64::MAX);
    assert_eq!(take_counts(&mut headers, -1, from), (1, 0));
}

#[test]
fn counts_apply_in_their_own_queue_and_older_ones_in_any() {
    for (owner, queue, expected) in [
        ("4 6 orders", "orders", (4, 7)),
        ("4 6 orders", "orders.wait.1000", (4, 7)),
        ("4 6 orders", "orders.dlq", (4, 7)),
        ("4 6 orders", "parcels", (1, 1)),
        // Version 0.1.2 has retried the message since.
        ("3 6 orders", "parcels", (4, 7)),
    ] {
        let mut headers = Headers::from_iter([(ATTEMPT, 4_u32), (UNSETTLED, 6)]);
        headers.insert("windlass-counted-for", owner);
        let from = ReadFrom { queue, has_dead_letters: queue.ends_with(".dlq") };
        assert_eq!(take_counts(&mut headers, 1, from), expected, "{owner} in {queue}");
        assert!(headers.is_empty());
    }
}
