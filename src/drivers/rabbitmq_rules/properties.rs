//! The properties that a copy of a message cannot have.

use std::time::{Duration, UNIX_EPOCH};

use crate::broker::Copying;
use crate::clock::{Clock, SystemClock};
use crate::message::amqp::Properties;
use crate::message::{Headers, Message};
use crate::source::DeadLetter;

/// Returns the headers that stand for the properties which a copy cannot have.
pub(crate) fn withheld_headers(message: &Message) -> impl Iterator<Item = (&'static str, &str)> {
    let values = message.metadata().map(|Properties { for_copies: parts, .. }| {
        [parts.expiration.as_deref(), parts.user_id.as_deref(), parts.cluster_id.as_deref()]
    });
    let named = Message::WITHHELD.into_iter().zip(values.unwrap_or_default());
    named.filter_map(|(name, value)| Some((name, value?)))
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
