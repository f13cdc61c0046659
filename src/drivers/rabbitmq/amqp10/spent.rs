//! Replaces the dead letters that the broker would drop if they returned, as `rabbitmq_rules/delivery_limit.rs` explains.
//!
//! A link holds them back, so that no release and no caller can return one. The source gets their copies instead.

use futures::future::join_all;

use super::connection::LOG;
use super::link::{Link, Token};
use super::publisher::Publisher;
use super::receiver::Slot;
use crate::drivers::rabbitmq::rules::has_exceeded_limit;
use crate::error::{Chain, Escaped, Result};
use crate::message::Message;

/// Returns true for a dead letter that still has the count with which it has exceeded a delivery limit. That of a copy is 0.
pub(super) fn is_spent(letter: &Message, token: &Token) -> bool {
    token.returned > Some(0) && has_exceeded_limit(letter)
}

/// Replaces the spent letters that have arrived. Passes one on if its copy fails.
pub(super) async fn replace(queue: &str, slot: &Slot, publisher: &Publisher) -> Result<()> {
    let spent = slot.with(Link::take_spent)?;
    if spent.is_empty() {
        return Ok(());
    }
    let copies = Vec::from_iter(spent.iter().map(|(letter, _)| letter.clone().with_unsettled_deliveries(0)));
    let published = join_all(copies.iter().map(|copy| publisher.publish_copy(queue, copy))).await;
    if let Some(error) = published.iter().find_map(|result| result.as_ref().err()) {
        tracing::warn!(
            target: LOG, queue, error = %Escaped(Chain(error)),
            "failed to reset the delivery count of dead letters, so the broker drops them if this queue has the \
             delivery limit that they have exceeded; fix the error, or raise that limit"
        );
    }
    slot.with(|link| {
        for ((letter, token), result) in spent.into_iter().zip(published) {
            link.end_spent(letter, token, result.is_ok());
        }
        Ok(())
    })?;
    slot.flush()
}
