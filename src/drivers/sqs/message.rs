//! Converts messages to the format of SQS and back, and builds the copies of received ones. Does no I/O.
//!
//! The body is sent as text, or in Base64 if SQS would refuse it. The attribute `windlass-id` has the id, and
//! `windlass-properties` has the other properties and the headers as JSON. This is a stored format: messages that
//! earlier releases have sent must stay readable.
//!
//! A copy is a received message that is sent again, such as a dead letter. It keeps the body and the "native"
//! attributes that its producer has set. SQS allows 10 attributes and 1 MiB, which the producer may have used up. Then
//! a copy gives up the additions of windlass (see [`forms`]), and never a part that the producer has set.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::time::{Duration, SystemTime};

use aws_sdk_sqs::error::BuildError;
use aws_sdk_sqs::primitives::Blob;
use aws_sdk_sqs::types::{
    Message as SqsMessage, MessageAttributeValue, MessageSystemAttributeName as System,
};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;

use super::envelope;
use super::names::Name;
use crate::broker::Copying;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers, Message};
use crate::source::{Body, DeadLetter, json};

/// The attribute with the id. Without room for it, a header in the properties has this name.
const ID: &str = "windlass-id";
pub(super) const PROPERTIES: &str = "windlass-properties";

/// The header with the group of a message. Received messages of FIFO queues have it, too.
pub(super) const GROUP: &str = "MessageGroupId";

/// The group of a message of a FIFO queue whose publisher has set none.
pub(super) const DEFAULT_GROUP: &str = "windlass";

/// The header with the deduplication id. It is not stored with the message. Otherwise SQS could drop a redriven message
/// as a duplicate.
pub(super) const DEDUPLICATION: &str = "MessageDeduplicationId";

/// The start of a body in Base64.
const BASE64: &str = "data:;base64,";

/// The header with the deliveries of the messages that this copy has replaced. Handlers do not see it.
const EARLIER_DELIVERIES: &str = "windlass-earlier-deliveries";

/// The header with the data types of the attributes that have made room for the properties. Handlers do not see it.
const TYPES: &str = "windlass-attribute-types";

/// The number of attributes that SQS allows.
pub(super) const MAX_ATTRIBUTES: usize = 10;

pub(super) type Attributes = HashMap<String, MessageAttributeValue>;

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
    types: BTreeMap<String, String>,
    /// The group, if another program has set it.
    pub(super) group: Option<String>,
    /// The body as it was sent, if the body of the message does not convert back to it.
    body: Option<String>,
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

/// Returns true if SQS accepts the text as a body or an attribute value.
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

/// Returns a header as an attribute, unless SQS refuses the value for this data type.
fn attribute(data_type: &str, value: &HeaderValue) -> Result<Option<MessageAttributeValue>> {
    let attribute = MessageAttributeValue::builder().data_type(data_type);
    let attribute = match (value, data_type.starts_with("Binary")) {
        (HeaderValue::Text(text), false) if is_allowed(text) => attribute.string_value(text),
        (HeaderValue::Bytes(bytes), true) if !bytes.is_empty() => {
            attribute.binary_value(Blob::new(bytes.clone()))
        }
        _ => return Ok(None),
    };
    attribute.build().map(Some).map_err(incomplete)
}

/// Adds the headers that SQS takes as attributes. Leaves room for the id and the properties.
pub(super) fn add_headers(attributes: &mut Attributes, message: &Message) -> Result<()> {
    for (name, value) in message.headers().iter().filter(|(name, _)| is_attribute_name(name)) {
        if attributes.len() + 2 >= MAX_ATTRIBUTES {
            break;
        }
        let data_type = if matches!(value, HeaderValue::Bytes(_)) { "Binary" } else { "String" };
        if let Some(attribute) = attribute(data_type, value)? {
            attributes.entry(name.to_owned()).or_insert(attribute);
        }
    }
    Ok(())
}

