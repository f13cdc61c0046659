//! The things that a run can do with a received dead letter.

use super::{DeadLetters, Location};
use crate::error::{Error, ErrorKind, Fix, Result};
use crate::message::Message;
use crate::source::expiry::is_expired_letter;
use crate::source::{DeadLetter, Delivery, MessageSource};
use crate::tools::failure::{Attempt, is_refusal};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Redrive,
    Delete,
    /// Makes room for dead letters that are still to be seen.
    MoveToEnd,
}

impl Action {
    pub(super) fn attempt(self) -> Attempt {
        let (operation, participle, copies) = match self {
            Self::Redrive => ("redrive", "redriven", true),
            Self::Delete => ("purge", "deleted", false),
            Self::MoveToEnd => ("move", "moved", true),
        };
        Attempt { operation, things: "dead letters", participle, copies }
    }

    /// Completes the error of deleting a dead letter. After a copy, even a refusal does not mean that nothing has changed.
    pub(super) fn not_deleted(self, error: Error) -> Error {
        if self != Self::Redrive || !is_refusal(&error) {
            return error;
        }
        Error::new(ErrorKind::Unconfirmed, "redrive")
            .with_message("a dead letter was copied to its queue, but could not be deleted")
            .with_source(error)
    }
}

/// The places between which actions move dead letters.
pub(super) struct Actor<'a> {
    pub(super) letters: &'a DeadLetters,
    pub(super) location: &'a Location,
    pub(super) source: &'a dyn MessageSource,
}

impl Actor<'_> {
    /// Deletes a dead letter, after its copy is confirmed if the action needs one.
    pub(super) async fn carry_out(&self, action: Action, delivery: Delivery) -> Result<()> {
        let (Self { letters, location, source }, Delivery { message, receipt }) = (self, delivery);
        match action {
            Action::Redrive => letters.send_again(message).await?,
            Action::MoveToEnd => {
                letters.broker.republish(&location.queue, &location.options, message).await?
            }
            Action::Delete => {}
        }
        source.ack(receipt).await.map_err(|error| action.not_deleted(error))
    }
}

impl DeadLetters {
    /// Publishes a dead letter to its queue, without its record and with the edit.
    pub(super) async fn send_again(&self, message: Message) -> Result<()> {
        let queue = &self.queue;
        // A queue with the name of the topic has never had this message.
        if message.headers().get(DeadLetter::TOPIC).is_some() {
            return Err(Error::new(ErrorKind::Unroutable, "redrive").with_message(format!(
                "dead letters from the topic \"{queue}\" (marked with the header `{}`) cannot be redriven; export \
                 or purge them instead",
                DeadLetter::TOPIC
            )));
        }
        let now = self.broker.clock().wall();
        // One that has expired during the run keeps its deadline, unless the program has asked for those.
        let may_be_late = self.includes_expired || self.filter.asks_for_expired(&message);
        let message = match may_be_late && is_expired_letter(&message, now) {
            true => message.without_deadline(),
            false => message.keeping_deadline(now),
        };
        let headers = DeadLetter::remove_from(message.headers());
        let mut copy = message.with_headers(headers).into_copy();
        if let Some(edit) = &self.edit {
            copy = edit.apply(copy.with_id_origin())?;
        }
        let copy = self.broker.carry_priority(copy, queue);
        self.broker.republish(queue, &self.options, copy).await.map_err(|error| match error.kind() {
            ErrorKind::Unroutable => error.with_fix(
                format!("dead letters cannot be redriven to \"{queue}\", because no queue has that name"),
                Fix::CreateQueue,
            ),
            _ => error,
        })
    }
}
