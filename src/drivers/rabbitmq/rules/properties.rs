//! Converts the AMQP properties that a queue acts on, and that a copy of a message therefore cannot always keep.
//!
//! A *copy* is a received message that windlass publishes again: as a retry, as a dead letter, or for a *command* of an
//! operator, such as a redrive, a move or an import. `Message::is_copy` is true only for the last kind.
//!
//! A property that a copy cannot keep is *withheld*: it travels in a `windlass-*` header instead. That applies to the
//! expiration, which would end a delay early or delete a dead letter, to the user id, which the broker refuses unless
//! it is that of our login, and to the cluster id, which AMQP 1.0 lacks.
//!
//! A message always keeps its priority, but its `Rank` decides by what the queue sorts it. The two ways of storing it
//! are read back in `take_priority`, so `priority_header` must stay in step with that:
//!
//! | rank | for | property `priority` | header `windlass-priority` |
//! |---|---|---|---|
//! | `Own` | most messages | its own | absent |
//! | `Plain` | an outbox or a keyed queue, which must keep their order | absent | its own, if it has one |
//! | `Last` | a copy that a command puts behind all other messages | 0 | its own, or `none` |

use std::borrow::Cow;
use std::time::{Duration, UNIX_EPOCH};

use crate::broker::Copying;
use crate::clock::{Clock, SystemClock};
use crate::message::amqp::{LOWEST_PRIORITY, Properties, Rank};
use crate::message::{HeaderValue, Headers, Message, limit_deadline, withheld_expiration};
use crate::source::DeadLetter;

/// The header with the [mark](crate::message::amqp::Mark) of a command: a random id by which it recognizes its own
/// copies.
const COPIED_BY: &str = "windlass-copied-by";

/// Returns the headers that stand for the properties which a message cannot have in its next queue.
pub(crate) fn withheld_headers(message: &Message) -> impl Iterator<Item = (&'static str, Cow<'_, str>)> {
    let of_copy = message.metadata().into_iter().flat_map(|Properties { for_copies: parts, .. }| {
        // In the order of the header names in `Message::WITHHELD`.
        let texts = [&parts.expiration, &parts.user_id, &parts.cluster_id];
        let named = Message::WITHHELD.into_iter().zip(texts).chain([(COPIED_BY, &parts.placement.mark)]);
        named.filter_map(|(name, text)| Some((name, Cow::Borrowed(text.as_deref()?))))
    });
    of_copy.chain(priority_header(message).map(|text| (Message::PRIORITY, Cow::Owned(text))))
}

/// Takes the mark of a received message out of its headers, and gives it back its own priority. The mark comes first,
/// because `take_priority` reads it.
pub(super) fn take_placement(properties: &mut Properties, headers: &mut Headers) {
    if let Some(HeaderValue::Text(mark)) = headers.remove(COPIED_BY) {
        properties.for_copies.placement.mark = Some(mark);
    }
    take_priority(properties, headers);
}

/// Moves the expiration into its header, for a message that was read from a dead-letter queue or a wait queue. As a
/// property, it would start again after a redrive or a move, and the broker could delete the only copy.
pub(super) fn withhold_expiration(properties: &mut Properties, headers: &mut Headers) {
    if let Some(expiration) = properties.for_copies.expiration.take() {
        headers.insert(Message::EXPIRATION, expiration);
    }
}

/// Gives a message that has just arrived from its queue the [deadline](Message::expires_at) that holds there.
///
/// It is at most the expiration from now. That covers producers that store no deadline, and those whose clock is ahead.
///
/// A deadline without an expiration belongs to another message or queue: other frameworks copy all headers to their own
/// messages, and the broker removes the expiration when it dead-letters a message, as at the end of a producer's timer.
pub(super) fn set_deadline(properties: &Properties, headers: &mut Headers, clock: &impl Clock) {
    let running = properties.for_copies.expiration.as_ref().and_then(|millis| millis.parse().ok());
    match running.map(Duration::from_millis).or_else(|| withheld_expiration(headers)) {
        // An expiration of 0 asks RabbitMQ to deliver the message only if a consumer is waiting. That has happened, and
        // a deadline of now would make the message expire on arrival.
        Some(Duration::ZERO) if running.is_some() => {}
        Some(expiration) => limit_deadline(headers, clock.wall(), expiration),
        None => drop(headers.remove(Message::EXPIRES_AT)),
    }
}

/// Returns the expiration with which a message is published, in milliseconds.
pub(crate) fn expiration_millis(message: &Message) -> Option<u128> {
    match message.expiration() {
        // Rounding down could give 0, which discards the message unless a consumer is ready.
        Some(chosen) => Some(chosen.as_nanos().div_ceil(1_000_000)),
        None => kept_expiration(message).map(u128::from),
    }
}

/// Returns the expiration in milliseconds for a message that a command moves, and that still had it as a property.
/// Retries and dead letters get none, because it would end the delay or delete the letter.
fn kept_expiration(message: &Message) -> Option<u32> {
    if !message.is_copy() || DeadLetter::of(message).is_some() {
        return None;
    }
    message.metadata::<Properties>()?.for_copies.expiration.as_ref()?.parse().ok()
}

/// Returns the current time since the Unix epoch as the `timestamp` of a new message, because the broker records none.
/// `None` for a copy or any other received message, which keeps the timestamp that it has, or stays without one.
pub(crate) fn publish_time(message: &Message) -> Option<Duration> {
    // Only a delivery fills in these two fields.
    let was_delivered = message
        .metadata::<Properties>()
        .is_some_and(|sent| !sent.exchange.is_empty() || !sent.routing_key.is_empty());
    if was_delivered || message.is_copy() {
        return None;
    }
    SystemClock.wall().duration_since(UNIX_EPOCH).ok()
}

