//! Calls the handler for a message or a batch.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::{join_all, pending};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::callee::{Callee, Results};
use super::control::Control;
use super::decision::{Decider, Decision};
use super::in_flight::InFlight;
use super::scheduler::Batch;
use super::span::{self, LOG};
use crate::error::{BoxError, Escaped};
use crate::handler::{CircuitBreaker, Context, HandlerError, Record, caught, guarded};
use crate::message::Message;
use crate::source::Nack;
use crate::source::crashes::too_many_deliveries;

pub(super) type Decode<T> = Arc<dyn Fn(&Message) -> Result<T, BoxError> + Send + Sync>;

/// The handler, with the user's rules around it.
pub(super) struct Caller<H: Callee<T>, T> {
    pub(super) control: Arc<Control>,
    pub(super) handler: H,
    pub(super) decode: Decode<T>,
    pub(super) timeout: Option<Duration>,
    pub(super) circuit_breaker: Option<CircuitBreaker>,
    pub(super) decider: Decider<H::Output>,
    /// The parent of all tokens in contexts. Cancelled when a shutdown takes too long.
    pub(super) cancellation: CancellationToken,
    /// Drops the handlers that run.
    pub(super) interrupt: CancellationToken,
}

impl<H: Callee<T>, T: Send + 'static> Caller<H, T> {
    /// Calls the handler once, and keeps the leases in the meantime. Returns a decision for each message.
    pub(super) async fn handle(&self, batch: &[Box<InFlight>], began: Instant) -> Batch<Decision> {
        let (token, mut payloads) = (self.cancellation.child_token(), Batch::new());
        let (mut decisions, mut call) = (Batch::new(), self.control.running.begin(began));
        for in_flight in batch {
            let decision = self.prepare(in_flight, &token, began, &mut payloads);
            // At once, because a later message of this batch can be its next delivery.
            if decision.is_called() {
                call.add(in_flight);
            }
            decisions.push(decision);
        }
        let called = || batch.iter().zip(&decisions).filter(|(_, decision)| decision.is_called());
        let span = match called().next() {
            None => return decisions,
            Some((_, only)) if payloads.len() == 1 => only.span.clone(),
            Some(_) => span::of_batch(&self.control, called().map(|(_, decision)| &decision.span)),
        };
        let mut results = {
            let messages = || called().map(|(in_flight, _)| &**in_flight);
            let leases = async { keep_leases(&self.control, messages().collect(), &token, began).await };
            let call = pin!(self.call(&mut payloads, &token));
            tokio::select! {
                biased;
                results = call.instrument(span) => results,
                () = self.interrupt.cancelled() => Batch::new(),
                () = leases => Batch::new(),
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
        if let Some(loss) = in_flight.loss {
            // The broker delivers earlier messages of its key again, too. They must be handled first.
            return Decision::not_called(Nack::requeue_now(loss.code()));
        }
        if let Some(nack) = too_many_deliveries(message, in_flight.notes.losses, source.capabilities()) {
            return Decision::not_called(nack);
        }
        if self.control.running.has_earlier_delivery(in_flight) {
            return Decision::behind_earlier_delivery();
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
        // A shutdown has caused such a failure, so the message stays interrupted, and is requeued.
        let is_cut_short = matches!(&result, Err(error) if error.is_transient() || matches!(error, HandlerError::NotRunning));
        if !(is_cut_short && self.cancellation.is_cancelled()) {
            self.decider.decide(decision, result, message);
        }
    }
}

/// Keeps the leases of a call. Cancels its token when the broker takes a message back. Never returns.
async fn keep_leases(control: &Control, batch: Batch<&InFlight>, token: &CancellationToken, began: Instant) {
    let is_logged = &AtomicBool::new(false);
    let keep = batch.into_iter().map(|InFlight { message, lease, .. }| async move {
        let loss = lease.keep().await;
        token.cancel();
        if !is_logged.swap(true, Ordering::Relaxed) {
            let (queue, handler, after) = (&*control.queue, &*control.handler_name, control.clock.now() - began);
            tracing::warn!(
                target: LOG, queue, handler, id = message.id(), ?after, cause = loss.code(),
                "a handler is cancelled, because the broker has taken its message back: {}", Escaped(loss.explanation())
            );
        }
    });
    join_all(keep).await;
    pending().await
}
