//! The spans of a consumer, with the field names of OpenTelemetry.

use tracing::Span;
use tracing::field::{Empty, display};

use super::control::Control;
use crate::error::Escaped;
use crate::handler::{HandlerError, Outcome};
use crate::message::Message;
use crate::message::trace::set_sender;
use crate::source::Settlement;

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
            messaging.system = $control.source.system(),
            messaging.operation.name = "process",
            messaging.operation.type = "process",
            messaging.destination.name = %Escaped(&$control.queue),
            $($fields)+
        )
    };
}

pub(super) fn of_message(control: &Control, message: &Message) -> Span {
    let span = process_span!(
        control,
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

/// Returns the span for a call with several messages. It links to their spans.
pub(super) fn of_batch<'a>(control: &Control, messages: impl Iterator<Item = &'a Span> + Clone) -> Span {
    let span = process_span!(control, messaging.batch.message_count = messages.clone().count());
    for message in messages {
        span.follows_from(message);
    }
    span
}

pub(super) fn record(span: &Span, outcome: &Outcome, settlement: &Settlement) {
    if span.is_disabled() {
        return;
    }
    span.record("windlass.outcome", outcome.name());
    span.record("windlass.settlement", display(Escaped(settlement)));
    if let Outcome::Failed(error) = outcome {
        span.record("error.type", error.name());
        if !matches!(error, HandlerError::Later { .. }) {
            span.record("otel.status_code", "ERROR");
        }
    }
}
