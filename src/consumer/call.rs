//! Calls the handler for one message, and turns its result into a settlement.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio_util::sync::CancellationToken;
use tracing::field::Empty;
use tracing::{Instrument, Span};

use super::control::Control;
use super::event::Outcome;
use super::in_flight::InFlight;
use super::retry_policy::RetryPolicy;
use super::scheduler::{Comeback, Verdict};
use crate::error::BoxError;
use crate::handler::{CircuitBreaker, Context, Direction, Handler, HandlerError, call, panic_text};
use crate::message::Message;
use crate::message::trace::set_sender;
use crate::source::{Cause, Nack, Settlement};

/// After this many unsettled deliveries, a message is dead-lettered.
const HOPELESS: u32 = 20;

/// The largest number of deliveries, for brokers that count nothing else. It is high, because retries, requeues and
/// crashes all count.
const MOST_DELIVERIES: u32 = 1_000;

const LOG: &str = "windlass::consumer::worker";

pub(super) type Decode<T> = Arc<dyn Fn(&Message) -> Result<T, BoxError> + Send + Sync>;
pub(super) type OnResult<O> = Arc<dyn Fn(&Result<O, HandlerError>, &Message) -> Settlement + Send + Sync>;

pub(super) fn is_suspect(message: &Message) -> bool {
    message.unsettled_deliveries() >= Message::SUSPICIOUS
}

/// The handler, with the user's rules around it.
pub(super) struct Caller<H: Handler<T>, T> {
    pub(super) control: Arc<Control>,
    pub(super) handler: H,
    pub(super) decode: Decode<T>,
    pub(super) circuit_breaker: Option<CircuitBreaker>,
    pub(super) on_result: OnResult<H::Output>,
    pub(super) retry_policy: RetryPolicy,
    /// The parent of all tokens in contexts. Cancelled when a shutdown takes too long.
    pub(super) cancellation: CancellationToken,
    /// Drops the handlers that run.
    pub(super) interrupt: CancellationToken,
}

/// The settlement for an outcome, before an outage or the retry policy changes it.
pub(super) struct Decision {
    outcome: Outcome,
    settlement: Settlement,
    span: Span,
}

impl Decision {
    pub(super) fn not_called(nack: Nack) -> Self {
        Self { outcome: Outcome::NotCalled, settlement: nack.into(), span: Span::none() }
    }

    pub(super) fn verdict(&self, comeback: Comeback) -> Verdict {
        // A delay that the user asked for is no failure.
        let costs_attempt = matches!(
            self.settlement,
            Settlement::Nack(Nack::Retry { delay: None, .. } | Nack::DeadLetter { .. })
        );
        match &self.outcome {
            Outcome::Done => Verdict::Success,
            Outcome::Failed(error) if error.is_transient() && costs_attempt => Verdict::Failure(comeback),
            Outcome::NotCalled
            | Outcome::Failed(HandlerError::Validation { direction: Direction::Input, .. }) => {
                Verdict::Skipped
            }
            Outcome::Failed(_) | Outcome::Interrupted => Verdict::Inconclusive,
        }
    }
}

