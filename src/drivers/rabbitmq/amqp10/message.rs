//! Converts messages from and to the sections of AMQP 1.0.
//!
//! An AMQP 1.0 message consists of *sections*. RabbitMQ converts them from and to AMQP 0-9-1, and both drivers must show
//! a handler the same message:
//!
//! | section | has |
//! |---|---|
//! | header | the priority, the TTL, and the broker's delivery count; not the headers of a `Message` |
//! | message annotations | the `x-` headers of AMQP 0-9-1, the broker's notes, and the headers that a consumer has changed |
//! | properties | the ids, the content type, the reply address and the time |
//! | application properties | all other headers, which cannot be lists or tables there |
//!
//! A *copy* is a received message that windlass publishes again, as a dead letter or in a redrive. `write` must restore
//! what `read` has converted with a loss, so `read` keeps the originals in `Sections`. In both, `own` is windlass's
//! `amqp::Properties`, the metadata of the `Message`.

use bytes::Bytes;
use fe2o3_amqp::types::messaging::annotations::OwnedKey;
use fe2o3_amqp::types::messaging::{
    AmqpValue, ApplicationProperties, Body, Data, Footer, Message as Amqp, MessageAnnotations, MessageId,
    Properties,
};
use fe2o3_amqp::types::primitives::{Array, SimpleValue, Symbol, Timestamp, Value};
use percent_encoding::percent_decode_str;
use serde_amqp::to_vec;

use super::decode::{DEATHS, PRIORITY, decode};
use super::names;
use crate::broker::Copying;
use crate::drivers::rabbitmq::rules::{
    self, ANNOTATION, Death, ReadFrom, add_history, count_headers, expiration_millis, is_reserved,
    publish_time, published_priority, route_headers, take_counts, to_publish, withheld_headers,
};
use crate::error::{Error, ErrorKind, Result};
use crate::message::amqp::{self, ForCopies};
use crate::message::{HeaderValue, Headers, Message};

/// The annotation that the broker converts from and to the property `type` of AMQP 0-9-1.
const KIND: &str = "x-basic-type";

/// The broker turns longer texts from AMQP 0-9-1 into bytes.
const LONGEST_TEXT: usize = 4_096;

/// A section with no bytes.
const EMPTY_DATA: &[u8] = b"\x00\x53\x75\xa0\x00";

/// The parts of a message that headers and properties cannot express. They are kept, so that a copy has them, too.
///
/// For example, a handler sees a symbol as text, and a timestamp in whole seconds. A copy gets the received value,
/// unless the program has changed its header.
#[derive(Default)]
struct Sections {
    annotations: MessageAnnotations,
    pub(super) properties: Properties,
    application: ApplicationProperties,
    /// `None` for one section with bytes.
    body: Option<Body<Value>>,
    footer: Option<Footer>,
}

impl Sections {
    /// Returns the sections that a received or imported message has kept.
    fn of(message: &Message) -> Self {
        let encoded = message.metadata::<amqp::Properties>().and_then(|own| own.for_copies.sections.as_ref());
        let Some(Ok(kept)) = encoded.map(|encoded| decode(encoded)) else { return Self::default() };
        Self {
            annotations: kept.message_annotations.unwrap_or_default(),
            properties: kept.properties.unwrap_or_default(),
            application: kept.application_properties.unwrap_or_default(),
            body: Self::kind_of(&kept.body),
            footer: kept.footer,
        }
    }

    /// Returns as much of a body as a copy needs in addition to its bytes.
    fn kind_of(body: &Body<Value>) -> Option<Body<Value>> {
        let empty = |value| Some(Body::Value(AmqpValue(value)));
        match body {
            Body::Empty => None,
            Body::Data(parts) if parts.len() == 1 => None,
            Body::Value(AmqpValue(Value::String(_))) => empty(Value::String(String::new())),
            Body::Value(AmqpValue(Value::Binary(_))) => empty(Value::Binary(Vec::new().into())),
            body => Some(body.clone()),
        }
    }

