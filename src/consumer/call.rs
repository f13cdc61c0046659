//! Calls the handler for a message or a batch, and turns each result into a settlement.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use super::callee::{Callee, Results};
use super::control::Control;
use super::in_flight::{Call, InFlight};
use super::reporter::Report;
use super::retry_policy::RetryPolicy;
use super::scheduler::{Batch, Comeback, Verdict};
use super::span::{self, LOG};
use crate::error::BoxError;
use crate::handler::{
    CircuitBreaker, Context, Direction, HandlerError, Outcome, Record, caught, guarded, panic_text,
};
use crate::message::Message;
use crate::source::{Cause, Nack, Settlement};

/// After this many unsettled deliveries, a message is dead-lettered.
const HOPELESS: u32 = 20;

/// The largest number of deliveries, for brokers that count nothing else. It is high, because retries, requeues and
/// crashes all count.
const MOST_DELIVERIES: u32 = 1_000;

pub(super) type Decode<T> = Arc<dyn Fn(&Message) -> Result<T, BoxError> + Send + Sync>;
pub(super) type OnResult<O> = Arc<dyn Fn(&Result<O, HandlerError>, &Message) -> Settlement + Send + Sync>;

pub(super) fn is_suspect(message: &Message) -> bool {
    message.unsettled_deliveries() >= Message::SUSPICIOUS
}

/// The handler, with the user's rules around it.
pub(super) struct Caller<H: Callee<T>, T> {
    pub(super) control: Arc<Control>,
    pub(super) handler: H,
    pub(super) decode: Decode<T>,
    pub(super) timeout: Option<Duration>,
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
    /// `None` if the handler does not get the message.
    record: Option<Arc<Record>>,
}

impl Decision {
    fn not_called(nack: Nack) -> Self {
        Self { outcome: Outcome::NotCalled, settlement: nack.into(), span: Span::none(), record: None }
    }

    fn interrupted(span: Span) -> Self {
        Self { outcome: Outcome::Interrupted, span, ..Self::not_called(Nack::requeue_now("shutting_down")) }
    }

    pub(super) fn is_called(&self) -> bool {
        self.record.is_some()
    }

    pub(super) fn verdict(&self, comeback: Comeback) -> Verdict {
        // A delay that the user asked for is no failure.
        let costs_attempt = matches!(
            self.settlement,
            Settlement::Nack(Nack::Retry { delay: None, .. } | Nack::DeadLetter { .. })
        );
        match &self.outcome {
            Outcome::Done => Verdict::Success,
            Outcome::Failed(error) if error.is_transient() && costs_attempt => {
                Verdict::Failure { comeback, weight: 1 }
            }
            Outcome::NotCalled
            | Outcome::Failed(HandlerError::Validation { direction: Direction::Input, .. }) => {
                Verdict::Skipped
            }
            Outcome::Failed(_) | Outcome::Interrupted => Verdict::Inconclusive,
        }
    }
}

