//! Carries trace contexts between messages and the spans of OpenTelemetry.
//!
//! `tracing-opentelemetry` finds only a layer of its own version, and has a new version every few months. So windlass links
//! none: a macro compiles the two calls in the program, with the program's version, and a layer holds them.

use tracing::{Span, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::registry::LookupSpan;

use super::{SpanContext, TraceParent};
use crate::message::Message;

/// Returns a `tracing` layer that continues OpenTelemetry traces through queues.
///
/// With it, a publish writes the current trace context into the headers `traceparent` and `tracestate`, and the span of a
/// handler call becomes a child of the span that sent its message. Both get the [fields](crate::consumer#spans) of
/// OpenTelemetry. Add it beside the layer of `tracing-opentelemetry`:
///
/// ```ignore
/// use opentelemetry::trace::TracerProvider;
/// use tracing_subscriber::prelude::*;
///
/// let provider = opentelemetry_sdk::trace::SdkTracerProvider::builder().build();
/// tracing_subscriber::registry()
///     .with(tracing_opentelemetry::layer().with_tracer(provider.tracer("shop")))
///     .with(windlass::trace_context_layer!())
///     .init();
/// ```
///
/// The macro uses the crates `opentelemetry` and `tracing-opentelemetry` of the crate that calls it, so you can upgrade
/// them independently of windlass.
#[macro_export]
macro_rules! trace_context_layer {
    () => {
        $crate::message::Propagation {
            context_of: |span| {
                use ::opentelemetry::trace::TraceContextExt;

                let context = ::tracing_opentelemetry::OpenTelemetrySpanExt::context(span);
                let context = context.span().span_context().clone();
                $crate::message::RawContext {
                    trace_id: context.trace_id().to_bytes(),
                    span_id: context.span_id().to_bytes(),
                    is_sampled: context.is_sampled(),
                    state: context.trace_state().header(),
                }
            },
            set_parent: |span, sender| {
                use ::opentelemetry::trace::{SpanContext, SpanId, TraceContextExt, TraceFlags, TraceId};

                let parent = ::opentelemetry::Context::new().with_remote_span_context(SpanContext::new(
                    TraceId::from_bytes(sender.trace_id),
                    SpanId::from_bytes(sender.span_id),
                    TraceFlags::default().with_sampled(sender.is_sampled),
                    true,
                    sender.state.parse().unwrap_or_default(),
                ));
                // This fails only if the layer of OpenTelemetry does not record the span.
                let _ = ::tracing_opentelemetry::OpenTelemetrySpanExt::set_parent(span, parent);
            },
        }
        .into_layer()
    };
}

/// The calls into the program's OpenTelemetry. Public only for [`trace_context_layer`].
#[derive(Debug, Clone, Copy)]
pub struct Propagation {
    /// Returns the trace context of a span.
    pub context_of: fn(&Span) -> RawContext,
    /// Makes a span the child of a remote one.
    pub set_parent: fn(&Span, RawContext),
}

/// A trace context in types that all versions of OpenTelemetry share. Public only for [`trace_context_layer`].
#[derive(Debug)]
pub struct RawContext {
    /// All zeros outside of a trace.
    pub trace_id: [u8; 16],
    /// All zeros outside of a trace.
    pub span_id: [u8; 8],
    /// True if the span may be recorded.
    pub is_sampled: bool,
    /// The value of the header `tracestate`.
    pub state: String,
}

impl<S: Subscriber> Layer<S> for Propagation {}

impl Propagation {
    /// Returns a layer that wants no spans or events. Without a filter, it would enable those that all other layers leave out.
    pub fn into_layer<S: Subscriber + for<'a> LookupSpan<'a>>(self) -> impl Layer<S> + Send + Sync {
        self.with_filter(LevelFilter::OFF)
    }

    /// Finds the layer in the subscriber of a span.
    fn of(span: &Span) -> Option<Self> {
        span.with_subscriber(|(_, subscriber)| subscriber.downcast_ref::<Self>().copied())?
    }
}

/// Returns true if the current subscriber has the layer.
pub(crate) fn is_propagated() -> bool {
    tracing::dispatcher::get_default(|subscriber| subscriber.is::<Propagation>())
}

/// Returns the trace context of the current span.
pub(crate) fn current() -> Option<SpanContext> {
    let span = Span::current();
    let RawContext { trace_id, span_id, is_sampled, state } = (Propagation::of(&span)?.context_of)(&span);
    let trace_id = u128::from_be_bytes(trace_id).try_into().ok()?;
    let span_id = u64::from_be_bytes(span_id).try_into().ok()?;
    Some(SpanContext { parent: TraceParent::new(trace_id, span_id, is_sampled), state })
}

/// Makes the span that sent `message` the parent of `span`.
pub(crate) fn set_sender(span: &Span, message: &Message) {
    if let Some(propagation) = Propagation::of(span)
        && let Some(parent) = message.trace_parent()
    {
        let sender = RawContext {
            trace_id: parent.trace_id().get().to_be_bytes(),
            span_id: parent.parent_id().get().to_be_bytes(),
            is_sampled: parent.sampled(),
            state: message.trace_state().unwrap_or_default().to_owned(),
        };
        (propagation.set_parent)(span, sender);
    }
}