    /// Returns the sections as a message, or `None` if they are empty.
    fn encode(&self) -> Result<Option<Bytes>, serde_amqp::Error> {
        let Self { annotations, properties, application, body, footer } = self;
        let has_headers = !annotations.is_empty() || !application.is_empty();
        if !has_headers && *properties == Properties::default() && body.is_none() && footer.is_none() {
            return Ok(None);
        }
        Ok(Some(self.write(&[], &[EMPTY_DATA])?))
    }

    /// Encodes a whole message. `data` stands for a body of `None`.
    fn write(&self, header: &[u8], data: &[&[u8]]) -> Result<Bytes, serde_amqp::Error> {
        let mut start = header.to_vec();
        if !self.annotations.is_empty() {
            start.extend(to_vec(&self.annotations)?);
        }
        start.extend(to_vec(&self.properties)?);
        start.extend(to_vec(&self.application)?);
        let body = match &self.body {
            Some(Body::Value(value)) => vec![to_vec(value)?],
            Some(Body::Data(parts)) => parts.iter().map(to_vec).collect::<Result<_, _>>()?,
            Some(Body::Sequence(parts)) => parts.iter().map(to_vec).collect::<Result<_, _>>()?,
            Some(Body::Empty) | None => Vec::new(),
        };
        let footer = self.footer.as_ref().map(to_vec).transpose()?.unwrap_or_default();
        let mut all = vec![&start[..]];
        all.extend(body.iter().map(Vec::as_slice));
        all.extend(if body.is_empty() { data } else { &[] });
        all.push(&footer);
        Ok(all.concat().into())
    }
}

pub(super) fn caveats(command: Copying, queue: &str) -> Vec<&'static str> {
    const NESTED: &str = "AMQP 1.0 drops headers from AMQP 0-9-1 producers whose values are lists or tables \
         (except `x-` headers); to keep them, use an `amqp://` URL when you redrive, move or export";
    const MOVED: &str = "RabbitMQ removes `expiration` when it dead-letters a message, so such messages are \
         redriven or exported without it; no action is needed";
    let own: &[_] = match command {
        Copying::Redrive | Copying::Export => &[NESTED, MOVED],
        Copying::Move => &[NESTED],
        Copying::Import => &[],
    };
    [own, &rules::caveats(command, queue)].concat()
}

/// Converts a received message. Also returns the broker's count of unsettled deliveries.
pub(super) fn read(received: Amqp<Body<Value>>, from: ReadFrom<'_>) -> (Message, u32) {
    let Amqp { header, message_annotations, properties, application_properties, body, footer, .. } = received;
    let (header, mut headers) = (header.unwrap_or_default(), Headers::new());
    let mut kept = Sections { body: Sections::kind_of(&body), footer, ..Sections::default() };
    let mut own = amqp::Properties {
        // The decoder also returns 4 for a message without a priority. An explicit 4 arrives in the annotation `PRIORITY`.
        priority: Some(header.priority.0).filter(|priority| *priority != 4),
        for_copies: ForCopies { expiration: header.ttl.map(|ttl| ttl.to_string()), ..ForCopies::default() },
        ..amqp::Properties::default()
    };
    for (name, value) in application_properties.into_iter().flat_map(|application| application.0) {
        if !fits_a_header(&value) {
            kept.application.insert(name.clone(), value.clone());
        }
        headers.insert(name, read_value(Value::from(value)));
    }
    let mut deaths = Vec::new();
    for (name, value) in message_annotations.into_iter().flat_map(|annotations| annotations.0) {
        let OwnedKey::Symbol(Symbol(name)) = name else { continue };
        match (name.as_str(), value) {
            ("x-exchange", Value::String(text)) => own.exchange = text,
            ("x-routing-key", Value::String(text)) => own.routing_key = text,
            (KIND, Value::String(text)) => own.kind = Some(text),
            (PRIORITY, Value::Ubyte(priority)) => own.priority = own.priority.or(Some(priority)),
            (DEATHS, Value::List(entries)) => {
                deaths.extend(entries.into_iter().filter_map(|entry| Death::read(&read_value(entry))));
            }
            (_, value) => {
                if is_from_producer(&name) {
                    kept.annotations.insert(name.as_str().into(), value.clone());
                }
                if is_header(&name) {
                    headers.insert(name, read_value(value));
                }
            }
        }
    }
    let (attempt, unsettled) = take_counts(&mut headers, header.delivery_count.into(), from);
    let (body, mut properties) = (Bytes::from(read_body(body)), properties.unwrap_or_default());
    let mut message = match take_id(&mut properties.message_id) {
        Some(id) => Message::identified(id, body),
        None if from.has_dead_letters => Message::unnamed(body),
        None => Message::without_id(body, !header.first_acquirer),
    };
    message = take_properties(message, &mut own, &mut properties);
    let acquired =
        headers.get("x-acquired-count").and_then(HeaderValue::as_i64).and_then(|count| count.try_into().ok());
    // `returns` is the number of earlier deliveries. A quorum queue reports it in `x-acquired-count`. A classic one only
    // clears `first_acquirer`, which is taken for one return. But the broker also clears that on each message that it has
    // dead-lettered (one with `deaths`), so there it counts only together with a delivery count.
    let is_marked = deaths.is_empty() || header.delivery_count > 0;
    let returns: u32 = if header.first_acquirer { 0 } else { acquired.unwrap_or(u32::from(is_marked)) };
    // A retry stays in its queue, so the broker has counted each earlier attempt as a return, too. Subtract those.
    message = message.with_returns(returns.saturating_sub(attempt.saturating_sub(1)));
    message = message.with_attempt(attempt).with_unsettled_deliveries(unsettled);
    // A value that the client cannot encode is still copied in the form that handlers see.
    own.for_copies.sections = Sections { properties, ..kept }.encode().unwrap_or_default();
    (add_history(message, headers, own, &deaths, from), header.delivery_count)
}

