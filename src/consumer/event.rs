use std::sync::Arc;
use std::time::Duration;

use crate::error::Error;
use crate::handler::HandlerError;
use crate::message::Message;
use crate::source::{Nack, Settlement};

/// The result of one delivery. Consumers emit one event per delivery, after its settlement, and one for each
/// [retry in place](super::QueueConsumer::retry_in_place).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct ConsumerEvent {
    /// The name of the queue.
    pub queue: Arc<str>,
    /// The message, with its id and attempt.
    pub message: Message,
    /// The result of the handler.
    pub outcome: Outcome,
    /// The settlement that followed from the outcome.
    pub settlement: Settlement,
    /// The error, if the settlement failed. The message may then be delivered again.
    pub settle_error: Option<Error>,
    /// The time from receiving the message to the end of the handler. Includes the wait for earlier messages of the
    /// same key.
    pub handling: Duration,
    /// The time from the end of the handler to the end of the settlement.
    pub settling: Duration,
}

impl ConsumerEvent {
    /// Returns true if the message is gone from the queue: acked, or moved to the dead-letter queue.
    pub fn is_final(&self) -> bool {
        let done = matches!(self.settlement, Settlement::Ack | Settlement::Nack(Nack::DeadLetter { .. }));
        done && self.settle_error.is_none()
    }
}

/// The result of a handler.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Outcome {
    /// The handler succeeded.
    Done,
    /// The handler failed, a policy refused the call, or the payload could not be decoded.
    Failed(HandlerError),
    /// The handler was not called. The cause of the [`settlement`](ConsumerEvent::settlement) says why, such as
    /// `paused`, `lease_lost` or `too_many_deliveries`.
    NotCalled,
    /// The handler did not finish before a shutdown: it was dropped, or it failed after it was cancelled.
    Interrupted,
}

impl Outcome {
    /// Returns a short name for logs and metric labels, such as `done`.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Done => "done",
            Self::Failed(error) => error.name(),
            Self::NotCalled => "not_called",
            Self::Interrupted => "interrupted",
        }
    }
}