/// Returns a header as the group or the deduplication id.
pub(super) fn identifier(message: &Message, name: &str) -> Result<Option<String>> {
    let text = match message.headers().get(name) {
        None | Some(HeaderValue::Null) => return Ok(None),
        Some(HeaderValue::Text(text)) => Some(text.clone()),
        Some(HeaderValue::RawText(bytes) | HeaderValue::Bytes(bytes)) => {
            str::from_utf8(bytes).ok().map(Into::into)
        }
        Some(HeaderValue::Timestamp(seconds)) => Some(seconds.to_string()),
        Some(HeaderValue::F32(number)) => Some(number.to_string()),
        Some(HeaderValue::List(_) | HeaderValue::Table(_)) => None,
        Some(scalar) => Some(json::write_value(name, scalar)?.to_string()),
    };
    text.map(Some).ok_or_else(|| {
        let text =
            format!("SQS does not support the value of the `{name}` header; set it to a string or a number");
        Error::new(ErrorKind::Invalid, "publish").with_message(text)
    })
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

/// Returns the properties and the headers that are no `native` attributes, as JSON.
fn properties(message: &Message, native: &Attributes) -> Result<Option<String>> {
    let mut headers = message.headers().clone();
    native.keys().map(String::as_str).chain([DEDUPLICATION]).for_each(|name| drop(headers.remove(name)));
    // SQS refuses these characters, and JSON does not have to escape them.
    let escape = |json: String| json.replace('\u{fffe}', "\\ufffe").replace('\u{ffff}', "\\uffff");
    Ok(json::write(&message.clone().with_headers(headers))?.map(escape))
}

/// Adds the properties to the `native` attributes, and then the id, as far as there is room.
pub(super) fn attributes(message: &Message, mut native: Attributes) -> Result<Attributes> {
    // SQS refuses empty attributes. Without this one, the message gets a new id.
    let id = Some(message.id().to_owned()).filter(|id| !id.is_empty());
    let mut json = properties(message, &native)?;
    // With room for only one more attribute, the id travels inside the properties.
    if let Some(id) = id.clone().filter(|_| json.is_some() && native.len() + 1 == MAX_ATTRIBUTES) {
        json = properties(&message.clone().with_header(ID, id), &native)?;
    }
    for (name, text) in [(PROPERTIES, json), (ID, id)] {
        if let Some(text) = text.filter(|_| native.len() < MAX_ATTRIBUTES) {
            let value = MessageAttributeValue::builder().data_type("String").string_value(text);
            native.insert(name.to_owned(), value.build().map_err(incomplete)?);
        }
    }
    Ok(native)
}

/// Returns the bytes that count towards the limit of SQS.
pub(super) fn size<'a>(
    body: &str,
    attributes: impl IntoIterator<Item = (&'a String, &'a MessageAttributeValue)>,
) -> usize {
    let attributes = attributes.into_iter().map(|(name, value)| {
        let binary = value.binary_value().map_or(0, |blob| blob.as_ref().len());
        name.len() + value.data_type().len() + value.string_value().map_or(binary, str::len)
    });
    body.len() + attributes.sum::<usize>()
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

pub(super) fn sent_at(received: &SqsMessage) -> Option<SystemTime> {
    let milliseconds = system(received, System::SentTimestamp)?.parse().ok()?;
    SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(milliseconds))
}

/// Converts a received message, and takes its body.
pub(super) fn received(received: &mut SqsMessage, queue: &str, option: &Body) -> Message {
    let text = received.body.take().unwrap_or_default();
    let (content, mut sent) = (envelope::open(&text, option), system_attributes(received));
    sent.body = (content.is_some() || text.starts_with(BASE64)).then(|| text.clone());
    let attribute = |name: &str| received.message_attributes()?.get(name)?.string_value();
    let mut message =
        Message::new(read_body(text)).with_attempt(receives(received)).with_ready_at(sent_at(received));
    sent.body.take_if(|text| content.is_none() && *text == body(&message));
    if let Some(id) = attribute(ID).or(received.message_id()) {
        message = message.with_id(id);
    }
    message = json::received(message, attribute(PROPERTIES), queue);
    message = apply_own_headers(message, queue, attribute(ID).is_some(), &mut sent);
    let attributes = received.message_attributes().into_iter().flatten();
    let group = system(received, System::MessageGroupId);
    // A dead letter can have a separate group. Then its properties have the original one.
    if let Some(group) = group.filter(|_| message.headers().get(GROUP).is_none()) {
        sent.group = (group != DEFAULT_GROUP).then(|| group.into());
        message = message.with_header(GROUP, group);
    }
    for (name, value) in attributes.filter(|(name, _)| ![ID, PROPERTIES].contains(&name.as_str())) {
        let bytes = value.binary_value().map(|bytes| Bytes::copy_from_slice(bytes.as_ref()).into());
        message = message
            .with_header(name, value.string_value().map(Into::into).or(bytes).unwrap_or(HeaderValue::Null));
        sent.types.insert(name.clone(), value.data_type().into());
    }
    if let Some(content) = content {
        for (name, value) in content.headers.iter() {
            if message.headers().get(name).is_none() && !is_own(name) {
                message = message.with_header(name, value.clone());
            }
        }
        (message, sent.envelope_id) = (message.with_body(content.body), content.id);
    }
    message.with_metadata(sent)
}

fn system_attributes(received: &SqsMessage) -> Properties {
    let text = |name| system(received, name);
    Properties {
        trace_header: text(System::AwsTraceHeader).map(Into::into),
        message_id: received.message_id.clone(),
        deduplication_id: text(System::MessageDeduplicationId).map(Into::into),
        sequence_number: text(System::SequenceNumber).and_then(|number| number.parse().ok()),
        sent_at: sent_at(received),
        ..Properties::default()
    }
}

