use std::borrow::Cow;
use std::panic::{AssertUnwindSafe, catch_unwind};

use fe2o3_amqp::types::definitions::Fields;
use fe2o3_amqp::types::messaging::annotations::OwnedKey;
use fe2o3_amqp::types::messaging::message::DecodeIntoMessage;
use fe2o3_amqp::types::messaging::{
    Address, AmqpValue, ApplicationProperties, Body, Data, Header, Message as Amqp, MessageAnnotations,
    MessageId, Properties,
};
use fe2o3_amqp::types::primitives::{Array, SimpleValue, Symbol, Timestamp, Value};
use serde_amqp::read::SliceReader;

use crate::drivers::common::amqp::{ANNOTATION, ATTEMPT, UNSETTLED, is_reserved, take_counts, to_publish};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers, Message};

/// Messages that are nested more deeply are unreadable.
const MAX_DEPTH: u32 = 64;

/// Decodes a received message.
pub(super) fn decode(payload: &[u8]) -> Result<Amqp<Body<Value>>, String> {
    const DEATHS: &[u8] = b"\xa3\x0cx-opt-deaths";
    // `serde_amqp` cannot read arrays of maps, and each dead letter has one near its start. Changing one bit of the
    // type code turns this array into bytes.
    let start = &payload[..payload.len().min(8 * 1_024)];
    let deaths = memchr::memmem::find(start, DEATHS).map(|at| at + DEATHS.len());
    let mut payload = Cow::Borrowed(payload);
    if let Some(at) = deaths.filter(|at| matches!(payload.get(*at), Some(0xe0 | 0xf0))) {
        payload.to_mut()[at] &= !0x40;
    }
    // `serde_amqp` would overflow the stack, which ends the process.
    let mut rest = &payload[..];
    while !rest.is_empty() {
        skip(&mut rest, None, MAX_DEPTH).ok_or("the message is incomplete, or nested too deeply")?;
    }
    // It can panic, too.
    let decode = || Body::decode_message_from_reader(SliceReader::new(&payload));
    match catch_unwind(AssertUnwindSafe(decode)) {
        Ok(decoded) => decoded.map_err(|error| error.to_string()),
        Err(_) => Err("the AMQP 1.0 client cannot read this message".to_owned()),
    }
}

/// Skips one value. Returns `None` if it is incomplete, or nested more than `depth` times. In an array, one type code
/// comes before all elements, and is passed in `code`.
fn skip(rest: &mut &[u8], code: Option<u8>, depth: u32) -> Option<()> {
    let take = |rest: &mut &[u8], count: usize| {
        let (taken, left) = rest.split_at_checked(count)?;
        *rest = left;
        Some(taken.iter().fold(0, |number, byte| number << 8 | usize::from(*byte)))
    };
    let depth = depth.checked_sub(1)?;
    let code = if let Some(code) = code { code } else { take(rest, 1)? as u8 };
    let width = if code & 0x10 == 0 { 1 } else { 4 };
    match code >> 4 {
        // A descriptor and a value.
        0 => (0..2).try_for_each(|_| skip(rest, None, depth)),
        4 => Some(()),
        kind @ 5..=9 => take(rest, 1 << (kind - 5)).map(drop),
        0xa | 0xb => take(rest, width).and_then(|size| take(rest, size)).map(drop),
        0xc | 0xd => {
            let count = take(rest, width).and_then(|_| take(rest, width))?;
            (0..count).try_for_each(|_| skip(rest, None, depth))
        }
        0xe | 0xf => {
            let count = take(rest, width).and_then(|_| take(rest, width))?;
            let mut code = take(rest, 1)? as u8;
            while code == 0 {
                skip(rest, None, depth)?; // the descriptor of all elements
                code = take(rest, 1)? as u8;
            }
            if code >= 0xc0 {
                return None; // `serde_amqp` reads the content of such elements as further elements, without end
            }
            let count = if code >> 4 == 4 { 0 } else { count }; // such elements have no bytes
            (0..count).try_for_each(|_| skip(rest, Some(code), depth))
        }
        _ => None,
    }
}

