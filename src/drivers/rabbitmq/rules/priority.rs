//! Converts between the priority of a message and its form in a queue.
//!
//! It is the property `priority`. Only if the queue must not sort the message by it is it in the header `windlass-priority`.

use crate::message::amqp::{LOWEST_PRIORITY, Properties, Rank};
use crate::message::{HeaderValue, Headers, Message};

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
pub(super) fn priority_header(message: &Message) -> Option<String> {
    match (rank_of(message), message.priority()) {
        (Rank::Own, _) | (Rank::Plain, None) => None,
        (Rank::Last, None) => Some("none".to_owned()),
        (Rank::Last | Rank::Plain, Some(own)) => Some(own.to_string()),
    }
}

/// Removes the header from a received message, and gives the message its own priority back if that was in the header.
///
/// A process of version 0.1.4 also leaves it there, when it relays or moves a message from another broker.
pub(super) fn take_priority(properties: &mut Properties, headers: &mut Headers) {
    let Some(header) = headers.remove(Message::PRIORITY) else { return };
    let placement = &mut properties.for_copies.placement;
    placement.received = match properties.priority {
        None => Rank::Plain,
        // Some clients set 0 on each message, but only a command adds a mark.
        Some(LOWEST_PRIORITY) if placement.mark.is_some() && matches!(header, HeaderValue::Text(_)) => {
            Rank::Last
        }
        // Another program has published these headers again, and has made its own choice.
        Some(_) => return,
    };
    properties.priority = Message::read_priority(&header);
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
