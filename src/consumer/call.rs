//! Calls the handler for a message or a batch, within its circuit breaker, timeout and tracing span.
//!
//! A worker calls [`Caller::handle`] without the consumer's lock, between `lifecycle::start` and `lifecycle::end`. It
//! leaves a verdict on each message, and settles none: `settle.rs` does that.

use std::future::poll_fn;
use std::iter::repeat_n;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::Arc;

use futures::future::select;
use futures::poll;
use tokio_util::sync::CancellationToken;
use tracing::Span;
use tracing::field::{Empty, display};

use super::control::Control;
use super::erased_handler::{ErasedHandler, Results};
use super::in_flight::{Batch, InFlight};
use super::lifecycle::{self, LOG};
use super::on_result::{OnResult, Output, default_on_error};
use super::verdict::Verdict;
use crate::error::warnings::limited_error;
use crate::error::{Escaped, panic_text};
use crate::handler::{BatchResult, CircuitBreaker, Context, HandlerError, Origin, Outcome, Record, guarded};
use crate::message::Message;
use crate::message::trace::{Spans, set_sender};
use crate::source::{Cause, Nack, Settlement};

/// The result for one message.
struct Ended {
    result: Result<Output, HandlerError>,
    /// False if the message has not reached the handler, as when it has no valid payload.
    is_handled: bool,
}

/// The handler, with the user's rules around it.
pub(super) struct Caller {
    pub(super) control: Arc<Control>,
    pub(super) handler: Box<dyn ErasedHandler>,
    pub(super) circuit_breaker: Option<CircuitBreaker>,
    pub(super) on_result: Option<OnResult>,
}

impl Caller {
    /// Calls the handler once, with the messages that [may reach it](lifecycle::start). Gives each its verdict.
    pub(super) async fn handle(&self, batch: &mut [Box<InFlight>], origin: &Arc<Origin>) {
        // The token of the first message is that of the whole call.
        let Some(first) = batch.iter().find_map(|in_flight| in_flight.call.record.clone()) else {
            return;
        };
        let token = (self.control.rules.batch_size > 1).then(|| first.token(&origin.shutdown));
        let mut contexts = Batch::with_capacity(batch.len());
        batch.iter().for_each(|in_flight| self.begin(in_flight, origin, token, &mut contexts));
        let (span, mut results) = (begin_span(&self.control, batch), Batch::new());
        {
            let mut call = pin!(self.call(&mut contexts, &first, &mut results));
            // `instrument` would enter the span once more, only to drop the future.
            let mut call = poll_fn(|context| {
                let _entered = span.as_ref().map(Span::enter);
                call.as_mut().poll(context)
            });
            if poll!(&mut call).is_pending() {
                select(call, pin!(self.control.interrupt.cancelled())).await;
            }
        }
        // A handler that has asked for its token may have stopped early at its cancellation, whatever it returns.
        let mut records = batch.iter().filter_map(|in_flight| in_flight.call.record.as_deref());
        let may_have_given_up =
            records.any(Record::is_token_watched) && first.is_told_to_stop(&origin.shutdown);
        let mut first_failed = None;
        results.reverse();
        for in_flight in batch.iter_mut().filter(|in_flight| in_flight.call.is_made) {
            // An interrupted call has no results.
            let ended = results.pop();
            if ended.as_ref().is_some_and(|ended| !ended.is_handled) {
                (in_flight.call.is_made, in_flight.call.record) = (false, None);
            }
            in_flight.verdict = match ended.map(|ended| ended.result) {
                Some(Ok(_)) if self.on_result.is_none() && in_flight.call.is_made => {
                    Verdict::new(Outcome::Done, Settlement::Ack)
                }
                Some(result) if !self.is_cut_short(&result) => {
                    self.decide(in_flight, result, &first, &mut first_failed)
                }
                _ => Verdict::interrupted(Outcome::Interrupted),
            };
            if may_have_given_up && in_flight.call.is_made {
                self.keep_message(&mut in_flight.verdict);
            }
            end_span(in_flight);
        }
    }

