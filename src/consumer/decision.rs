//! Turns the result of a message into its settlement, and into a verdict on the service behind the handler.
//!
//! The program decides. The readiness and an outage replace only a settlement that the program has left open, and only
//! for a message that may have further calls.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use tracing::Span;

use super::control::Control;
use super::in_flight::{Call, InFlight};
use super::on_result::default_on_result;
use super::reporter::Report;
use super::retry_policy::RetryPolicy;
use super::scheduler::{Comeback, Verdict};
use super::span::{self, LOG};
use crate::error::{Escaped, panic_text};
use crate::handler::{Direction, HandlerError, Outcome, Record};
use crate::message::Message;
use crate::source::{Cause, Nack, Settlement};

/// From this attempt on, a message of a batch runs alone.
const FIRST_ATTEMPT_ALONE: u32 = 3;

pub(super) type OnResult<O> = Arc<dyn Fn(&Result<O, HandlerError>, &Message) -> Settlement + Send + Sync>;

/// The settlement for an outcome, before an outage or the retry policy changes it.
pub(super) struct Decision {
    outcome: Outcome,
    settlement: Settlement,
    /// True for a retryable failure for which the program has chosen no ack, dead letter or delay.
    is_open: bool,
    /// True if the message waits until the call for its earlier delivery ends.
    pub(super) must_wait: bool,
    pub(super) span: Span,
    /// `None` if the handler does not get the message.
    pub(super) record: Option<Arc<Record>>,
}

impl Decision {
    pub(super) fn not_called(nack: Nack) -> Self {
        let (outcome, settlement) = (Outcome::NotCalled, nack.into());
        Self { outcome, settlement, is_open: false, must_wait: false, span: Span::none(), record: None }
    }

    pub(super) fn behind_earlier_delivery() -> Self {
        Self { must_wait: true, ..Self::not_called(Nack::requeue_now("still_running")) }
    }

    pub(super) fn interrupted(span: Span) -> Self {
        Self { outcome: Outcome::Interrupted, span, ..Self::not_called(Nack::requeue_now("shutting_down")) }
    }

    pub(super) fn is_called(&self) -> bool {
        self.record.is_some()
    }
}

/// The user's rules for results of type `O`.
pub(super) struct Decider<O> {
    pub(super) control: Arc<Control>,
    pub(super) on_result: OnResult<O>,
    pub(super) retry_policy: RetryPolicy,
}

impl<O> Decider<O> {
    /// Returns the size of the batch for a message, if it must be smaller than usual.
    ///
    /// A bad message fails its whole batch. Retries in small batches, and then alone, find it with few calls. So it
    /// dead-letters no other message, unless that one has no retries. The same holds for a message whose deliveries end
    /// without a settlement.
    pub(super) fn small_batch(&self, message: &Message, losses: u32) -> Option<usize> {
        match (self.control.rules.batch_size, message.attempt()) {
            (1, _) => None,
            _ if message.unsettled_deliveries().max(losses) >= Message::SUSPICIOUS => Some(1),
            (_, ..=1) => None,
            (size, ..FIRST_ATTEMPT_ALONE) if !self.retry_policy.is_last_attempt(message) => {
                Some(size.isqrt())
            }
            _ => Some(1),
        }
    }

    pub(super) fn decide(&self, decision: &mut Decision, result: Result<O, HandlerError>, message: &Message) {
        let settlement = self.settlement(&result, message);
        let is_default = || settlement == default_on_result(&result);
        let is_open = match (&result, &settlement) {
            (Err(error), Settlement::Nack(Nack::Retry { delay: None, .. })) => error.is_transient(),
            (Err(HandlerError::RetryExhausted { .. }), _) => is_default(),
            _ => false,
        };
        let is_held_by_gate = matches!(result, Err(HandlerError::CircuitOpen { .. }))
            && self.control.circuit_opens_until().is_some()
            && is_default();
        decision.outcome = Outcome::of(&result);
        (decision.settlement, decision.is_open) = if is_held_by_gate {
            // Nothing starts until the circuit closes, which can be earlier than the error says.
            (Nack::requeue_now("circuit_open").into(), false)
        } else if is_open && self.retry_policy.allows_extra_calls(message) && !self.control.is_ready() {
            (Nack::requeue_now("not_ready").into(), false)
        } else {
            (settlement, is_open)
        };
    }