impl<H: Callee<T>, T: Send + 'static> Caller<H, T> {
    /// Returns the size of the batch for a message, if it must be smaller than usual.
    ///
    /// A bad message fails its whole batch. Retries in small batches, and then alone, find it with few calls. So it
    /// dead-letters no other message, unless that one has no retries.
    pub(super) fn small_batch(&self, message: &Message) -> Option<usize> {
        match (self.control.rules.batch_size, message.attempt()) {
            (1, _) => None,
            _ if is_suspect(message) => Some(1),
            (_, ..=1) => None,
            (size, 2) if !self.retry_policy.is_last_attempt(message) => Some(size.isqrt()),
            _ => Some(1),
        }
    }

    /// Calls the handler once, and keeps the leases in the meantime. Returns a decision for each message.
    pub(super) async fn handle(&self, batch: &[Box<InFlight>], began: Instant) -> Batch<Decision> {
        let (token, mut payloads) = (self.cancellation.child_token(), Batch::new());
        let mut decisions = Batch::new();
        for in_flight in batch {
            decisions.push(self.prepare(in_flight, &token, began, &mut payloads));
        }
        let called = || batch.iter().zip(&decisions).filter(|(_, decision)| decision.is_called());
        let span = match called().next() {
            None => return decisions,
            Some((_, only)) if payloads.len() == 1 => only.span.clone(),
            Some(_) => span::of_batch(&self.control, called().map(|(_, decision)| &decision.span)),
        };
        let leases = async { join_all(called().map(|(in_flight, _)| in_flight.lease.keep(&token))).await };
        let mut results = {
            let call = pin!(self.call(&mut payloads, &token));
            tokio::select! {
                biased;
                results = call.instrument(span) => results,
                () = self.interrupt.cancelled() => Batch::new(),
                _ = leases => Batch::new(),
            }
        };
        let called = batch.iter().zip(&mut decisions).filter(|(_, decision)| decision.is_called());
        for ((in_flight, decision), result) in called.zip(results.drain(..)) {
            self.decide(decision, result, &in_flight.message);
        }
        decisions
    }

    /// Adds a message to the `payloads` if the handler can take it. Returns the decision that holds without a result.
    fn prepare(
        &self,
        in_flight: &InFlight,
        token: &CancellationToken,
        began: Instant,
        payloads: &mut Batch<(T, Context)>,
    ) -> Decision {
        let (Control { source, queue, clock, .. }, message) = (&*self.control, &in_flight.message);
        if let Some(cause) = in_flight.loss {
            // The broker delivers earlier messages of its key again, too. They must be handled first.
            return Decision::not_called(Nack::requeue_now(cause));
        }
        if let Some(detail) = self.too_many_deliveries(message) {
            return Decision::not_called(Nack::dead_letter(
                Cause::new("too_many_deliveries").with_detail(detail),
            ));
        }
        let mut decision = Decision::interrupted(span::of_message(&self.control, message));
        let decode = || caught(|| (self.decode)(message))?.map_err(HandlerError::invalid_input);
        match decision.span.in_scope(decode) {
            Ok(payload) => {
                let record = Record::new(source.system(), began.saturating_duration_since(in_flight.since));
                decision.record = Some(Arc::clone(&record));
                let context = Context::for_queue(
                    Arc::clone(queue),
                    message.clone(),
                    token.clone(),
                    Arc::clone(clock),
                    record,
                );
                payloads.push((payload, context));
            }
            Err(error) => self.decide(&mut decision, Err(error), message),
        }
        decision
    }

    fn too_many_deliveries(&self, message: &Message) -> Option<String> {
        let (unsettled, deliveries) = (message.unsettled_deliveries(), message.attempt());
        if unsettled >= HOPELESS {
            return Some(format!("{unsettled} deliveries ended with a crash or a lost connection"));
        }
        let is_over = deliveries > MOST_DELIVERIES && !self.control.source.capabilities().exact_attempts;
        is_over.then(|| format!("{deliveries} deliveries"))
    }

    /// Calls the handler within the circuit breaker and the time limit.
    async fn call(
        &self,
        payloads: &mut Batch<(T, Context)>,
        token: &CancellationToken,
    ) -> Results<H::Output> {
        let (clock, count) = (&*self.control.clock, payloads.len());
        let for_all = |error: HandlerError| (0..count).map(|_| Err(error.clone())).collect();
        let admitted = match self.circuit_breaker.as_ref().map(|breaker| breaker.admit(clock)).transpose() {
            Ok(admitted) => admitted,
            Err(open) => return for_all(open),
        };
        let results = guarded(|| self.handler.call(payloads, token), self.timeout, clock, token).await;
        let results = results.unwrap_or_else(for_all);
        if let Some(admitted) = admitted
            && let Some(telling) =
                results.iter().min_by_key(|result| result.as_ref().err().map(|error| !error.is_transient()))
        {
            admitted.finish(telling);
        }
        results
    }

    fn decide(&self, decision: &mut Decision, result: Result<H::Output, HandlerError>, message: &Message) {
        let is_transient = matches!(&result, Err(error) if error.is_transient());
        // A failure after a cancellation does not count as an attempt: the message is requeued.
        if (is_transient || matches!(result, Err(HandlerError::NotRunning)))
            && self.cancellation.is_cancelled()
        {
            return;
        }
        decision.settlement = match is_transient && !self.control.is_ready() {
            true => Nack::requeue_now("not_ready").into(),
            false => self.settlement(&result, message),
        };
        decision.outcome = Outcome::of(&result);
    }

    fn settlement(&self, result: &Result<H::Output, HandlerError>, message: &Message) -> Settlement {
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
        Decision { outcome, settlement, span, record }: Decision,
        postponed: Option<Duration>,
        in_flight: &InFlight,
        (began, ended): (Instant, Instant),
    ) -> Report {
        let message = in_flight.message.clone();
        let settlement = match (settlement, postponed) {
            (Settlement::Ack, _) => Settlement::Ack,
            (Settlement::Nack(nack), None) => self.retry_policy.apply(nack, &message).into(),
            (Settlement::Nack(nack), Some(delay)) => {
                let cause = Cause::new("suspected_outage").with_detail(nack.cause().to_string());
                Nack::requeue_after(delay, cause).into()
            }
        };
        span::record(&span, &outcome, &settlement);
        let (call, handling) = (
            record.map(|record| Call { record, began, ended }),
            ended.saturating_duration_since(in_flight.since),
        );
        Report { message, outcome, call, settlement, handling, finished: ended }
    }
}
