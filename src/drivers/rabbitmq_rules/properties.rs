//! The properties that a copy of a message cannot have.

use std::borrow::Cow;
use std::time::{Duration, UNIX_EPOCH};

use super::priority::{priority_header, take_priority};
use crate::broker::Copying;
use crate::clock::{Clock, SystemClock};
use crate::message::amqp::Properties;
use crate::message::{HeaderValue, Headers, Message};
use crate::source::DeadLetter;

/// The header with the [mark](crate::message::overtaking::Mark) of a command.
const COPIED_BY: &str = "windlass-copied-by";

/// Returns the headers that stand for the properties which a message cannot have in its next queue.
pub(crate) fn withheld_headers(message: &Message) -> impl Iterator<Item = (&'static str, Cow<'_, str>)> {
    let of_copy = message.metadata().into_iter().flat_map(|Properties { for_copies: parts, .. }| {
        let texts = [&parts.expiration, &parts.user_id, &parts.cluster_id];
        let named = Message::WITHHELD.into_iter().zip(texts).chain([(COPIED_BY, &parts.placement.mark)]);
        named.filter_map(|(name, text)| Some((name, Cow::Borrowed(text.as_deref()?))))
    });
    of_copy.chain(priority_header(message).map(|text| (Message::PRIORITY, Cow::Owned(text))))
}

/// Takes the mark of a received message out of its headers, and gives it back its own priority.
pub(super) fn take_placement(properties: &mut Properties, headers: &mut Headers) {
    if let Some(HeaderValue::Text(mark)) = headers.remove(COPIED_BY) {
        properties.for_copies.placement.mark = Some(mark);
    }
    take_priority(properties, headers);
}

/// Moves the expiration of a dead letter or a delayed message into its header. After a redrive or a move, that timer would
/// delete the only copy.
pub(super) fn withhold_expiration(properties: &mut Properties, headers: &mut Headers) {
    let [name, ..] = Message::WITHHELD;
    if let Some(expiration) = properties.for_copies.expiration.take() {
        headers.insert(name, expiration);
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

/// Returns the expiration in milliseconds, if a command moves a message whose timer is running.
fn kept_expiration(message: &Message) -> Option<u32> {
    if !message.is_copy() || DeadLetter::of(message).is_some() {
        return None;
    }
    message.metadata::<Properties>()?.for_copies.expiration.as_ref()?.parse().ok()
}

/// Returns the time since the Unix epoch for a new message, because the broker records none. A copy stays as it was sent.
pub(crate) fn publish_time(message: &Message) -> Option<Duration> {
    let was_delivered = message
        .metadata::<Properties>()
        .is_some_and(|sent| !sent.exchange.is_empty() || !sent.routing_key.is_empty());
    if was_delivered || message.is_copy() {
        return None;
    }
    SystemClock.wall().duration_since(UNIX_EPOCH).ok()
}

/// Returns the caveats of both protocols.
pub(crate) fn caveats(command: Copying, _: &str) -> Vec<&'static str> {
    const ROUTE: &str = "redriven, moved or imported messages become persistent and lose their `CC` header; their \
         original exchange, routing key, `user_id` and `cluster_id` are saved in `windlass-*` headers; usually, \
         no action is needed";
    const EXPIRATION: &str = "redriven or imported messages lose their per-message TTL, so only the queue's \
         `message-ttl` applies to them; the original `expiration` is kept in the `windlass-expiration` header";
    match command {
        Copying::Move => vec![ROUTE],
        Copying::Redrive | Copying::Import => vec![ROUTE, EXPIRATION],
        Copying::Export => Vec::new(),
    }
}