    fn settlement(&self, result: &Result<O, HandlerError>, message: &Message) -> Settlement {
        catch_unwind(AssertUnwindSafe(|| (self.on_result)(result, message))).unwrap_or_else(|panic| {
            let cause = Cause::new("on_result_panic").with_detail(panic_text(panic));
            let (queue, id) = (&*self.control.queue, message.id());
            tracing::error!(target: LOG, queue, id, cause = %Escaped(&cause), "`on_result` panicked");
            Nack::retry(cause).into()
        })
    }

    pub(super) fn verdict(&self, decision: &Decision, in_flight: &InFlight, comeback: Comeback) -> Verdict {
        match &decision.outcome {
            Outcome::Done => Verdict::Success,
            // A handler whose delivery is lost fails because its token is cancelled.
            Outcome::Failed(_) if decision.is_open && !in_flight.lease.is_known_lost() => {
                let is_evidence = matches!(comeback, Comeback::InPlace) || !self.is_known_to_fail(in_flight);
                let comeback = self.retry_policy.allows_extra_calls(&in_flight.message).then_some(comeback);
                Verdict::Failure { comeback, evidence: is_evidence.into() }
            }
            Outcome::NotCalled
            | Outcome::Failed(HandlerError::Validation { direction: Direction::Input, .. }) => {
                Verdict::Skipped
            }
            Outcome::Failed(_) | Outcome::Interrupted => Verdict::Inconclusive,
        }
    }

    /// Returns true if the message has failed alone before. Then its failure says nothing new about the service.
    fn is_known_to_fail(&self, in_flight: &InFlight) -> bool {
        in_flight.notes.has_failed_alone || self.has_failed_alone_before(in_flight.message.attempt())
    }

    /// Returns true if this attempt proves an earlier failure alone. If each delivery is an attempt, none does.
    fn has_failed_alone_before(&self, attempt: u32) -> bool {
        let rules = &self.control.rules;
        rules.has_exact_attempts && attempt > if rules.batch_size == 1 { 1 } else { FIRST_ATTEMPT_ALONE }
    }

    /// Notes a retry. `was_alone` is true if its call had no other message.
    pub(super) fn note_retry(&self, InFlight { message, notes, .. }: &InFlight, was_alone: bool) {
        let needs_note = was_alone && !self.has_failed_alone_before(message.attempt().saturating_add(1));
        if needs_note || notes.losses > 0 {
            self.control.notes.update(message, |notes| {
                notes.has_failed_alone |= needs_note;
                notes.losses = 0;
            });
        }
    }

    /// Applies the delay of an outage, or else the retry policy. Ends the span.
    pub(super) fn conclude(
        &self,
        Decision { outcome, settlement, span, record, .. }: Decision,
        postponed: Option<Duration>,
        in_flight: &InFlight,
        (began, ended): (Instant, Instant),
    ) -> Report {
        let settlement = match (settlement, postponed) {
            (Settlement::Ack, _) => Settlement::Ack,
            (Settlement::Nack(nack), None) => self.retry_policy.apply(nack, &in_flight.message).into(),
            (Settlement::Nack(nack), Some(delay)) => {
                let cause = Cause::new("suspected_outage").with_detail(nack.cause().to_string());
                Nack::requeue_after(delay, cause).into()
            }
        };
        span::record(&span, &outcome, &settlement);
        Report::new(in_flight, outcome, record.map(|record| Call { record, began, ended }), settlement, ended)
    }
}
