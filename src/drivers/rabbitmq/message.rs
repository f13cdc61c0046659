//! Converts between messages and lapin's deliveries, properties and tables. The meaning of windlass's own headers is in
//! [`rules`](super::rules), which the AMQP 1.0 driver shares.
//!
//! A *copy* is a received message that is published again, as for a retry. It must keep what its publisher has set, so
//! a property that `received` reads must also be written by `properties`. Three are *withheld*, and travel as headers:
//! `expiration`, which the broker would apply again, `user_id`, which it refuses from another user, and `cluster_id`.

use std::collections::BTreeMap;

use lapin::BasicProperties;
use lapin::message::Delivery;
use lapin::protocol::basic::gen_properties;
use lapin::types::{AMQPValue, DecimalValue, FieldTable, LongString, ShortString};

use super::rules::{
    Death, ReadFrom, add_history, count_headers, expiration_millis, publish_time, published_priority,
    route_headers, take_counts, to_publish, withheld_headers,
};
use crate::error::{Error, ErrorKind, Result};
use crate::message::amqp::ForCopies;
use crate::message::{HeaderValue, Headers, Message};

pub use crate::message::amqp::Properties;

/// Returns the number of earlier deliveries that a quorum queue counts towards its delivery limit.
pub(super) fn broker_count(delivery: &Delivery) -> i64 {
    // On a first delivery, this header comes from the publisher.
    let headers = delivery.properties.headers().as_ref().filter(|_| delivery.redelivered);
    let count = headers.and_then(|headers| headers.inner().get("x-delivery-count"));
    count.and_then(|count| read(count).as_i64()).unwrap_or(0)
}

/// Converts a delivery. `from` names its queue, and says whether that is a dead-letter queue.
pub(super) fn received(delivery: Delivery, from: ReadFrom<'_>) -> Message {
    let returned = broker_count(&delivery);
    let Delivery { exchange, routing_key, redelivered, properties, data, .. } = delivery;
    let mut headers = properties.headers().as_ref().map(read_table).unwrap_or_default();
    let (attempt, unsettled) = take_counts(&mut headers, returned, from);
    let deaths = Death::all_in(&headers);
    let text = |text: &Option<ShortString>| text.as_ref().map(|text| text.as_str().to_owned());
    let mut message = match text(properties.message_id()) {
        Some(id) => Message::identified(id, data.into()),
        // An operator selects dead letters by id, so one without an id needs the same with each delivery.
        None if from.has_dead_letters => Message::unnamed(data.into()),
        None => Message::without_id(data.into(), redelivered),
    };
    if let Some(text) = text(properties.content_type()) {
        message = message.with_content_type(text);
    }
    if let Some(text) = text(properties.content_encoding()) {
        message = message.with_content_encoding(text);
    }
    if let Some(text) = text(properties.correlation_id()) {
        message = message.with_correlation_id(text);
    }
    message =
        message.with_attempt(attempt).with_unsettled_deliveries(unsettled).with_returns(redelivered.into());
    message =
        message.with_ready_at_millis(properties.timestamp().map(|seconds| seconds.saturating_mul(1_000)));
    let own = Properties {
        exchange: exchange.as_str().to_owned(),
        routing_key: routing_key.as_str().to_owned(),
        kind: text(properties.kind()),
        app_id: text(properties.app_id()),
        reply_to: text(properties.reply_to()),
        priority: *properties.priority(),
        timestamp: *properties.timestamp(),
        for_copies: ForCopies {
            expiration: text(properties.expiration()),
            user_id: text(properties.user_id()),
            cluster_id: text(properties.cluster_id()),
            ..ForCopies::default()
        },
    };
    add_history(message, headers, own, &deaths, from)
}

