//! The things that a run can do with a received dead letter.

use super::Location;
use crate::broker::Broker;
use crate::error::{Error, ErrorKind, Result};
use crate::source::{DeadLetter, Delivery, MessageSource, SourceOptions};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    Redrive,
    Delete,
    /// Makes room for dead letters that are still to be seen.
    MoveToEnd,
}

/// The places between which actions move dead letters.
pub(super) struct Actor<'a> {
    pub(super) broker: &'a Broker,
    pub(super) queue: &'a str,
    pub(super) options: &'a SourceOptions,
    pub(super) location: &'a Location,
    pub(super) source: &'a dyn MessageSource,
}

impl Actor<'_> {
    /// Deletes a dead letter, after its copy is confirmed if the action needs one.
    pub(super) async fn carry_out(&self, action: Action, delivery: Delivery) -> Result<()> {
        let (Self { broker, queue, options, location, source }, Delivery { message, receipt }) =
            (self, delivery);
        match action {
            // A queue with the name of the topic has never had this message.
            Action::Redrive if message.headers().get(DeadLetter::TOPIC).is_some() => {
                return Err(Error::new(ErrorKind::Unroutable, "redrive").with_message(format!(
                    "the dead letters of the topic \"{queue}\" cannot be redriven; export and purge those with the header `{}`",
                    DeadLetter::TOPIC
                )));
            }
            Action::Redrive => {
                let headers = DeadLetter::remove_from(message.headers());
                let published = broker.republish(queue, options, message.with_headers(headers).into_copy());
                published.await.map_err(|error| match error.kind() {
                    ErrorKind::Unroutable => error.with_message(format!(
                        "queue \"{queue}\" does not exist; if it is a topic, its dead letters cannot be redriven"
                    )),
                    _ => error,
                })?;
            }
            Action::MoveToEnd => broker.republish(&location.queue, &location.options, message).await?,
            Action::Delete => {}
        }
        source.ack(receipt).await
    }
}
