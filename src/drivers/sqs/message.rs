//! Converts messages to the format of SQS and back.

use std::collections::HashMap;

use aws_sdk_sqs::error::BuildError;
use aws_sdk_sqs::primitives::Blob;
use aws_sdk_sqs::types::{
    Message as SqsMessage, MessageAttributeValue, MessageSystemAttributeName as System,
};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use super::sns;
use crate::engine::json;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Message};

pub(super) const ID: &str = "windlass-id";
pub(super) const PROPERTIES: &str = "windlass-properties";

/// The header with the group of a message. Received messages of FIFO queues have it, too.
pub(super) const GROUP: &str = "MessageGroupId";

/// The header with the deduplication id. It is not stored with the message. Otherwise SQS could drop a redriven message
/// as a duplicate.
pub(super) const DEDUPLICATION: &str = "MessageDeduplicationId";

/// The start of a body in Base64.
const BASE64: &str = "data:;base64,";

/// The header with the deliveries of the messages that this copy has replaced. Handlers do not see it.
pub(super) const EARLIER_DELIVERIES: &str = "windlass-earlier-deliveries";

/// The number of attributes that SQS allows.
pub(super) const MAX_ATTRIBUTES: usize = 10;

pub(super) type Attributes = HashMap<String, MessageAttributeValue>;

/// The parts that a received message needs, as metadata, for a faithful copy.
#[derive(Clone, Default)]
pub(super) struct Original {
    /// The attributes that became headers.
    pub(super) attributes: Attributes,
    /// The trace header of X-Ray.
    pub(super) trace: Option<String>,
    /// The envelope of SNS, and the names of the headers from it.
    envelope: Option<(Bytes, Vec<String>)>,
}

impl Original {
    /// Returns a message in its envelope, and its other parts.
    pub(super) fn restore(message: &Message) -> (Message, Self) {
        let mut original = message.metadata::<Self>().cloned().unwrap_or_default();
        let Some((envelope, names)) = original.envelope.take() else { return (message.clone(), original) };
        let mut headers = message.headers().clone();
        for name in names {
            headers.remove(&name);
        }
        (message.clone().with_body(envelope).with_headers(headers), original)
    }
}

fn is_allowed(text: &str) -> bool {
    !text.is_empty()
        && text.chars().all(|c| matches!(c, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..))
}

/// Returns the body as a text that SQS takes.
pub(super) fn body(message: &Message) -> String {
    match std::str::from_utf8(message.body()) {
        Ok(text) if is_allowed(text) && !text.starts_with(BASE64) => text.into(),
        _ => format!("{BASE64}{}", STANDARD.encode(message.body())),
    }
}

fn read_body(text: String) -> Bytes {
    match text.strip_prefix(BASE64).map(|encoded| STANDARD.decode(encoded)) {
        Some(Ok(bytes)) => bytes.into(),
        _ => text.into(),
    }
}

/// Adds the headers that SQS takes as attributes. Leaves room for the id and the properties.
pub(super) fn add_headers(attributes: &mut Attributes, message: &Message) -> Result<()> {
    for (name, value) in message.headers().iter().filter(|(name, _)| is_attribute_name(name)) {
        let attribute = MessageAttributeValue::builder();
        let attribute = match value {
            _ if attributes.len() + 2 >= MAX_ATTRIBUTES => break,
            HeaderValue::Text(text) if is_allowed(text) => attribute.data_type("String").string_value(text),
            HeaderValue::Bytes(bytes) if !bytes.is_empty() => {
                attribute.data_type("Binary").binary_value(Blob::new(bytes.clone()))
            }
            _ => continue,
        };
        attributes.entry(name.to_owned()).or_insert(attribute.build().map_err(incomplete)?);
    }
    Ok(())
}

fn is_attribute_name(name: &str) -> bool {
    let is_word =
        |word: &str| !word.is_empty() && word.chars().all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    let lower = name.to_ascii_lowercase();
    let is_reserved = ["aws.", "amazon.", "windlass-"].iter().any(|start| lower.starts_with(start));
    name.len() <= 256
        && name.split('.').all(is_word)
        && !is_reserved
        && ![GROUP, DEDUPLICATION].contains(&name)
}

/// Returns the `native` attributes that the message has as headers. Adds the properties with the other headers, and
/// then the id, as far as there is room.
pub(super) fn attributes(message: &Message, mut native: Attributes) -> Result<Attributes> {
    let mut headers = message.headers().clone();
    native.retain(|name, _| headers.remove(name).is_some());
    headers.remove(DEDUPLICATION);
    let properties = json::write(&message.clone().with_headers(headers))?;
    // SQS refuses these characters, and JSON does not have to escape them.
    let escape = |json: String| json.replace('\u{fffe}', "\\ufffe").replace('\u{ffff}', "\\uffff");
    // SQS refuses empty attributes. Without this one, the message gets a new id.
    let id = Some(message.id().to_owned()).filter(|id| !id.is_empty());
    for (name, text) in [(PROPERTIES, properties.map(escape)), (ID, id)] {
        if let Some(text) = text.filter(|_| native.len() < MAX_ATTRIBUTES) {
            let value = MessageAttributeValue::builder().data_type("String").string_value(text);
            native.insert(name.to_owned(), value.build().map_err(incomplete)?);
        }
    }
    Ok(native)
}