/// Converts a received message. Also returns the broker's count of unsettled deliveries.
pub(super) fn read(received: Amqp<Body<Value>>) -> (Message, u32) {
    let Amqp { header, message_annotations, properties, application_properties, body, .. } = received;
    let returned = header.map_or(0, |header| header.delivery_count);
    let application = application_properties.into_iter().flat_map(|application| application.0);
    let mut headers: Headers =
        application.map(|(name, value)| (name, read_value(Value::from(value)))).collect();
    for (key, value) in message_annotations.into_iter().flat_map(|annotations| annotations.0) {
        if let OwnedKey::Symbol(Symbol(name)) = key
            && is_header(&name)
        {
            headers.insert(name, read_value(value));
        }
    }
    let (attempt, unsettled) = take_counts(&mut headers, returned.into());
    let (mut properties, body) = (properties.unwrap_or_default(), read_body(body));
    let message = match properties.message_id.take() {
        Some(id) => Message::identified(read_id(id), body.into()),
        None => Message::new(body),
    };
    let mut message = message.with_attempt(attempt).with_unsettled_deliveries(unsettled);
    if !headers.is_empty() {
        message = message.with_headers(headers);
    }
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
    (message, returned)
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

fn read_value(value: Value) -> HeaderValue {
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

/// Converts a message to publish to an address.
pub(super) fn write(message: &Message, address: String) -> Result<Amqp<Data>> {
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
    let symbol = |text: Option<&str>| text.map(Symbol::from);
    let properties = Properties {
        message_id: Some(MessageId::String(message.id().to_owned())),
        to: Some(Address::from(address)),
        correlation_id: message.correlation_property().map(|id| MessageId::String(id.to_owned())),
        content_type: symbol(message.content_type()),
        content_encoding: symbol(message.content_encoding()),
        ..message.metadata::<Properties>().cloned().unwrap_or_default()
    };
    Ok(Amqp::builder()
        .header(Header { durable: true, ..Header::default() })
        .message_annotations((!annotations.is_empty()).then_some(annotations))
        .properties(properties)
        .application_properties(application)
        .data(message.body().as_ref())
        .build())
}

/// Returns annotations that change the headers of a message in its queue. They set `headers`, and all headers of
/// `message` that start with `windlass-`.
pub(super) fn annotations<'a>(
    message: &'a Message,
    headers: impl IntoIterator<Item = (&'a str, HeaderValue)>,
) -> Fields {
    let marks = message.headers().iter().filter(|(name, _)| name.starts_with("windlass-"));
    let marks = marks.map(|(name, value)| (name, value.clone()));
    let annotations = headers.into_iter().chain(marks).filter_map(|(name, value)| {
        // The broker converts only these types to AMQP 0-9-1.
        let value = match value {
            HeaderValue::Text(text) => Value::String(text),
            HeaderValue::Bool(value) => Value::Bool(value),
            HeaderValue::Timestamp(seconds) => Value::Long(i64::try_from(seconds).ok()?),
            value => Value::Long(value.as_i64()?),
        };
        Some((Symbol(format!("{ANNOTATION}{name}")), value))
    });
    annotations.collect()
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

#[cfg(test)]
mod tests {
    use super::{MAX_DEPTH, decode, skip};

    /// `AmqpValue`
    const BODY: &[u8] = b"\x00\x53\x77";

    #[test]
    fn deep_nesting_does_not_end_the_process() {
        let nested = b"\xd0\x00\x00\xff\xff\x00\x00\x00\x01".repeat(100_000);
        assert!(decode(&[BODY, &nested, b"\x40"].concat()).unwrap_err().contains("nested"));
        assert!(decode(&[BODY, b"\xc0\x02\x01\x40"].concat()).is_ok());
    }

    #[test]
    fn arrays_are_skipped() {
        // Two small integers, the same with a descriptor, and 255 times true.
        for array in
            [&b"\xe0\x04\x02\x54\x01\x02"[..], b"\xe0\x08\x02\x00\xa3\x01x\x54\x01\x02", b"\xe0\x02\xff\x41"]
        {
            let mut rest = array;
            assert_eq!(skip(&mut rest, None, MAX_DEPTH), Some(()));
            assert!(rest.is_empty());
            assert_eq!(skip(&mut &array[..array.len() - 1], None, MAX_DEPTH), None);
        }
    }
}
