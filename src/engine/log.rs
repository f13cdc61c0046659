//! Logs dead letters.
//!
//! Consumers and streams log those that they have asked for. The functions here log those that the engine or a driver has
//! moved by itself.

use super::shared::LOG;
use crate::message::Message;
use crate::source::{Cause, DeadLetter, Destination, log_dead_letter};

/// Logs a dead letter that has left `queue`.
///
/// Call it only after the broker has confirmed the move. A failed one is repeated, and would be logged twice.
pub(crate) fn dead_lettered(queue: &str, destination: &Destination, id: &str, attempt: u32, cause: &Cause) {
    log_dead_letter!(target: LOG, queue, destination, id, attempt, cause);
}

/// Like [`dead_lettered`], with the attempt and the cause from the record of `letter`.
pub(crate) fn moved(queue: &str, destination: &Destination, letter: &Message) {
    let (attempt, cause) = DeadLetter::attempts_and_cause(letter);
    dead_lettered(queue, destination, letter.id(), attempt, &cause);
}
