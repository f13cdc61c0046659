//! The warning about a dead letter that no consumer or stream reports, because the engine or a driver has moved it.

use super::shared::LOG;
use crate::error::Escaped;
use crate::message::Message;
use crate::source::{Cause, DeadLetter};

/// Warns with the text and the fields of a consumer's warning, so that one search finds all dead letters.
///
/// Call it only after the broker has confirmed the move. A failed one is repeated, and would be logged twice.
pub(crate) fn dead_lettered(queue: &str, id: &str, attempt: u32, cause: &Cause) {
    tracing::warn!(target: LOG, queue, id, attempt, cause = %Escaped(cause), "a message was dead-lettered");
}

/// Like [`dead_lettered`], with the attempt and the cause from the record of `letter`.
pub(crate) fn moved(queue: &str, letter: &Message) {
    let (attempt, cause) = DeadLetter::attempts_and_cause(letter);
    dead_lettered(queue, letter.id(), attempt, &cause);
}