/// Returns the AMQP properties of a message to `exchange`. The attempt and the crash count become headers, unless they
/// still have their initial value.
pub(super) fn properties(message: &Message, exchange: &str) -> Result<BasicProperties> {
    let mut table = FieldTable::default();
    for (name, value) in to_publish(message.headers()) {
        table.insert(short("a header name", name)?, write(name, value)?);
    }
    for (name, value) in withheld_headers(message) {
        table.insert(name.into(), text(&value));
    }
    // A copy that takes another exchange than its original keeps the original route in headers. `route_headers` returns
    // them only for the default exchange, so `""` asks for them whatever `exchange` is.
    if message.route().is_some_and(|route| route.exchange != exchange) {
        for (name, value) in route_headers(message, "") {
            table.insert(name.into(), text(value));
        }
    }
    for (name, count) in count_headers(message) {
        table.insert(name.into(), AMQPValue::LongUInt(count));
    }
    let mut properties = BasicProperties::default()
        .with_delivery_mode(if message.is_transient() { 1 } else { 2 })
        .with_message_id(short("the message id", message.id())?);
    if !table.inner().is_empty() {
        properties = properties.with_headers(table);
    }
    let other = message.metadata::<Properties>();
    let text = |get: fn(&Properties) -> &Option<String>| other.and_then(|other| get(other).as_deref());
    for (field, value, set) in [
        ("the content type", message.content_type(), BasicProperties::with_content_type as fn(_, _) -> _),
        ("the content encoding", message.content_encoding(), BasicProperties::with_content_encoding),
        ("the correlation id", message.correlation_id(), BasicProperties::with_correlation_id),
        ("the `type` property", text(|other| &other.kind).or(message.kind()), BasicProperties::with_type),
        ("the app id", text(|other| &other.app_id), BasicProperties::with_app_id),
        ("`reply_to`", text(|other| &other.reply_to), BasicProperties::with_reply_to),
    ] {
        if let Some(value) = value {
            properties = set(properties, short(field, value)?);
        }
    }
    if let Some(priority) = published_priority(message) {
        properties = properties.with_priority(priority);
    }
    let timestamp = other.and_then(|other| other.timestamp);
    if let Some(timestamp) = timestamp.or_else(|| Some(publish_time(message)?.as_secs())) {
        properties = properties.with_timestamp(timestamp);
    }
    if let Some(expiration) = expiration_millis(message) {
        properties = properties.with_expiration(expiration.to_string().into());
    }
    Ok(properties)
}

/// Returns the size of the frame with these properties, or 0 if there are no headers, because such a frame always fits.
pub(super) fn frame_size(properties: &BasicProperties) -> u64 {
    if properties.headers().is_none() {
        return 0;
    }
    let written = gen_properties(properties)(Vec::new().into());
    // A frame adds 20 bytes: 7 for its header, 12 for the class, the weight and the body size, and the end byte.
    // Properties that cannot be encoded count as 0, because lapin reports that error when it sends them.
    written.map_or(0, |written| written.into_inner().1 + 20)
}

pub(super) fn invalid(text: String) -> Error {
    Error::new(ErrorKind::Invalid, "publish").with_message(text)
}

/// Converts to an AMQP short string. `field` names the value in the error.
pub(super) fn short(field: &str, text: &str) -> Result<ShortString> {
    ShortString::try_new(text)
        .map_err(|_| invalid(format!("{field} is {} bytes long; use at most 255", text.len())))
}

pub(super) fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

pub(super) fn table<'a>(entries: impl IntoIterator<Item = (&'a str, AMQPValue)>) -> FieldTable {
    entries.into_iter().map(|(name, value)| (name.into(), value)).collect::<BTreeMap<ShortString, _>>().into()
}

fn read_table(table: &FieldTable) -> Headers {
    table.into_iter().map(|(name, value)| (name.as_str().to_owned(), read(value))).collect()
}

