//! The parts of a message of SQS that [`Message`](crate::Message) lacks.

use std::collections::BTreeMap;
use std::fmt;
use std::time::SystemTime;

/// The system attributes of a message. Received messages have them as [`metadata`](crate::Message::metadata).
///
/// Publishing uses only `trace_header`.
///
/// ```
/// use windlass::{Message, sqs};
///
/// fn trace(message: &Message) -> Option<&str> {
///     message.metadata::<sqs::Properties>()?.trace_header.as_deref()
/// }
/// ```
#[derive(Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Properties {
    /// The `AWSTraceHeader` of X-Ray.
    pub trace_header: Option<String>,
    /// The id that SQS has given this message. A copy, such as a redriven message, has another one.
    pub message_id: Option<String>,
    /// The deduplication id, on a FIFO queue. A copy has another one, because SQS would drop it otherwise.
    pub deduplication_id: Option<String>,
    /// The place of the message in its group, on a FIFO queue.
    pub sequence_number: Option<u128>,
    /// The time at which SQS has stored this message or copy.
    pub sent_at: Option<SystemTime>,
    /// The `MessageId` of SNS or the `id` of an event, if the [option](crate::source::Body) has opened an envelope.
    pub envelope_id: Option<String>,
    /// The data type of each header that was sent as an attribute.
    pub(super) types: BTreeMap<String, String>,
    /// The group, if another program has set it.
    pub(super) group: Option<String>,
    /// The body as it was sent, if the body of the message does not convert back to it.
    pub(super) body: Option<String>,
}

#[cfg(feature = "json")]
impl Properties {
    /// Returns the parts that a copy needs. `None` if there are none.
    pub(crate) fn export(&self) -> Option<serde_json::Value> {
        let texts = [("trace_header", &self.trace_header), ("group", &self.group), ("body", &self.body)];
        let texts = texts.into_iter().filter_map(|(name, text)| Some((name.into(), text.as_deref()?.into())));
        let mut fields: serde_json::Map<_, _> = texts.collect();
        if !self.types.is_empty() {
            fields.insert("types".into(), serde_json::json!(self.types));
        }
        (!fields.is_empty()).then(|| fields.into())
    }

    /// Reads the result of [`export`](Self::export). Returns `None` if it is malformed.
    pub(crate) fn import(exported: serde_json::Value) -> Option<Self> {
        use serde_json::{Map, from_value};
        let mut properties = Self::default();
        for (name, value) in from_value::<Map<_, _>>(exported).ok()? {
            match &*name {
                "trace_header" => properties.trace_header = from_value(value).ok()?,
                "group" => properties.group = from_value(value).ok()?,
                "body" => properties.body = from_value(value).ok()?,
                "types" => properties.types = from_value(value).ok()?,
                _ => return None,
            }
        }
        Some(properties)
    }
}

/// Leaves out the body, which is private data.
impl fmt::Debug for Properties {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Properties")
            .field("trace_header", &self.trace_header)
            .field("message_id", &self.message_id)
            .field("deduplication_id", &self.deduplication_id)
            .field("sequence_number", &self.sequence_number)
            .field("sent_at", &self.sent_at)
            .field("envelope_id", &self.envelope_id)
            .finish_non_exhaustive()
    }
}