/// Moves the properties into the message and its metadata. Leaves those in `properties` that lose their type or their
/// precision on the way, or that have no place there, so that a copy gets the originals.
fn take_properties(mut message: Message, own: &mut amqp::Properties, properties: &mut Properties) -> Message {
    if let Some(id) = take_id(&mut properties.correlation_id) {
        message = message.with_correlation_id(id);
    }
    if let Some(Symbol(text)) = properties.content_type.take() {
        message = message.with_content_type(text);
    }
    if let Some(Symbol(text)) = properties.content_encoding.take() {
        message = message.with_content_encoding(text);
    }
    own.app_id = properties.group_id.take();
    own.reply_to = properties.reply_to.as_deref().map(read_queue);
    own.timestamp = properties.creation_time.as_ref().map(read_seconds);
    message = message.with_ready_at_millis(
        properties.creation_time.as_ref().and_then(|time| time.milliseconds().try_into().ok()),
    );
    own.for_copies.user_id =
        properties.user_id.take().map(|name| String::from_utf8_lossy(&name).into_owned());
    properties.to = None;
    message
}

/// Returns an id as text. Takes a text id out of `id`, and leaves one of another type there, for a copy.
fn take_id(id: &mut Option<MessageId>) -> Option<String> {
    id.take_if(|id| matches!(id, MessageId::String(_))).or_else(|| id.clone()).map(read_id)
}

/// Returns the name of the queue in an address. Any other address stays as it is.
fn read_queue(address: &str) -> String {
    let name = address.strip_prefix("/queues/").map(|name| percent_decode_str(name).decode_utf8_lossy());
    name.map_or_else(|| address.to_owned(), Into::into)
}

fn read_seconds(time: &Timestamp) -> u64 {
    u64::try_from(time.milliseconds() / 1_000).unwrap_or(0)
}

fn write_seconds(seconds: u64) -> Timestamp {
    Timestamp::from_milliseconds(i64::try_from(seconds.saturating_mul(1_000)).unwrap_or(i64::MAX))
}

/// Returns true if a header with this value is written as the same value.
fn fits_a_header(value: &SimpleValue) -> bool {
    use SimpleValue as V;
    match value {
        V::Binary(bytes) => bytes.len() <= LONGEST_TEXT,
        V::Null | V::Bool(_) | V::String(_) | V::Float(_) | V::Double(_) => true,
        V::Byte(_) | V::Short(_) | V::Int(_) | V::Long(_) | V::Ubyte(_) | V::Ushort(_) | V::Uint(_) => true,
        _ => false,
    }
}

