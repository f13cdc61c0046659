//! Converts messages from and to the sections of AMQP 1.0.

use bytes::Bytes;
use fe2o3_amqp::types::messaging::annotations::OwnedKey;
use fe2o3_amqp::types::messaging::{
    AmqpValue, ApplicationProperties, Body, Data, Header, Message as Amqp, MessageAnnotations, MessageId,
    Properties,
};
use fe2o3_amqp::types::primitives::{Array, SimpleValue, Symbol, Timestamp, Value};
use serde_amqp::to_vec;

use super::decode::DEATHS;
use crate::drivers::common::amqp::{
    ANNOTATION, ATTEMPT, Death, UNSETTLED, is_reserved, record_death, route_headers, take_counts, take_route,
    to_publish,
};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers, Message};

/// Converts a received message. Also returns the broker's count of unsettled deliveries.
pub(super) fn read(received: Amqp<Body<Value>>, is_dead_letter: bool) -> (Message, u32) {
    let Amqp { header, message_annotations, properties, application_properties, body, .. } = received;
    let (returned, is_first) =
        header.map_or((0, false), |header| (header.delivery_count, header.first_acquirer));
    let application = application_properties.into_iter().flat_map(|application| application.0);
    let mut headers: Headers =
        application.map(|(name, value)| (name, read_value(Value::from(value)))).collect();
    let (mut exchange, mut key, mut deaths) = (String::new(), String::new(), Vec::new());
    for (name, value) in message_annotations.into_iter().flat_map(|annotations| annotations.0) {
        let OwnedKey::Symbol(Symbol(name)) = name else { continue };
        match (name.as_str(), value) {
            ("x-exchange", Value::String(text)) => exchange = text,
            ("x-routing-key", Value::String(text)) => key = text,
            (DEATHS, Value::List(entries)) => {
                deaths.extend(entries.into_iter().filter_map(|entry| Death::read(&read_value(entry))));
            }
            (_, value) if is_header(&name) => drop(headers.insert(name, read_value(value))),
            _ => {}
        }
    }
    let (attempt, unsettled) = take_counts(&mut headers, returned.into());
    let (body, mut properties) = (Bytes::from(read_body(body)), properties.unwrap_or_default());
    let message = match properties.message_id.take() {
        Some(id) => Message::identified(read_id(id), body),
        None if is_dead_letter => Message::unnamed(body),
        None => Message::without_id(body, !is_first),
    };
    let message = with_properties(message, properties);
    let mut message = message.with_attempt(attempt).with_unsettled_deliveries(unsettled);
    if let Some(route) = take_route(&mut headers, &exchange, &key, &deaths) {
        message = message.with_route(route);
    }
    if !headers.is_empty() {
        message = message.with_headers(headers);
    }
    (if is_dead_letter { record_death(message, &deaths) } else { message }, returned)
}

fn with_properties(mut message: Message, mut properties: Properties) -> Message {
    if let Some(id) = properties.correlation_id.take() {
        message = message.with_correlation_id(read_id(id));
    }
    if let Some(Symbol(text)) = properties.content_type.take() {
        message = message.with_content_type(text);
    }
    if let Some(Symbol(text)) = properties.content_encoding.take() {
        message = message.with_content_encoding(text);
    }
    (properties.user_id, properties.to) = (None, None);
    if properties != Properties::default() {
        message = message.with_metadata(properties);
    }
    message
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
            .reduce(|whole, part| [whole, part].concat())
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
        Value::Timestamp(time) => {
            HeaderValue::Timestamp(u64::try_from(time.milliseconds() / 1_000).unwrap_or(0))
        }
        Value::String(text) | Value::Symbol(Symbol(text)) => text.into(),
        Value::Binary(bytes) => match String::from_utf8(bytes.into_vec()) {
            // The broker turns longer texts from AMQP 0-9-1 into bytes.
            Ok(text) if text.len() > 4_096 => text.into(),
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

fn write_headers(message: &Message, exchange: &str) -> Result<(ApplicationProperties, MessageAnnotations)> {
    let (mut application, mut annotations) =
        (ApplicationProperties::default(), MessageAnnotations::default());
    for (name, value) in to_publish(message.headers()) {
        let value = write_value(name, value)?;
        // Application properties cannot be lists or tables.
        if matches!(value, Value::List(_) | Value::Map(_)) {
            annotations.insert(format!("{ANNOTATION}{name}").into(), value);
        } else if let Ok(value) = SimpleValue::try_from(value) {
            application.insert(name.to_owned(), value);
        }
    }
    for (name, count, normal) in
        [(ATTEMPT, message.attempt(), 1), (UNSETTLED, message.unsettled_deliveries(), 0)]
    {
        if count > normal {
            application.insert(name.to_owned(), count.into());
        }
    }
    for (name, text) in route_headers(message, exchange) {
        application.insert(name.to_owned(), text.into());
    }
    Ok((application, annotations))
}

/// Encodes a message for an address. `exchange` is empty if the address is a queue.
pub(super) fn write(message: &Message, exchange: &str, address: &str) -> Result<Bytes> {
    /// The start of a section with bytes, up to their number.
    const DATA: &[u8] = b"\x00\x53\x75\xb0";
    let (application, annotations) = write_headers(message, exchange)?;
    let symbol = |text: Option<&str>| text.map(Symbol::from);
    let properties = Properties {
        message_id: Some(MessageId::String(message.id().to_owned())),
        to: Some(address.to_owned()),
        correlation_id: message.correlation_property().map(|id| MessageId::String(id.to_owned())),
        content_type: symbol(message.content_type()),
        content_encoding: symbol(message.content_encoding()),
        ..message.metadata::<Properties>().cloned().unwrap_or_default()
    };
    let sections = [
        to_vec(&Header { durable: true, ..Header::default() }),
        if annotations.is_empty() { Ok(Vec::new()) } else { to_vec(&annotations) },
        to_vec(&properties),
        to_vec(&application),
    ];
    let invalid = || Error::new(ErrorKind::Invalid, "publish");
    let sections =
        sections.into_iter().collect::<Result<Vec<_>, _>>().map_err(|error| invalid().with_source(error))?;
    let size =
        u32::try_from(message.body().len()).map_err(|_| invalid().with_message("the body exceeds 4 GiB"))?;
    Ok([&sections.concat()[..], DATA, &size.to_be_bytes(), message.body()].concat().into())
}

fn write_value(name: &str, value: &HeaderValue) -> Result<Value> {
    // The broker cannot read NaN and infinity, and would end the session.
    let finite = |number: f64| match number.is_finite() {
        true => Ok(()),
        false => Err(Error::new(ErrorKind::Invalid, "publish")
            .with_message(format!("the header `{name}` is not a finite number"))),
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
        HeaderValue::Timestamp(seconds) => {
            let milliseconds = i64::try_from(seconds.saturating_mul(1_000)).unwrap_or(i64::MAX);
            Value::Timestamp(Timestamp::from_milliseconds(milliseconds))
        }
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
