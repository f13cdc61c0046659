//! Converts messages to the format of SQS and back.

use std::collections::HashMap;

use aws_sdk_sqs::types::{Message as SqsMessage, MessageAttributeValue, MessageSystemAttributeName};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use crate::engine::json;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Message};

const ID: &str = "windlass-id";
const PROPERTIES: &str = "windlass-properties";

/// The header with the group of a message. Received messages of FIFO queues have it, too.
pub(super) const GROUP: &str = "MessageGroupId";

/// The header with the deduplication id. It is not stored with the message. Otherwise SQS could drop a redriven message
/// as a duplicate.
pub(super) const DEDUPLICATION: &str = "MessageDeduplicationId";

/// The start of a body in Base64.
const BASE64: &str = "data:;base64,";

/// Returns the body as a text that SQS takes.
pub(super) fn body(message: &Message) -> String {
    let is_allowed = |c| matches!(c, '\t' | '\n' | '\r' | ' '..='\u{fffd}' | '\u{10000}'..);
    match std::str::from_utf8(message.body()) {
        Ok(text) if !text.is_empty() && text.chars().all(is_allowed) && !text.starts_with(BASE64) => {
            text.into()
        }
        _ => format!("{BASE64}{}", STANDARD.encode(message.body())),
    }
}

fn read_body(text: String) -> Bytes {
    match text.strip_prefix(BASE64).map(|encoded| STANDARD.decode(encoded)) {
        Some(Ok(bytes)) => bytes.into(),
        _ => text.into(),
    }
}

/// Returns the id, the properties and the headers as attributes.
pub(super) fn attributes(message: &Message) -> Result<HashMap<String, MessageAttributeValue>> {
    let mut headers = message.headers().clone();
    headers.remove(DEDUPLICATION);
    let properties = json::write(&message.clone().with_headers(headers))?;
    // SQS refuses these characters, and JSON does not have to escape them.
    let escape = |json: String| json.replace('\u{fffe}', "\\ufffe").replace('\u{ffff}', "\\uffff");
    // SQS refuses empty attributes. Without this one, the message gets a new id.
    let id = Some(message.id().to_owned()).filter(|id| !id.is_empty());
    let texts = [(ID, id), (PROPERTIES, properties.map(escape))];
    let texts = texts.into_iter().filter_map(|(name, text)| Some((name, text?)));
    let attribute = |(name, text): (&str, String)| {
        let value = MessageAttributeValue::builder().data_type("String").string_value(text).build();
        let value = value.map_err(|error| Error::new(ErrorKind::Invalid, "publish").with_source(error))?;
        Ok((name.to_owned(), value))
    };
    texts.map(attribute).collect()
}

/// Converts a received message.
pub(super) fn received(received: SqsMessage, queue: &str) -> Message {
    let system = |name| received.attributes.as_ref().and_then(|attributes| attributes.get(&name));
    let deliveries = system(MessageSystemAttributeName::ApproximateReceiveCount);
    let group = system(MessageSystemAttributeName::MessageGroupId).cloned();
    let attempt = deliveries.and_then(|count| count.parse().ok()).unwrap_or(1);
    let mut attributes = received.message_attributes.unwrap_or_default();
    let mut text = |name| attributes.remove(name).and_then(|value| value.string_value);
    let (id, properties) = (text(ID).or(received.message_id), text(PROPERTIES));
    let mut message = Message::new(read_body(received.body.unwrap_or_default())).with_attempt(attempt);
    if let Some(id) = id {
        message = message.with_id(id);
    }
    message = json::received(message, properties.as_deref(), queue);
    for (name, value) in attributes {
        let bytes = value.binary_value.map(|bytes| HeaderValue::Bytes(bytes.into_inner().into()));
        let value = value.string_value.map(HeaderValue::Text).or(bytes);
        message = message.with_header(name, value.unwrap_or(HeaderValue::Null));
    }
    match group {
        // A dead letter keeps its original group in this header. In the dead-letter queue, each message has its own
        // group.
        Some(group) if message.headers().get(GROUP).is_none() => message.with_header(GROUP, group),
        _ => message,
    }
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
        let attributes = attributes(&message).unwrap();
        let properties = attributes[PROPERTIES].string_value().unwrap();
        assert!(!properties.contains(['\u{1}', '\u{fffe}', '\u{ffff}']), "{properties}");
        assert_eq!(json::read(Message::new(""), properties).unwrap().headers(), message.headers());
    }
}