impl<H: Handler<T>, T: Send + 'static> Caller<H, T> {
    /// Calls the handler, and keeps the lease of the message in the meantime.
    pub(super) async fn handle(&self, in_flight: &InFlight) -> Decision {
        let message = &in_flight.message;
        if let Some(detail) = self.too_many_deliveries(message) {
            return Decision::not_called(Nack::dead_letter(
                Cause::new("too_many_deliveries").with_detail(detail),
            ));
        }
        let (span, token) = (self.span(message), self.cancellation.child_token());
        let result = tokio::select! {
            biased;
            result = self.call(message, &token).instrument(span.clone()) => result,
            () = in_flight.lease.keep(&token) => None,
        };
        let (settlement, outcome) = match result {
            Some(result) => {
                (self.decide(&result, message), result.map_or_else(Outcome::Failed, |_| Outcome::Done))
            }
            None => (Nack::requeue_now("shutting_down").into(), Outcome::Interrupted),
        };
        Decision { outcome, settlement, span }
    }

    fn too_many_deliveries(&self, message: &Message) -> Option<String> {
        let (unsettled, deliveries) = (message.unsettled_deliveries(), message.attempt());
        if unsettled >= HOPELESS {
            return Some(format!("{unsettled} deliveries ended with a crash or a lost connection"));
        }
        let is_over = deliveries > MOST_DELIVERIES && !self.control.source.capabilities().exact_attempts;
        is_over.then(|| format!("{deliveries} deliveries"))
    }

    /// Decodes the payload and calls the handler. Returns `None` if a shutdown interrupted it.
    async fn call(
        &self,
        message: &Message,
        token: &CancellationToken,
    ) -> Option<Result<H::Output, HandlerError>> {
        let (queue, clock) = (Arc::clone(&self.control.queue), Arc::clone(&self.control.clock));
        let context = Context::for_queue(queue, message.clone(), token.clone(), clock);
        let call = async {
            let payload = (self.decode)(message).map_err(HandlerError::invalid_input)?;
            let Some(breaker) = &self.circuit_breaker else {
                return self.handler.handle_owned(payload, context).await;
            };
            let admitted = breaker.admit(&*self.control.clock)?;
            let result = call(async { self.handler.handle_owned(payload, context).await }).await;
            admitted.finish(&result);
            result
        };
        let result = tokio::select! {
            biased;
            result = AssertUnwindSafe(call).catch_unwind() => result,
            () = self.interrupt.cancelled() => return None,
        };
        let result = result.unwrap_or_else(|panic| Err(HandlerError::from_panic(panic)));
        // A failure after a cancellation does not count as an attempt: the message is requeued.
        let interrupted = self.cancellation.is_cancelled()
            && matches!(&result, Err(error) if error.is_transient() || matches!(error, HandlerError::NotRunning));
        (!interrupted).then_some(result)
    }

    fn decide(&self, result: &Result<H::Output, HandlerError>, message: &Message) -> Settlement {
        if matches!(result, Err(error) if error.is_transient()) && !self.control.is_ready() {
            return Nack::requeue_now("not_ready").into();
        }
        catch_unwind(AssertUnwindSafe(|| (self.on_result)(result, message))).unwrap_or_else(|panic| {
            let cause = Cause::new("on_result_panic").with_detail(panic_text(panic));
            let (queue, id) = (&self.control.queue, message.id());
            tracing::error!(target: LOG, %queue, id, %cause, "`on_result` panicked");
            Nack::retry(cause).into()
        })
    }

    /// Applies the delay of an outage, or else the retry policy. Ends the span.
    pub(super) fn conclude(
        &self,
        decision: Decision,
        postponed: Option<Duration>,
        message: &Message,
    ) -> (Outcome, Settlement) {
        let settlement = match (decision.settlement, postponed) {
            (Settlement::Ack, _) => Settlement::Ack,
            (Settlement::Nack(nack), None) => self.retry_policy.apply(nack, message).into(),
            (Settlement::Nack(nack), Some(delay)) => {
                let cause = Cause::new("suspected_outage").with_detail(nack.cause().to_string());
                Nack::requeue_after(delay, cause).into()
            }
        };
        record(&decision.span, &decision.outcome, &settlement);
        (decision.outcome, settlement)
    }

    fn span(&self, message: &Message) -> Span {
        let span = tracing::info_span!(
            target: LOG,
            "process",
            otel.name = %format_args!("process {}", self.control.queue),
            otel.kind = "consumer",
            otel.status_code = Empty,
            messaging.system = self.control.source.system(),
            messaging.operation.name = "process",
            messaging.operation.type = "process",
            messaging.destination.name = %self.control.queue,
            messaging.message.id = message.id(),
            messaging.message.conversation_id = message.correlation_id(),
            messaging.message.body.size = message.body().len(),
            error.type = Empty,
            windlass.attempt = message.attempt(),
            windlass.outcome = Empty,
            windlass.settlement = Empty,
        );
        set_sender(&span, message);
        span
    }
}

fn record(span: &Span, outcome: &Outcome, settlement: &Settlement) {
    if span.is_disabled() {
        return;
    }
    span.record("windlass.outcome", outcome.name());
    span.record("windlass.settlement", tracing::field::display(settlement));
    if let Outcome::Failed(error) = outcome {
        span.record("error.type", error.name());
        span.record("otel.status_code", "ERROR");
    }
}
