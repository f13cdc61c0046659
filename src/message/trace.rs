//! Trace contexts: the headers `traceparent` and `tracestate` of the [W3C recommendation].
//!
//! [W3C recommendation]: https://www.w3.org/TR/2021/REC-trace-context-1-20211123/

use std::fmt;
use std::num::{NonZeroU64, NonZeroU128};
use std::str::FromStr;

use super::{HeaderValue, Message};
use crate::error::{Error, ErrorKind};

#[cfg(feature = "opentelemetry")]
mod otel;
#[cfg(not(feature = "opentelemetry"))]
mod otel {
    //! Without OpenTelemetry, spans have no trace context.

    use tracing::Span;

    use super::SpanContext;
    use crate::message::Message;

    pub(crate) fn current() -> Option<SpanContext> {
        None
    }

    pub(crate) fn set_sender(_: &Span, _: &Message) {}

    pub(crate) fn is_propagated() -> bool {
        false
    }
}

#[cfg(feature = "opentelemetry")]
pub use otel::{Propagation, RawContext};
pub(crate) use otel::{current, set_sender};

pub(super) const TRACE_PARENT: &str = "traceparent";
pub(super) const TRACE_STATE: &str = "tracestate";

/// The longest string in a property of AMQP 0-9-1, in bytes.
const LONGEST_PROPERTY: usize = 255;

/// The value of the header `traceparent`: a trace, and the span in it that sent the message.
///
/// ```
/// use windlass::message::{Message, TraceParent};
///
/// let parent: TraceParent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01".parse()?;
/// assert_eq!(format!("{:032x}", parent.trace_id()), "4bf92f3577b34da6a3ce929d0e0e4736");
/// assert!(parent.sampled());
/// assert_eq!(Message::new("{}").with_trace_parent(parent).trace_parent(), Some(parent));
/// # Ok::<_, windlass::Error>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub struct TraceParent {
    trace_id: NonZeroU128,
    parent_id: NonZeroU64,
    sampled: bool,
}

impl TraceParent {
    /// Creates a value from its parts.
    pub fn new(trace_id: NonZeroU128, parent_id: NonZeroU64, sampled: bool) -> Self {
        Self { trace_id, parent_id, sampled }
    }

    /// Returns the id of the trace. Format it with `{:032x}`.
    pub fn trace_id(&self) -> NonZeroU128 {
        self.trace_id
    }

    /// Returns the id of the span that sent the message. Format it with `{:016x}`.
    pub fn parent_id(&self) -> NonZeroU64 {
        self.parent_id
    }

    /// Returns true if the sender may have recorded its span.
    pub fn sampled(&self) -> bool {
        self.sampled
    }

    /// Reads version 00, and the fields of version 00 in later versions, as the recommendation asks.
    fn parse(header: &[u8]) -> Option<Self> {
        // The fields are hexadecimal: `<version: 2>-<trace id: 32>-<parent id: 16>-<flags: 2>`.
        let (fields, more) = header.split_first_chunk::<55>()?;
        let ends_well = match hex(&fields[..2])? {
            0 => more.is_empty(),
            0xff => false,
            _ => matches!(more, [] | [b'-', ..]),
        };
        if !ends_well || [fields[2], fields[35], fields[52]] != *b"---" {
            return None;
        }
        let trace_id = NonZeroU128::new(hex(&fields[3..35])?)?;
        let parent_id = NonZeroU64::new(u64::try_from(hex(&fields[36..52])?).ok()?)?;
        Some(Self { trace_id, parent_id, sampled: hex(&fields[53..])? & 1 == 1 })
    }
}

/// Reads at most 32 hexadecimal digits. Upper case is invalid.
fn hex(digits: &[u8]) -> Option<u128> {
    digits.iter().try_fold(0, |number, digit| {
        let value = match digit {
            b'0'..=b'9' => digit - b'0',
            b'a'..=b'f' => digit - b'a' + 10,
            _ => return None,
        };
        Some(number << 4 | u128::from(value))
    })
}

impl FromStr for TraceParent {
    type Err = Error;