/// Returns true for an annotation that the producer has set, and that a copy must therefore keep. Those of the broker and
/// of a consumer describe one delivery, and would be wrong on the copy.
fn is_from_producer(annotation: &str) -> bool {
    let names = [DEATHS, "x-exchange", "x-routing-key", "x-cc", "x-opt-delivery-time"];
    let prefixes = [ANNOTATION, "x-basic-", "x-opt-rabbitmq-", "x-stream-offset"];
    annotation.starts_with("x-")
        && !names.contains(&annotation)
        && !prefixes.iter().any(|prefix| annotation.starts_with(prefix))
        && !is_reserved(annotation)
}

/// Returns true for annotations that are headers over AMQP 0-9-1, and that the broker does not write itself.
fn is_header(annotation: &str) -> bool {
    let brokers = ["x-exchange", "x-routing-key", "x-cc"];
    annotation.starts_with(ANNOTATION)
        || annotation.starts_with("x-")
            && !["x-opt-", "x-basic-"].iter().any(|prefix| annotation.starts_with(prefix))
            && !brokers.contains(&annotation)
            && !is_reserved(annotation)
}

fn read_id(id: MessageId) -> String {
    match id {
        MessageId::String(text) => text,
        MessageId::Ulong(number) => number.to_string(),
        MessageId::Uuid(id) => uuid::Uuid::from_bytes(id.into_inner()).urn().to_string(),
        MessageId::Binary(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
    }
}

fn read_body(body: Body<Value>) -> Vec<u8> {
    match body {
        Body::Data(parts) => parts
            .into_iter()
            .map(|Data(part)| part.into_vec())
            .reduce(|mut whole, part| {
                whole.extend(part);
                whole
            })
            .unwrap_or_default(),
        Body::Value(AmqpValue(Value::String(text))) => text.into_bytes(),
        Body::Value(AmqpValue(Value::Binary(bytes))) => bytes.into_vec(),
        Body::Value(AmqpValue(value)) => value.to_string().into_bytes(),
        Body::Sequence(parts) => {
            Value::List(parts.into_iter().flat_map(|part| part.0).collect()).to_string().into_bytes()
        }
        Body::Empty => Vec::new(),
    }
}

pub(super) fn read_value(value: Value) -> HeaderValue {
    match value {
        Value::Null => HeaderValue::Null,
        Value::Bool(value) => value.into(),
        Value::Ubyte(number) => number.into(),
        Value::Ushort(number) => number.into(),
        Value::Uint(number) => number.into(),
        Value::Byte(number) => number.into(),
        Value::Short(number) => number.into(),
        Value::Int(number) => number.into(),
        Value::Long(number) => number.into(),
        Value::Float(number) => number.into_inner().into(),
        Value::Double(number) => number.into_inner().into(),
        Value::Timestamp(time) => HeaderValue::Timestamp(read_seconds(&time)),
        Value::String(text) | Value::Symbol(Symbol(text)) => text.into(),
        Value::Binary(bytes) => match String::from_utf8(bytes.into_vec()) {
            Ok(text) if text.len() > LONGEST_TEXT => text.into(),
            Ok(text) => HeaderValue::Bytes(text.into()),
            Err(error) => HeaderValue::Bytes(error.into_bytes().into()),
        },
        Value::List(list) | Value::Array(Array(list)) => {
            HeaderValue::List(list.into_iter().map(read_value).collect())
        }
        Value::Map(table) => {
            let name = |name| match name {
                Value::String(name) | Value::Symbol(Symbol(name)) => name,
                name => name.to_string(),
            };
            table.into_iter().map(|(key, value)| (name(key), read_value(value))).collect::<Headers>().into()
        }
        other => other.to_string().into(),
    }
}

/// Replaces the kept headers with those of the message. An unchanged one keeps its section and its type.
fn write_headers(message: &Message, exchange: &str, sections: &mut Sections) -> Result<()> {
    let Sections { annotations, application, .. } = sections;
    let is_unchanged = |name: &str, value: Value| message.headers().get(name) == Some(&read_value(value));
    annotations.0 = std::mem::take(&mut annotations.0)
        .into_iter()
        .filter(|(name, value)| match name {
            OwnedKey::Symbol(Symbol(name)) => {
                is_from_producer(name) && (!is_header(name) || is_unchanged(name, value.clone()))
            }
            OwnedKey::Ulong(_) => false,
        })
        .collect();
    let received = std::mem::take(&mut application.0);
    for (name, value) in to_publish(message.headers()) {
        if let Some(exact) = received.get(name).filter(|exact| is_unchanged(name, (*exact).clone().into())) {
            application.insert(name.to_owned(), exact.clone());
            continue;
        }
        let is_annotation = is_from_producer(name) && is_header(name);
        if is_annotation && annotations.contains_key(&OwnedKey::from(name)) {
            continue;
        }
        let value = write_value(name, value)?;
        // Application properties cannot be lists or tables.
        if matches!(value, Value::List(_) | Value::Map(_)) {
            let prefix = if is_annotation { "" } else { ANNOTATION };
            annotations.insert(format!("{prefix}{name}").into(), value);
        } else if let Ok(value) = SimpleValue::try_from(value) {
            application.insert(name.to_owned(), value);
        }
    }
    for (name, count) in count_headers(message) {
        application.insert(name.to_owned(), count.into());
    }
    for (name, text) in route_headers(message, exchange) {
        application.insert(name.to_owned(), text.into());
    }
    for (name, text) in withheld_headers(message) {
        application.insert(name.to_owned(), text.into_owned().into());
    }
    Ok(())
}

/// Replaces the kept properties with those of the message. An unchanged one keeps its type and its precision.
fn write_properties(
    message: &Message,
    own: &amqp::Properties,
    address: &str,
    kept: Properties,
) -> Properties {
    let id = |text: &str, kept: Option<MessageId>| {
        kept.filter(|id| read_id(id.clone()) == text).unwrap_or_else(|| MessageId::String(text.to_owned()))
    };
    Properties {
        message_id: Some(id(message.id(), kept.message_id)),
        user_id: None,
        to: Some(address.to_owned()),
        correlation_id: message.correlation_id().map(|text| id(text, kept.correlation_id)),
        content_type: message.content_type().map(Symbol::from),
        content_encoding: message.content_encoding().map(Symbol::from),
        group_id: own.app_id.clone(),
        reply_to: own.reply_to.as_deref().map(|queue| {
            kept.reply_to.filter(|kept| read_queue(kept) == queue).unwrap_or_else(|| names::queue(queue))
        }),
        creation_time: match own.timestamp {
            Some(seconds) => kept
                .creation_time
                .filter(|kept| read_seconds(kept) == seconds)
                .or(Some(write_seconds(seconds))),
            None => {
                publish_time(message).and_then(|time| i64::try_from(time.as_millis()).ok()).map(Into::into)
            }
        },
        ..kept
    }
}

/// Returns the body in its kept form, or `None` if it is bytes or has changed.
fn write_body(bytes: &[u8], kept: Body<Value>) -> Option<Body<Value>> {
    Some(Body::Value(AmqpValue(match kept {
        Body::Value(AmqpValue(Value::String(_))) => Value::String(str::from_utf8(bytes).ok()?.to_owned()),
        Body::Value(AmqpValue(Value::Binary(_))) => Value::Binary(bytes.to_vec().into()),
        kept => return (read_body(kept.clone()) == bytes).then_some(kept),
    })))
}

/// Encodes the header of a durable message. `serde_amqp` would leave out a priority of 4.
fn write_header(priority: Option<u8>, ttl: Option<u32>) -> Vec<u8> {
    const NULL: u8 = 0x40;
    let priority = priority.map_or(vec![NULL], |priority| vec![0x50, priority]);
    let ttl = ttl.map_or(vec![NULL], |ttl| [&[0x70][..], &ttl.to_be_bytes()].concat());
    // 0x50 starts an unsigned byte, and 0x70 an unsigned int. The size also covers the count and the field `durable`.
    let size = (2 + priority.len() + ttl.len()) as u8;
    // The descriptor of the header section, a list (0xc0) with its size and 3 fields, and true (0x41) for `durable`.
    [&[0x00, 0x53, 0x70, 0xc0, size, 3, 0x41][..], &priority, &ttl].concat()
}

/// Encodes a message for an address. `exchange` is empty if the address is a queue.
pub(super) fn write(message: &Message, exchange: &str, address: &str) -> Result<Bytes> {
    /// The start of a section with bytes, up to their number.
    const DATA: &[u8] = b"\x00\x53\x75\xb0";
    let (mut sections, none) = (Sections::of(message), amqp::Properties::default());
    let own = message.metadata().unwrap_or(&none);
    write_headers(message, exchange, &mut sections)?;
    if let Some(kind) = own.kind.as_deref().or(message.kind()) {
        sections.annotations.insert(KIND.into(), kind.into());
    }
    sections.properties = write_properties(message, own, address, sections.properties);
    sections.body = sections.body.and_then(|kept| write_body(message.body(), kept));
    let invalid = || Error::new(ErrorKind::Invalid, "publish");
    let size = u32::try_from(message.body().len())
        .map_err(|_| invalid().with_message("the body exceeds 4 GiB; send a smaller message"))?;
    let ttl = expiration_millis(message).map(|millis| u32::try_from(millis).unwrap_or(u32::MAX));
    let header = write_header(published_priority(message), ttl);
    sections
        .write(&header, &[DATA, &size.to_be_bytes(), message.body()])
        .map_err(|error| invalid().with_source(error))
}

#[cfg(feature = "json")]
pub(crate) fn export(message: &Message) -> Option<HeaderValue> {
    message.metadata::<amqp::Properties>()?.for_copies.sections.clone().map(Into::into)
}

#[cfg(feature = "json")]
pub(crate) fn import(message: Message, exported: &HeaderValue) -> Option<Message> {
    let sections = exported.as_bytes().filter(|sections| super::decode::decode(sections).is_ok())?;
    let mut own: amqp::Properties = message.metadata().cloned().unwrap_or_default();
    own.for_copies.sections = Some(Bytes::copy_from_slice(sections));
    Some(message.with_metadata(own))
}

pub(super) fn write_value(name: &str, value: &HeaderValue) -> Result<Value> {
    // The broker cannot read NaN and infinity, and would end the session.
    let finite = |number: f64| match number.is_finite() {
        true => Ok(()),
        false => Err(Error::new(ErrorKind::Invalid, "publish").with_message(format!(
            "the header `{name}` is not a finite number; NaN and infinity are not allowed"
        ))),
    };
    Ok(match value {
        HeaderValue::Null => Value::Null,
        HeaderValue::Bool(value) => Value::Bool(*value),
        HeaderValue::I8(number) => Value::Byte(*number),
        HeaderValue::U8(number) => Value::Ubyte(*number),
        HeaderValue::I16(number) => Value::Short(*number),
        HeaderValue::U16(number) => Value::Ushort(*number),
        HeaderValue::I32(number) => Value::Int(*number),
        HeaderValue::U32(number) => Value::Uint(*number),
        HeaderValue::I64(number) => Value::Long(*number),
        HeaderValue::F32(number) => finite(f64::from(*number)).map(|()| Value::Float((*number).into()))?,
        HeaderValue::F64(number) => finite(*number).map(|()| Value::Double((*number).into()))?,
        HeaderValue::Decimal { scale, value } => {
            Value::Double((f64::from(*value) / 10_f64.powi((*scale).into())).into())
        }
        HeaderValue::Timestamp(seconds) => Value::Timestamp(write_seconds(*seconds)),
        HeaderValue::Text(text) => Value::String(text.clone()),
        HeaderValue::RawText(bytes) | HeaderValue::Bytes(bytes) => Value::Binary(bytes.to_vec().into()),
        HeaderValue::List(list) => {
            Value::List(list.iter().map(|value| write_value(name, value)).collect::<Result<_>>()?)
        }
        HeaderValue::Table(table) => {
            let entries = table.iter().map(|(key, value)| Ok((Value::from(key), write_value(name, value)?)));
            Value::Map(entries.collect::<Result<_>>()?)
        }
    })
}
