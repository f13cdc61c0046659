//! Converts between trace contexts of messages and spans of OpenTelemetry.
//!
//! Without a `tracing-opentelemetry` layer, these functions do nothing.

use opentelemetry::Context;
use opentelemetry::trace::{
    SpanContext as OtelContext, SpanId, TraceContextExt, TraceFlags, TraceId, TraceState,
};
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use super::{SpanContext, TraceParent};
use crate::message::Message;

/// Returns the trace context of the current span.
pub(crate) fn current() -> Option<SpanContext> {
    let span = Span::current();
    if span.is_disabled() {
        return None;
    }
    let context = span.context();
    let context = context.span().span_context().clone();
    let trace_id = u128::from_be_bytes(context.trace_id().to_bytes());
    let parent_id = u64::from_be_bytes(context.span_id().to_bytes());
    let parent =
        TraceParent::new(trace_id.try_into().ok()?, parent_id.try_into().ok()?, context.is_sampled());
    Some(SpanContext { parent, state: context.trace_state().header() })
}

/// Makes the span that sent `message` the parent of `span`.
pub(crate) fn set_sender(span: &Span, message: &Message) {
    if !span.is_disabled()
        && let Some(sender) = sender(message)
    {
        // This fails only if no layer records the span.
        let _ = span.set_parent(Context::new().with_remote_span_context(sender));
    }
}

fn sender(message: &Message) -> Option<OtelContext> {
    let parent = message.trace_parent()?;
    let flags = TraceFlags::default().with_sampled(parent.sampled());
    let state = message.trace_state().and_then(|state| state.parse().ok()).unwrap_or(TraceState::NONE);
    let trace_id = TraceId::from(parent.trace_id().get());
    let span_id = SpanId::from(parent.parent_id().get());
    Some(OtelContext::new(trace_id, span_id, flags, true, state))
}
