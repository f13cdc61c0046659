//! The parts of a message of SQS that [`Message`](crate::Message) lacks.

use std::collections::BTreeMap;
use std::fmt;
use std::time::SystemTime;

#[cfg(feature = "json")]
use crate::message::{HeaderValue, Headers, Message};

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

/// Returns the parts that a copy needs beside the body and the headers. `None` if there are none.
#[cfg(feature = "json")]
pub(crate) fn export(message: &Message) -> Option<HeaderValue> {
    let Properties { trace_header, group, body, types, .. } = message.metadata()?;
    let texts = [("trace_header", trace_header), ("group", group), ("body", body)];
    let mut exported: Headers =
        texts.iter().filter_map(|(name, text)| Some((*name, text.as_deref()?))).collect();
    if !types.is_empty() {
        exported.insert("types", Headers::from_iter(types.clone()));
    }
    (!exported.is_empty()).then(|| exported.into())
}

/// Adds the result of [`export`] to a message. Returns `None` if it is malformed.
#[cfg(feature = "json")]
pub(crate) fn import(message: Message, exported: &HeaderValue) -> Option<Message> {
    let HeaderValue::Table(exported) = exported else { return None };
    let mut sent = Properties::default();
    for field in exported.iter() {
        match field {
            ("trace_header", HeaderValue::Text(text)) => sent.trace_header = Some(text.clone()),
            ("group", HeaderValue::Text(text)) => sent.group = Some(text.clone()),
            ("body", HeaderValue::Text(text)) => sent.body = Some(text.clone()),
            ("types", HeaderValue::Table(types)) => {
                let types = types.iter().map(|(name, text)| Some((name.into(), text.as_str()?.into())));
                sent.types = types.collect::<Option<_>>()?;
            }
            _ => return None,
        }
    }
    Some(message.with_metadata(sent))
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