/// Returns the notes for an operator about what a command changes in the messages that it copies, over both protocols.
pub(crate) fn caveats(command: Copying, _: &str) -> Vec<&'static str> {
    const ROUTE: &str = "redriven, moved or imported messages become persistent and lose their `CC` header; their \
         original exchange, routing key, `user_id` and `cluster_id` are saved in `windlass-*` headers; usually, \
         no action is needed";
    const EXPIRATION: &str = "redriven or imported messages have their `expiration` in the header \
         `windlass-expiration`, so only windlass consumers let them expire; usually, no action is needed";
    match command {
        Copying::Move => vec![ROUTE],
        Copying::Redrive | Copying::Import => vec![ROUTE, EXPIRATION],
        Copying::Export => Vec::new(),
    }
}

/// Returns the rank with which a message is published. In an outbox, its priority is meant for the destination.
fn rank_of(message: &Message) -> Rank {
    match message.placement().map(|placement| placement.next).unwrap_or_default() {
        Rank::Own if message.priority().is_some() && message.is_in_outbox() => Rank::Plain,
        rank => rank,
    }
}

/// Returns the property `priority` with which a message is published.
pub(crate) fn published_priority(message: &Message) -> Option<u8> {
    rank_of(message).priority_of(message)
}

/// Returns the header with the priority of a message that is published with another one.
fn priority_header(message: &Message) -> Option<String> {
    match (rank_of(message), message.priority()) {
        (Rank::Own, _) | (Rank::Plain, None) => None,
        (Rank::Last, None) => Some("none".to_owned()),
        (Rank::Last | Rank::Plain, Some(own)) => Some(own.to_string()),
    }
}

/// Removes the header from a received message, and gives the message its own priority back if that was in the header.
///
/// A process of version 0.1.4 also leaves it there, when it relays or moves a message from another broker.
fn take_priority(properties: &mut Properties, headers: &mut Headers) {
    let Some(header) = headers.remove(Message::PRIORITY) else { return };
    let placement = &mut properties.for_copies.placement;
    placement.received = match properties.priority {
        None => Rank::Plain,
        // The priority 0 alone does not prove `Rank::Last`, because some clients set it on each message that they pass
        // on. Only a command adds a mark, and writes the header as text.
        Some(LOWEST_PRIORITY) if placement.mark.is_some() && matches!(header, HeaderValue::Text(_)) => {
            Rank::Last
        }
        // Another program has published these headers again, and has made its own choice.
        Some(_) => return,
    };
    properties.priority = Message::read_priority(&header);
}

#[test]
fn a_deadline_holds_beside_an_expiration_and_for_no_longer_than_that() {
    let clock = crate::clock::ControlledClock::new();
    let now = i64::try_from(clock.wall().duration_since(UNIX_EPOCH).unwrap().as_millis()).unwrap();
    for (property, header, stored, expected) in [
        (None, None, None, None),
        (Some("2000"), None, Some(500), Some(500)),
        (None, Some("2000"), Some(-500), Some(-500)),
        (Some("2000"), None, None, Some(2_000)),
        (None, Some("2000"), None, Some(2_000)),
        // The publisher's clock is ahead.
        (Some("2000"), None, Some(60_000), Some(2_000)),
        (None, None, Some(-500), None),
        (None, Some("soon"), Some(-500), None),
        (Some("0"), None, None, None),
        (None, Some("0"), None, Some(0)),
        (None, Some("18446744073709551615"), None, Some(i64::MAX - now)),
    ] {
        let mut properties = Properties::default();
        properties.for_copies.expiration = property.map(Into::into);
        let mut headers = Headers::from_iter(stored.map(|left: i64| (Message::EXPIRES_AT, now + left)));
        header.into_iter().for_each(|millis| drop(headers.insert(Message::EXPIRATION, millis)));
        set_deadline(&properties, &mut headers, &clock);
        let left = headers.get(Message::EXPIRES_AT).and_then(HeaderValue::as_i64).map(|end| end - now);
        assert_eq!(left, expected, "{property:?}, {header:?}, {stored:?}");
    }
}

#[cfg(test)]
mod tests {
    use super::{priority_header, published_priority, take_priority};
    use crate::message::amqp::Mark;
    use crate::message::amqp::Properties;
    use crate::message::{Headers, Message};

    #[test]
    fn a_message_is_received_with_its_own_priority_whatever_its_rank() {
        let marked = |priority| {
            Mark::random()
                .put_on(Message::new("").with_metadata(Properties { priority, ..Properties::default() }))
        };
        for (sent, property, header) in [
            (Message::new(""), None, None),
            (Message::new("").with_priority(9), Some(9), None),
            (marked(Some(9)), Some(9), None),
            (marked(Some(9)).with_priority(0), Some(0), None),
            (marked(Some(9)).behind_all(), Some(0), Some("9")),
            (marked(None).behind_all(), Some(0), Some("none")),
            (Message::new("").with_priority(9).unsorted(), None, Some("9")),
            (
                Message::new("").with_priority(9).with_header(Message::DESTINATIONS[0], "jobs"),
                None,
                Some("9"),
            ),
        ] {
            assert_eq!((published_priority(&sent), priority_header(&sent).as_deref()), (property, header));
            let mut properties = Properties { priority: property, ..Properties::default() };
            properties.for_copies.placement.mark =
                sent.placement().and_then(|placement| placement.mark.clone());
            let mut headers = Headers::from_iter(header.map(|text| (Message::PRIORITY, text)));
            take_priority(&mut properties, &mut headers);
            let received = Message::new("").with_headers(headers).with_metadata(properties);
            assert_eq!((received.priority(), received.queued_priority()), (sent.priority(), property));
            assert!(received.headers().is_empty());
        }
    }
}