/// Returns a copy that has this number of earlier deliveries, but only in `queue`. Other programs copy attributes to
/// their own messages.
pub(super) fn with_earlier_deliveries(message: &Message, count: u32, queue: Name<'_>) -> Message {
    let owner = format!("{count} {}", queue.native());
    message.clone().with_header(EARLIER_DELIVERIES, count).with_header(Message::COUNTED_FOR, owner)
}

fn take_earlier_deliveries(headers: &mut Headers, queue: Name<'_>) -> Option<u32> {
    let owner = headers.remove(Message::COUNTED_FOR);
    let count = u32::try_from(headers.remove(EARLIER_DELIVERIES)?.as_i64()?).ok()?;
    // In a message that version 0.1.2 has stored, the counts can differ. The count then applies in any queue.
    let owner = owner.as_ref().and_then(|owner| owner.as_str()?.strip_prefix(&format!("{count} ")));
    let is_own = |owner: &str| {
        owner == queue.native() || Some(owner) == Name::new(&queue.native()).native_origin().as_deref()
    };
    owner.is_none_or(is_own).then_some(count)
}

/// Applies and removes the headers that describe a copy.
fn apply_own_headers(mut message: Message, queue: &str, has_id: bool, sent: &mut Properties) -> Message {
    if [EARLIER_DELIVERIES, Message::COUNTED_FOR, ID, TYPES]
        .iter()
        .all(|name| message.headers().get(name).is_none())
    {
        return message;
    }
    let mut headers = message.headers().clone();
    let earlier = take_earlier_deliveries(&mut headers, Name::new(queue));
    if !has_id && let Some(HeaderValue::Text(id)) = headers.remove(ID) {
        message = message.with_id(id);
    }
    if let Some(HeaderValue::Table(types)) = headers.remove(TYPES) {
        sent.types.extend(types.iter().filter_map(|(name, text)| Some((name.into(), text.as_str()?.into()))));
    }
    let attempt = message.attempt().saturating_add(earlier.unwrap_or(0));
    message.with_headers(headers).with_attempt(attempt)
}

/// A message, and those of its headers that are sent as attributes.
pub(super) type Form = (Message, Attributes);

pub(super) fn caveats(command: Copying, queue: &str) -> Vec<&'static str> {
    const NEW_ID: &str = "redriven, moved or imported messages get a new deduplication id, so that SQS does \
                          not drop them as duplicates; no action is needed";
    const HIDDEN: &str = "some dead letters may be hidden, because SQS may show only the first 10 of each \
                          message group; redrive or purge the visible ones to reach the rest";
    match command {
        _ if !Name::new(queue).is_fifo() => Vec::new(),
        Copying::Export => vec![HIDDEN],
        Copying::Redrive => vec![NEW_ID, HIDDEN],
        Copying::Import | Copying::Move => vec![NEW_ID],
    }
}

/// Returns true if the producer has left no attribute for the record of a dead letter.
pub(super) fn is_full(message: &Message) -> bool {
    message.metadata::<Properties>().is_some_and(|sent| sent.types.len() >= MAX_ATTRIBUTES)
}

/// Returns the body as it was sent, and the message without the headers from its envelope.
pub(super) fn restore(message: &Message) -> (String, Message) {
    let restored = message.metadata::<Properties>().and_then(|sent| {
        let text = sent.body.as_ref()?;
        if read_body(text.clone()) == message.body() {
            return Some((text.clone(), message.clone()));
        }
        let (text, content) = rewrap(text, message)?;
        let mut headers = message.headers().clone();
        for (name, value) in content.headers.iter() {
            if headers.get(name) == Some(value) && !sent.types.contains_key(name) && !is_own(name) {
                headers.remove(name);
            }
        }
        Some((text, message.clone().with_headers(headers)))
    });
    restored.unwrap_or_else(|| (body(message), message.clone()))
}

/// Returns the envelope with the current body, which an operator can have edited, and its content as it was received.
fn rewrap(text: &str, message: &Message) -> Option<(String, envelope::Content)> {
    let opened = [(Body::EventBridge, "detail-type"), (Body::Sns, "TopicArn")];
    opened.into_iter().find_map(|(option, header)| {
        let content = envelope::open(text, &option)?;
        if content.body.as_bytes() == message.body() {
            return Some((text.to_owned(), content));
        }
        // Only the option that has opened the envelope adds this header.
        message.headers().get(header)?;
        Some((envelope::refill(text, &option, str::from_utf8(message.body()).ok()?)?, content))
    })
}