/// Recursive, but lapin accepts at most 64 levels.
fn read(value: &AMQPValue) -> HeaderValue {
    match value {
        AMQPValue::Boolean(value) => HeaderValue::Bool(*value),
        AMQPValue::ShortShortInt(value) => HeaderValue::I8(*value),
        AMQPValue::ShortShortUInt(value) => HeaderValue::U8(*value),
        AMQPValue::ShortInt(value) => HeaderValue::I16(*value),
        AMQPValue::ShortUInt(value) => HeaderValue::U16(*value),
        AMQPValue::LongInt(value) => HeaderValue::I32(*value),
        AMQPValue::LongUInt(value) => HeaderValue::U32(*value),
        AMQPValue::LongLongInt(value) => HeaderValue::I64(*value),
        AMQPValue::Float(value) => HeaderValue::F32(*value),
        AMQPValue::Double(value) => HeaderValue::F64(*value),
        AMQPValue::DecimalValue(DecimalValue { scale, value }) => {
            HeaderValue::Decimal { scale: *scale, value: *value }
        }
        AMQPValue::ShortString(text) => HeaderValue::Text(text.as_str().to_owned()),
        AMQPValue::LongString(text) => match std::str::from_utf8(text.as_bytes()) {
            Ok(text) => HeaderValue::Text(text.to_owned()),
            Err(_) => HeaderValue::RawText(text.as_bytes().to_vec().into()),
        },
        AMQPValue::Timestamp(seconds) => HeaderValue::Timestamp(*seconds),
        AMQPValue::ByteArray(bytes) => HeaderValue::Bytes(bytes.as_slice().to_vec().into()),
        AMQPValue::Void => HeaderValue::Null,
        AMQPValue::FieldArray(list) => HeaderValue::List(list.as_slice().iter().map(read).collect()),
        AMQPValue::FieldTable(table) => HeaderValue::Table(read_table(table)),
    }
}

/// Converts the value of the header `name`.
fn write(name: &str, value: &HeaderValue) -> Result<AMQPValue> {
    // The broker closes the connection when it reads NaN or infinity.
    let finite = |is_finite: bool| match is_finite {
        true => Ok(()),
        false => Err(invalid(format!(
            "the header `{name}` is not a finite number; NaN and infinity are not allowed"
        ))),
    };
    Ok(match value {
        HeaderValue::Null => AMQPValue::Void,
        HeaderValue::Bool(value) => AMQPValue::Boolean(*value),
        HeaderValue::I8(value) => AMQPValue::ShortShortInt(*value),
        HeaderValue::U8(value) => AMQPValue::ShortShortUInt(*value),
        HeaderValue::I16(value) => AMQPValue::ShortInt(*value),
        HeaderValue::U16(value) => AMQPValue::ShortUInt(*value),
        HeaderValue::I32(value) => AMQPValue::LongInt(*value),
        HeaderValue::U32(value) => AMQPValue::LongUInt(*value),
        HeaderValue::I64(value) => AMQPValue::LongLongInt(*value),
        HeaderValue::F32(value) => finite(value.is_finite()).map(|()| AMQPValue::Float(*value))?,
        HeaderValue::F64(value) => finite(value.is_finite()).map(|()| AMQPValue::Double(*value))?,
        HeaderValue::Decimal { scale, value } => {
            AMQPValue::DecimalValue(DecimalValue { scale: *scale, value: *value })
        }
        HeaderValue::Timestamp(seconds) => AMQPValue::Timestamp(*seconds),
        HeaderValue::Text(text) => AMQPValue::LongString(LongString::from(text.as_bytes())),
        HeaderValue::RawText(text) => AMQPValue::LongString(LongString::from(text.as_ref())),
        HeaderValue::Bytes(bytes) => AMQPValue::ByteArray(bytes.as_ref().into()),
        HeaderValue::List(list) => {
            let list = list.iter().map(|value| write(name, value));
            AMQPValue::FieldArray(list.collect::<Result<Vec<_>>>()?.into())
        }
        HeaderValue::Table(headers) => AMQPValue::FieldTable(write_table(headers)?),
    })
}

pub(super) fn write_table(headers: &Headers) -> Result<FieldTable> {
    let mut table = FieldTable::default();
    for (name, value) in headers.iter() {
        table.insert(short("a header name", name)?, write(name, value)?);
    }
    Ok(table)
}