    fn from_str(header: &str) -> Result<Self, Error> {
        Self::parse(header.as_bytes()).ok_or_else(|| {
            Error::new(ErrorKind::Invalid, "parse").with_message(
                "not a W3C traceparent header; expected `00-<trace id>-<parent id>-<flags>`, with 32, 16 and \
                 2 hex digits",
            )
        })
    }
}

impl fmt::Display for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "00-{:032x}-{:016x}-{:02x}", self.trace_id, self.parent_id, u8::from(self.sampled))
    }
}

impl fmt::Debug for TraceParent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "TraceParent({self})")
    }
}

pub(crate) struct SpanContext {
    pub(crate) parent: TraceParent,
    pub(crate) state: String,
}

impl Message {
    /// Returns the trace context, if the message has a valid `traceparent` header.
    pub fn trace_parent(&self) -> Option<TraceParent> {
        match self.headers().get(TRACE_PARENT)? {
            HeaderValue::Text(text) => TraceParent::parse(text.as_bytes()),
            HeaderValue::Bytes(bytes) => TraceParent::parse(bytes),
            _ => None,
        }
    }

    /// Sets the header `traceparent`. Removes `tracestate` if it belongs to another trace.
    #[must_use]
    pub fn with_trace_parent(self, parent: TraceParent) -> Self {
        let stale = self.trace_parent().is_some_and(|old| old.trace_id != parent.trace_id);
        self.edit(|content| {
            content.headers.insert(TRACE_PARENT, parent.to_string());
            if stale {
                content.headers.remove(TRACE_STATE);
            }
        })
    }

    /// Copies the correlation id and the trace context of `cause`, except those that this message already has.
    ///
    /// In a handler, call [`Context::carry`](crate::Context::carry). With `trace_context_layer!`, the trace context of
    /// the current span takes precedence.
    #[must_use]
    pub fn caused_by(self, cause: &Message) -> Self {
        self.correlated_with(cause).traced_with(cause)
    }

    fn correlated_with(self, cause: &Message) -> Self {
        let id = cause.conversation_id();
        if id.is_empty() || self.own_conversation_id().is_some() {
            self
        } else if id.len() <= LONGEST_PROPERTY {
            self.with_correlation_id(id)
        } else {
            self.with_header(Self::CORRELATION_ID, id)
        }
    }

    fn traced_with(self, cause: &Message) -> Self {
        let message = self.traced();
        if message.trace_parent().is_some() || cause.trace_parent().is_none() {
            return message;
        }
        // Copied as they are: a service that only passes a context on must not change it.
        message.edit(|content| {
            for name in [TRACE_PARENT, TRACE_STATE] {
                if let Some(value) = cause.headers().get(name) {
                    content.headers.insert(name, value.clone());
                }
            }
        })
    }

    /// Sets the trace context of the current span, unless the message has one, or is a stored one that is published again.
    pub(crate) fn traced(self) -> Self {
        match current().filter(|_| !self.is_copy() && self.trace_parent().is_none()) {
            Some(SpanContext { parent, state }) => self.edit(|content| {
                content.headers.insert(TRACE_PARENT, parent.to_string());
                if !state.is_empty() {
                    content.headers.insert(TRACE_STATE, state);
                }
            }),
            None => self,
        }
    }

    #[cfg(feature = "opentelemetry")]
    fn trace_state(&self) -> Option<&str> {
        match self.headers().get(TRACE_STATE)? {
            HeaderValue::Text(text) => Some(text),
            HeaderValue::Bytes(bytes) => std::str::from_utf8(bytes).ok(),
            _ => None,
        }
    }
}

/// The spans that the subscriber gets for a message.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Spans {
    /// No subscriber can want one. `tracing` would turn each span and each of its updates into a line for the `log` crate.
    None,
    /// Only a call has a span, with the id of its message. A logger formats each field at once, even if it prints no line.
    Short,
    /// Calls and publishes have spans with the fields of OpenTelemetry.
    Full,
}

impl Spans {
    #[inline]
    pub(crate) fn wanted() -> Self {
        if tracing::Level::INFO > tracing::level_filters::LevelFilter::current() {
            Self::None
        } else if otel::is_propagated() {
            Self::Full
        } else {
            Self::Short
        }
    }
}
