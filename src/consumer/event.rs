//! The event that a consumer emits for each delivery. `report.rs` creates it.

use std::fmt::{self, Write as _};
use std::sync::Arc;
use std::time::Duration;

use crate::error::{Error, OneLine};
use crate::handler::{CallEvent, Outcome};
use crate::message::Message;
use crate::source::{Nack, Settlement};

/// The result of one delivery. Consumers emit one event per delivery, after its settlement, and one for each
/// [retry in place](super::QueueConsumer::ordered_by).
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
    /// The time from the publish, or from the end of its delay, to the start of the handler.
    ///
    /// Only for the call of a first attempt. It compares the clock of this machine with that of the broker or the publisher.
    /// On RabbitMQ, it needs the property `timestamp`, which windlass sets. Over `amqp://`, that has whole seconds, so the
    /// wait is up to a second too long. On SQS, it includes the delay.
    pub waited: Option<Duration>,
    /// The time from receiving the message to the end of the handler. Includes the wait for its key, for the rate limit
    /// and for its batch.
    pub handling: Duration,
    /// The time from the end of the handler to the end of the settlement.
    pub settling: Duration,
    /// The call of the handler, with the fields that it has set. `None` if the handler was not called.
    pub call: Option<CallEvent>,
    /// The kind of the message, if the handler is a router and has found one.
    pub kind: Option<Arc<str>>,
    /// The kind if it has a route, or else `other`. Producers choose the kinds, and could create labels without end.
    #[cfg_attr(not(feature = "metrics"), allow(dead_code))]
    pub(crate) route: Option<Arc<str>>,
}

impl ConsumerEvent {
    /// Returns true if the message is gone from the queue: acked, moved to the dead-letter queue, or
    /// [discarded](crate::source::SourceOptions::with_discard_dead_letters).
    pub fn is_final(&self) -> bool {
        let done = matches!(self.settlement, Settlement::Ack | Settlement::Nack(Nack::DeadLetter { .. }));
        done && self.settle_error.is_none()
    }
}

/// Prints one line, without timestamps.
impl fmt::Display for ConsumerEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (mut line, id, attempt) = (OneLine(f), self.message.id(), self.message.attempt());
        write!(
            line,
            "{} {id} attempt {attempt}: {} -> {}",
            self.queue,
            self.outcome.name(),
            self.settlement
        )?;
        if let Some(kind) = &self.kind {
            write!(line, " kind={kind:?}")?;
        }
        if let Some(error) = &self.settle_error {
            write!(line, ", not settled: {}", error.kind())?;
        }
        self.call.iter().try_for_each(|call| call.write_fields(&mut line))
    }
}