    /// Adds the context of a message, if it may reach the handler. All messages of a batch share `token`.
    fn begin(
        &self,
        in_flight: &InFlight,
        origin: &Arc<Origin>,
        token: Option<&CancellationToken>,
        contexts: &mut Batch<Context>,
    ) {
        let Some(record) = in_flight.call.record.clone() else { return };
        lifecycle::announce(&self.control, in_flight);
        let InFlight { message, place, .. } = in_flight;
        let route = self.control.routes.as_ref().and_then(|routes| routes.found(place.route));
        contexts.push(Context::for_queue(message.clone(), Arc::clone(origin), record, token.cloned(), route));
    }

    /// Decodes and calls within the circuit breaker and the timeout. Adds a result for each context.
    async fn call(&self, contexts: &mut Batch<Context>, first: &Record, results: &mut Batch<Ended>) {
        let (Control { clock, shutdown, rules, .. }, count) = (&*self.control, contexts.len());
        // A retry of several messages counts like a first attempt, or one failed batch could become hundreds of calls.
        let is_retry = || matches!(&contexts[..], [only] if only.attempt() > 1);
        let admitted = self.circuit_breaker.as_ref().map(|breaker| breaker.admit(is_retry(), &**clock));
        let admitted = match admitted.transpose() {
            Ok(admitted) => admitted,
            Err(open) => return spread(Err(open), count, results),
        };
        let mut failures = Vec::new();
        let call = self.handler.call(contexts, &mut failures);
        let has_own_timeout = || first.route_timeout().is_some();
        let cancel = || first.token(shutdown).cancel();
        let result = guarded(|| call, rules.call_timeout, &**clock, has_own_timeout, cancel).await;
        spread(result, count - failures.len(), results);
        for (place, error) in failures {
            results.insert(place, Ended { result: Err(error), is_handled: false });
        }
        if let [only] = &mut results[..] {
            only.is_handled &= first.is_handled();
        }
        // A message that a router has ignored says nothing about the service.
        let relevant = results.iter().filter(|ended| ended.is_handled || ended.result.is_err());
        // The breaker gets one result for the call. A success comes first, and then a transient error.
        if let Some(admitted) = admitted
            && let Some(relevant) =
                relevant.min_by_key(|ended| ended.result.as_ref().err().map(|error| !error.is_transient()))
        {
            admitted.finish(&relevant.result);
        }
    }

    /// Replaces an ack or a dead letter with a requeue, after the call was cancelled. A handler that stops at its
    /// cancellation token can return any result, so only another call shows whether the work is done.
    #[cold]
    fn keep_message(&self, verdict: &mut Verdict) {
        if verdict.returning().is_none() {
            let cause = if self.control.shutdown.is_cancelled() { "shutting_down" } else { "cancelled" };
            *verdict = Verdict::new(Outcome::Interrupted, Nack::requeue_now(cause));
        }
    }

    /// Returns true if a shutdown has caused this failure, so that it says nothing about the message.
    fn is_cut_short(&self, result: &Result<Output, HandlerError>) -> bool {
        matches!(result, Err(error) if error.is_transient() || matches!(error, HandlerError::NotRunning))
            && self.control.shutdown.is_cancelled()
    }

    /// Returns the verdict for a result. `first_failed` is the first failed message of the batch, whose jitter all share.
    fn decide(
        &self,
        in_flight: &InFlight,
        result: Result<Output, HandlerError>,
        call: &Record,
        first_failed: &mut Option<Message>,
    ) -> Verdict {
        // A router ignores some kinds without a call.
        let is_ignored = result.is_ok() && !in_flight.call.is_made;
        let outcome = if is_ignored { Outcome::NotCalled } else { Outcome::of(&result) };
        let chosen = self.choose(result, &in_flight.message);
        if matches!(chosen, Settlement::Ack) {
            return Verdict::new(outcome, chosen);
        }
        let first_failed = first_failed.get_or_insert_with(|| in_flight.message.clone());
        let route = call.route_policy();
        let retries =
            route.as_ref().and_then(|route| route.retries.as_ref()).unwrap_or(&self.control.retry_policy);
        self.control.decide(in_flight, outcome, chosen, Some(retries), Some(first_failed))
    }

