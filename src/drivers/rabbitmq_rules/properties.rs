//! The properties that a copy of a message cannot have.

use crate::broker::Copying;
use crate::message::Message;
use crate::message::amqp::Properties;
use crate::source::DeadLetter;

/// Returns the headers that stand for the properties which a copy cannot have.
pub(crate) fn withheld_headers(message: &Message) -> impl Iterator<Item = (&'static str, &str)> {
    let values = message.metadata().map(|Properties { for_copies: parts, .. }| {
        [parts.expiration.as_deref(), parts.user_id.as_deref(), parts.cluster_id.as_deref()]
    });
    let named = Message::WITHHELD.into_iter().zip(values.unwrap_or_default());
    named.filter_map(|(name, value)| Some((name, value?)))
}

/// Returns the expiration in milliseconds, if a command returns the message to a queue of consumers.
pub(crate) fn restored_expiration(message: &Message) -> Option<u32> {
    if !message.is_copy() || DeadLetter::of(message).is_some() {
        return None;
    }
    let [name, ..] = Message::WITHHELD;
    let received = withheld_headers(message).find_map(|(found, value)| (found == name).then_some(value));
    received.or_else(|| message.headers().get(name)?.as_str())?.parse().ok()
}

/// Returns the caveats of both protocols.
pub(crate) fn caveats(command: Copying, _: &str) -> Vec<&'static str> {
    const ROUTE: &str = "a copy goes to this queue alone, and is persistent; it has no `CC`, and has its exchange, \
        routing key, `user_id` and `cluster_id` in headers that start with `windlass-`";
    const EXPIRATION: &str = "an exported dead letter has its `expiration` in the header `windlass-expiration`, so \
        that it cannot expire; a redrive restores the property";
    match command {
        Copying::Redrive | Copying::Move => vec![ROUTE],
        Copying::Import => vec![ROUTE, EXPIRATION],
        Copying::Export => Vec::new(),
    }
}