/// Returns true for a header that only windlass may set.
fn is_own(name: &str) -> bool {
    name.starts_with("windlass-")
}

/// Returns the forms of a copy, from the most complete to the shortest.
///
/// `needs_origin` is true for a dead letter whose queue does not show where it belongs.
///
/// The forms give up, in this order: the detail of the dead-letter record, an id that SQS has assigned, the kind of the
/// error, the whole record with the count of earlier deliveries, and finally any id. If the producer has used all
/// attributes, the forms with a record are left out, unless the copy `needs_origin`.
pub(super) fn forms(message: &Message, needs_origin: bool) -> Result<Vec<Form>> {
    let sent = message.metadata::<Properties>();
    let mut native = Attributes::new();
    for (name, data_type) in sent.iter().flat_map(|sent| &sent.types) {
        if let Some(value) = message.headers().get(name) {
            native.extend(attribute(data_type, value)?.map(|attribute| (name.clone(), attribute)));
        }
    }
    let without = |message: &Message, names: &[&str]| {
        let mut headers = message.headers().clone();
        names.iter().filter(|name| !native.contains_key(**name)).for_each(|name| drop(headers.remove(name)));
        message.clone().with_headers(headers)
    };
    let mut bare =
        without(&without(message, &DeadLetter::HEADERS), &[EARLIER_DELIVERIES, Message::COUNTED_FOR]);
    if sent.is_some_and(|sent| sent.group.is_some()) {
        bare = without(&bare, &[GROUP]);
    }
    let mut messages = Vec::new();
    if native.len() < MAX_ATTRIBUTES || needs_origin {
        let brief = without(message, &[DeadLetter::DETAIL]);
        let has_id_of_sqs = sent.is_some_and(|sent| sent.message_id.as_deref() == Some(message.id()));
        messages.extend([message.clone(), brief.clone()]);
        let brief = if has_id_of_sqs { brief.with_id("") } else { brief };
        messages.extend(has_id_of_sqs.then(|| brief.clone()));
        // A cause without its kind is better than none.
        messages.extend(brief.headers().get(DeadLetter::KIND).map(|_| without(&brief, &[DeadLetter::KIND])));
    }
    // A message that the dead-letter queue has refused needs these headers, or it would return to the handler.
    if DeadLetter::pending(message).is_none() {
        messages.extend([bare.clone(), bare.with_id("")]);
    }
    messages.into_iter().map(|message| make_room(message, native.clone())).collect()
}

/// Moves attributes into the properties, with their types, if the properties have content and no room.
fn make_room(message: Message, mut native: Attributes) -> Result<Form> {
    let is_full = native.len() >= MAX_ATTRIBUTES;
    if native.len() <= MAX_ATTRIBUTES && (!is_full || properties(&message, &native)?.is_none()) {
        return Ok((message, native));
    }
    let mut names: Vec<_> = native.keys().cloned().collect();
    names.sort();
    let moved = names.iter().skip(MAX_ATTRIBUTES - 1).filter_map(|name| native.remove_entry(name));
    let types: Headers = moved.map(|(name, attribute)| (name, attribute.data_type)).collect();
    Ok((message.with_header(TYPES, types), native))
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

#[cfg(test)]
mod tests {
    use super::{
        Body, Name, PROPERTIES, SqsMessage, attributes, body, read_body, received, with_earlier_deliveries,
    };
    use crate::message::Message;
    use crate::source::json;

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
    fn earlier_deliveries_count_only_in_their_queue() {
        let copy = with_earlier_deliveries(&Message::new("{}"), 3, Name::new("orders"));
        let released = Message::new("{}").with_header("windlass-earlier-deliveries", 3);
        for (message, queue, attempt) in
            [(&copy, "orders", 4), (&copy, "orders.dlq", 4), (&copy, "parcels", 1), (&released, "parcels", 4)]
        {
            let attributes = attributes(message, Default::default()).unwrap();
            let mut sent = SqsMessage::builder().body("{}").set_message_attributes(Some(attributes)).build();
            let found = received(&mut sent, queue, &Body::Standard);
            assert_eq!((found.attempt(), found.headers().is_empty()), (attempt, true), "{queue}");
        }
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

#[test]
fn a_dead_letter_loses_its_detail_and_then_its_kind_before_its_cause() {
    let names = [DeadLetter::DETAIL, DeadLetter::KIND, "windlass-cause"];
    let letter = names.into_iter().fold(Message::new("{}"), |letter, name| letter.with_header(name, "a"));
    let kept = |(form, _): Form| names.map(|name| form.headers().get(name).is_some());
    let kept = Vec::from_iter(forms(&letter, false).unwrap().into_iter().map(kept));
    assert_eq!(kept[..4], [[true; 3], [false, true, true], [false, false, true], [false; 3]]);
}
