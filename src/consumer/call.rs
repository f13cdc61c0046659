//! Calls the handler for a message or a batch, within the user's limits.

use std::iter::repeat_n;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, select};
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::callee::{Callee, Messages, Output, Results};
use super::control::Control;
use super::decision::{self, OnResult};
use super::in_flight::{Batch, InFlight};
use super::span;
use crate::error::BoxError;
use crate::handler::{
    BatchResult, CircuitBreaker, Context, HandlerError, Origin, Outcome, Record, caught, guarded,
};
use crate::message::Message;

type EachResult = Batch<Result<Output, HandlerError>>;

/// The handler, with the user's rules around it.
pub(super) struct Caller {
    pub(super) control: Arc<Control>,
    pub(super) handler: Box<dyn Callee>,
    pub(super) timeout: Option<Duration>,
    pub(super) circuit_breaker: Option<CircuitBreaker>,
    pub(super) on_result: Option<OnResult>,
}

impl Caller {
    /// Calls the handler once, with the messages that [may reach it](decision::start). Decides on each.
    pub(super) async fn handle(&self, batch: &mut [Box<InFlight>], origin: &Arc<Origin>) {
        // The token of the first message is that of the whole call.
        let Some(first) = batch.iter().find_map(|in_flight| in_flight.decision.record.clone()) else {
            return;
        };
        let token = (self.control.rules.batch_size > 1).then(|| first.token(&origin.shutdown));
        let Some(call) = self.handler.prepare(&mut Decoding { caller: self, batch, origin, token }) else {
            return;
        };
        let spans =
            batch.iter().filter(|in_flight| in_flight.is_called()).map(|in_flight| &in_flight.decision.span);
        let (count, span) = (spans.clone().count(), span::of_call(&self.control, spans));
        let mut results = Batch::new();
        select(
            pin!(self.call(call, count, &first, &mut results).instrument(span)),
            pin!(self.control.interrupt.cancelled()),
        )
        .await;
        for (in_flight, result) in
            batch.iter_mut().filter(|in_flight| in_flight.is_called()).zip(results.drain(..))
        {
            self.decide(in_flight, result);
        }
    }

    /// Runs the call within the circuit breaker and the time limit. Adds a result for each of its `count` payloads.
    async fn call(
        &self,
        call: BoxFuture<'_, Results>,
        count: usize,
        first: &Record,
        results: &mut EachResult,
    ) {
        let Control { clock, shutdown, .. } = &*self.control;
        let admitted = match self.circuit_breaker.as_ref().map(|breaker| breaker.admit(&**clock)).transpose()
        {
            Ok(admitted) => admitted,
            Err(open) => return spread(Err(open), count, results),
        };
        let result =
            guarded(|| call.map(Ok), self.timeout, &**clock, || first.token(shutdown).cancel()).await;
        spread(result, count, results);
        if let Some(admitted) = admitted
            && let Some(telling) =
                results.iter().min_by_key(|result| result.as_ref().err().map(|error| !error.is_transient()))
        {
            admitted.finish(telling);
        }
    }

    fn decide(&self, in_flight: &mut InFlight, result: Result<Output, HandlerError>) {
        // A shutdown has caused such a failure, so the message stays interrupted, and is requeued.
        let is_cut_short = matches!(&result, Err(error) if error.is_transient() || matches!(error, HandlerError::NotRunning));
        if !(is_cut_short && self.control.shutdown.is_cancelled()) {
            decision::decide(&self.control, self.on_result.as_ref(), in_flight, result);
        }
        // An ack is final, and may wait for others. The retry policy can still change a nack.
        if in_flight.is_acked() {
            span::end(&mut in_flight.decision);
        }
    }
}

/// Turns the result of a call into one for `each` of its `count` payloads.
fn spread(result: Result<Results, HandlerError>, count: usize, each: &mut EachResult) {
    let erase = |result: Result<(), HandlerError>| result.map(|()| Box::new(()) as Output);
    let for_all = match result {
        Ok(Results::One(result)) => return each.push(result),
        Ok(Results::Batch(BatchResult::Each(results))) if results.len() == count => {
            return each.extend(results.into_iter().map(erase));
        }
        Ok(Results::Batch(BatchResult::Each(results))) => Err(HandlerError::failed(format!(
            "the handler returned {} results for {count} payloads; return one for each, or one for all",
            results.len()
        ))),
        Ok(Results::Batch(BatchResult::All(result))) => result,
        Err(error) => Err(error),
    };
    each.extend(repeat_n(for_all, count).map(erase));
}

struct Decoding<'a> {
    caller: &'a Caller,
    batch: &'a mut [Box<InFlight>],
    origin: &'a Arc<Origin>,
    /// The token that all messages of a batch share.
    token: Option<&'a CancellationToken>,
}

impl Messages for Decoding<'_> {
    fn decode(&mut self, decode: &mut dyn FnMut(&Message) -> Result<(), BoxError>) -> Batch<Context> {
        let mut contexts = Batch::with_capacity(self.batch.len());
        for in_flight in self.batch.iter_mut() {
            let InFlight { message, decision, .. } = &mut **in_flight;
            let Some(record) = &decision.record else { continue };
            (decision.outcome, decision.span) =
                (Outcome::Interrupted, span::of_message(&self.caller.control, message));
            match decision.span.in_scope(|| caught(|| decode(message))?.map_err(HandlerError::invalid_input))
            {
                Ok(()) => {
                    let (origin, record) = (Arc::clone(self.origin), Arc::clone(record));
                    contexts.push(Context::for_queue(message.clone(), origin, record, self.token.cloned()));
                }
                Err(error) => {
                    decision.record = None;
                    self.caller.decide(in_flight, Err(error));
                }
            }
        }
        contexts
    }
}
