//! The spans of a consumer.

use tracing::Span;
use tracing::field::{Empty, display};

use super::control::Control;
use super::in_flight::{Batch, InFlight};
use super::verdict::Verdict;
use crate::error::Escaped;
use crate::handler::{HandlerError, Outcome};
use crate::message::Message;
use crate::message::trace::{Spans, set_sender};

/// The target of spans and logs about calls.
pub(super) const LOG: &str = "windlass::consumer::worker";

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
pub(super) fn begin(control: &Control, batch: &mut [Box<InFlight>]) -> Option<Span> {
    match Spans::wanted() {
        Spans::None => None,
        spans => Some(of_call(control, spans, batch)),
    }
}

fn of_call(control: &Control, spans: Spans, batch: &mut [Box<InFlight>]) -> Span {
    let mut called = Batch::from_iter(batch.iter_mut().filter(|in_flight| in_flight.call.is_made));
    match (spans, &mut called[..]) {
        (Spans::Full, [only]) => {
            let span = of_message(control, &only.message);
            only.call.span = Some(Box::new(span.clone()));
            span
        }
        (Spans::Full, all) => {
            let span = process_span!(control, messaging.batch.message_count = all.len());
            for in_flight in all {
                let own = of_message(control, &in_flight.message);
                span.follows_from(&own);
                in_flight.call.span = Some(Box::new(own));
            }
            span
        }
        (_, [only]) => tracing::info_span!(target: LOG, "process", messaging.message.id = only.message.id()),
        (_, all) => tracing::info_span!(target: LOG, "process", messaging.batch.message_count = all.len()),
    }
}

fn of_message(control: &Control, message: &Message) -> Span {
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
pub(super) fn end(InFlight { call, verdict: Verdict { outcome, settlement, .. }, .. }: &mut InFlight) {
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