pub(super) fn incomplete(error: BuildError) -> Error {
    Error::new(ErrorKind::Invalid, "build request").with_source(error)
}

pub(super) fn system(received: &SqsMessage, name: System) -> Option<&str> {
    received.attributes()?.get(&name).map(String::as_str)
}

/// Returns the number of receives that SQS has counted.
pub(super) fn receives(received: &SqsMessage) -> u32 {
    system(received, System::ApproximateReceiveCount).and_then(|count| count.parse().ok()).unwrap_or(1)
}

/// Converts a received message, and takes its body.
pub(super) fn received(received: &mut SqsMessage, queue: &str, opens_envelope: bool) -> Message {
    let content = received.body().filter(|_| opens_envelope).and_then(sns::open);
    let mut message = Message::new(read_body(received.body.take().unwrap_or_default()));
    let text = |name: &str| received.message_attributes()?.get(name)?.string_value();
    if let Some(id) = text(ID).or(received.message_id()) {
        message = message.with_id(id);
    }
    message = add_earlier_deliveries(json::received(
        message.with_attempt(receives(received)),
        text(PROPERTIES),
        queue,
    ));
    let trace = system(received, System::AwsTraceHeader).map(Into::into);
    let mut original = Original { trace, ..Original::default() };
    let attributes = received.message_attributes().into_iter().flatten();
    for (name, value) in attributes.filter(|(name, _)| ![ID, PROPERTIES].contains(&name.as_str())) {
        let bytes = value.binary_value().map(|bytes| Bytes::copy_from_slice(bytes.as_ref()).into());
        message = message
            .with_header(name, value.string_value().map(Into::into).or(bytes).unwrap_or(HeaderValue::Null));
        original.attributes.insert(name.clone(), value.clone());
    }
    // A dead letter keeps its original group in this header. In the dead-letter queue, each message has its own group.
    if let Some(group) =
        system(received, System::MessageGroupId).filter(|_| message.headers().get(GROUP).is_none())
    {
        message = message.with_header(GROUP, group);
    }
    if let Some((body, headers)) = content {
        let (_, names) = original.envelope.insert((message.body().clone(), Vec::new()));
        for (name, value) in headers.iter() {
            if message.headers().get(name).is_none() && !name.starts_with("windlass-") {
                names.push(name.to_owned());
                message = message.with_header(name, value.clone());
            }
        }
        message = message.with_body(body);
    }
    match original {
        Original { attributes, trace: None, envelope: None } if attributes.is_empty() => message,
        original => message.with_metadata(original),
    }
}

fn add_earlier_deliveries(message: Message) -> Message {
    let Some(earlier) = message.headers().get(EARLIER_DELIVERIES) else { return message };
    let earlier = earlier.as_i64().and_then(|count| count.try_into().ok()).unwrap_or(0);
    let (attempt, mut headers) = (message.attempt().saturating_add(earlier), message.headers().clone());
    headers.remove(EARLIER_DELIVERIES);
    message.with_headers(headers).with_attempt(attempt)
}

#[cfg(test)]
mod tests {
    use super::{PROPERTIES, attributes, body, read_body};
    use crate::engine::json;
    use crate::message::Message;

    #[test]
    fn texts_are_sent_as_they_are_and_other_bodies_in_base64() {
        let sent = |bytes: &[u8]| {
            let text = body(&Message::new(bytes.to_vec()));
            assert_eq!(read_body(text.clone()), bytes);
            text
        };
        assert_eq!(sent("{\"name\":\t\"ä😀\"}\r\n".as_bytes()), "{\"name\":\t\"ä😀\"}\r\n");
        assert_eq!(sent(b""), "data:;base64,");
        assert_eq!(sent(b"\x00\xff"), "data:;base64,AP8=");
        for refused in ["\u{1}", "\u{ffff}", "data:;base64,AP8="] {
            assert!(sent(refused.as_bytes()).starts_with("data:;base64,"), "{refused:?}");
        }
        assert_eq!(read_body("data:;base64,?".to_owned()), "data:;base64,?");
    }

    #[test]
    fn headers_have_only_characters_that_sqs_allows() {
        let message = Message::new("").with_header("text", "\u{1}\u{fffe}\u{ffff}\u{fffd}");
        let attributes = attributes(&message, Default::default()).unwrap();
        let properties = attributes[PROPERTIES].string_value().unwrap();
        assert!(!properties.contains(['\u{1}', '\u{fffe}', '\u{ffff}']), "{properties}");
        assert_eq!(json::read(Message::new(""), properties).unwrap().headers(), message.headers());
    }
}