    /// Asks `on_result`, or the default mapping, for the settlement of a result.
    fn choose(&self, result: Result<Output, HandlerError>, message: &Message) -> Settlement {
        let Some(on_result) = &self.on_result else {
            return result.as_ref().map_or_else(default_on_error, |_| Settlement::Ack);
        };
        catch_unwind(AssertUnwindSafe(|| on_result(result, message))).unwrap_or_else(|panic| {
            let Control { warnings, clock, queue, .. } = &*self.control;
            let cause = Cause::new("on_result_panic").with_detail(panic_text(panic));
            limited_error!(
                warnings.on_result_panics, clock.now(), target: LOG, queue = &**queue, id = message.id(),
                cause = %Escaped(&cause),
                "`on_result` panicked, so the message is treated as failed and follows the retry policy"
            );
            Nack::retry(cause).into()
        })
    }
}

/// Turns the result of a call into one for `each` of its `count` payloads.
#[inline]
fn spread(result: Result<Results, HandlerError>, count: usize, each: &mut Batch<Ended>) {
    let handled = |result| Ended { result, is_handled: true };
    let erase = |result: Result<(), HandlerError>| handled(result.map(|()| Box::new(()) as Output));
    let for_all = match result {
        Ok(Results::None) => return,
        Ok(Results::One(output)) => return each.push(handled(Ok(output))),
        Ok(Results::Batch(BatchResult::Each(results))) if results.len() == count => {
            return each.extend(results.into_iter().map(erase));
        }
        Ok(Results::Batch(BatchResult::Each(results))) => Err(HandlerError::failed(format!(
            "the handler returned {} results for {count} payloads; return one result per payload, or a \
             single result for the whole batch",
            results.len()
        ))),
        Ok(Results::Batch(BatchResult::All(result))) => result,
        Err(error) => Err(error),
    };
    each.extend(repeat_n(for_all, count).map(erase));
}

macro_rules! process_span {
    ($control:expr, $($fields:tt)+) => {
        tracing::info_span!(
            target: LOG,
            "process",
            otel.name = %Escaped(format_args!("process {}", $control.queue)),
            otel.kind = "consumer",
            otel.status_code = Empty,
            messaging.system = $control.system,
            messaging.operation.name = "process",
            messaging.operation.type = "process",
            messaging.destination.name = %Escaped(&$control.queue),
            $($fields)+
        )
    };
}

/// Returns the span for a call of these messages. With full spans, each message keeps one of its own until its verdict.
///
/// The span of a batch links to them, and the call of a single message runs in that of the message.
#[inline]
fn begin_span(control: &Control, batch: &mut [Box<InFlight>]) -> Option<Span> {
    match Spans::wanted() {
        Spans::None => None,
        spans => Some(call_span(control, spans, batch)),
    }
}

fn call_span(control: &Control, spans: Spans, batch: &mut [Box<InFlight>]) -> Span {
    let mut called = Batch::from_iter(batch.iter_mut().filter(|in_flight| in_flight.call.is_made));
    match (spans, &mut called[..]) {
        (Spans::Full, [only]) => {
            let span = message_span(control, &only.message);
            only.call.span = Some(Box::new(span.clone()));
            span
        }
        (Spans::Full, all) => {
            let span = process_span!(control, messaging.batch.message_count = all.len());
            for in_flight in all {
                let own = message_span(control, &in_flight.message);
                span.follows_from(&own);
                in_flight.call.span = Some(Box::new(own));
            }
            span
        }
        (_, [only]) => tracing::info_span!(target: LOG, "process", messaging.message.id = only.message.id()),
        (_, all) => tracing::info_span!(target: LOG, "process", messaging.batch.message_count = all.len()),
    }
}

fn message_span(control: &Control, message: &Message) -> Span {
    let span = process_span!(
        control,
        messaging.message.id = message.id(),
        messaging.message.conversation_id = message.conversation_id(),
        messaging.message.body.size = message.body().len(),
        error.type = Empty,
        windlass.attempt = message.attempt(),
        windlass.outcome = Empty,
        windlass.settlement = Empty,
    );
    set_sender(&span, message);
    span
}

/// Records the verdict in the span of a message, and closes the span.
fn end_span(InFlight { call, verdict: Verdict { outcome, settlement, .. }, .. }: &mut InFlight) {
    let Some(span) = call.span.take() else { return };
    span.record("windlass.outcome", outcome.name());
    span.record("windlass.settlement", display(Escaped(settlement)));
    if let Outcome::Failed(error) = outcome {
        span.record("error.type", error.name());
        if !matches!(error, HandlerError::Later { .. }) {
            span.record("otel.status_code", "ERROR");
        }
    }
}
