//! Headers and properties as JSON, for brokers that store only a body.
//!
//! Another program can write them, too. All fields are optional:
//!
//! ```json
//! {
//!   "content_type": "application/json",
//!   "content_encoding": "lz4",
//!   "correlation_id": "request-7",
//!   "headers": {"tenant": "acme", "shard": 3}
//! }
//! ```
//!
//! | header | JSON |
//! |---|---|
//! | null, boolean, text, list, table | the same |
//! | integer | a number, read as `I64`, or as text if only a `u64` can hold it; a copy has the number |
//! | float, decimal | a number with a fraction, read as `F64` |
//! | timestamp | `{"$timestamp": 1700000000}`, in seconds since the Unix epoch |
//! | bytes, and text that is not UTF-8 | `{"$bytes": "AP8="}`, in Base64 |

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, json};

use crate::clock::{Clock, SystemClock};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{HeaderValue, Headers, Message};
use crate::source::{Cause, DeadLetter};

/// The content type of a typed message. Most messages have no other property, so they need no JSON parser.
const JSON: &str = "application/json";
const ONLY_JSON: &str = r#"{"content_type":"application/json"}"#;

/// Returns the properties and headers of a message, or `None` if it has none.
///
/// # Errors
///
/// `Invalid` if a header is infinite or not a number.
pub fn write(message: &Message) -> Result<Option<String>> {
    let texts = [
        ("content_type", message.content_type()),
        ("content_encoding", message.content_encoding()),
        ("correlation_id", message.correlation_id()),
    ];
    // A message from RabbitMQ has its priority as a property.
    if let Some(priority) = message.priority().filter(|priority| *priority > 0)
        && message.headers().get(Message::PRIORITY).is_none()
    {
        return write(&message.clone().with_priority(priority));
    }
    if message.headers().is_empty() && texts.map(|(_, text)| text) == [Some(JSON), None, None] {
        return Ok(Some(ONLY_JSON.to_owned()));
    }
    let texts = texts.into_iter().filter_map(|(name, text)| Some((name.to_owned(), text?.into())));
    let mut properties: Map<_, Value> = texts.collect();
    if !message.headers().is_empty() {
        let mut headers = write_table(message.headers())?;
        if !message.large_numbers().is_empty() {
            restore_numbers(&mut headers, message.large_numbers());
        }
        properties.insert("headers".into(), headers);
    }
    Ok((!properties.is_empty()).then(|| Value::Object(properties).to_string()))
}

/// Adds properties and headers to a message.
///
/// # Errors
///
/// `Invalid` for anything that the [module](self) does not describe.
pub fn read(mut message: Message, properties: &str) -> Result<Message> {
    let invalid = |text: String| Error::new(ErrorKind::Invalid, "read properties").with_message(text);
    let properties: Option<Map<String, Value>> =
        serde_json::from_str(properties).map_err(|error| invalid(error.to_string()))?;
    for (name, value) in properties.unwrap_or_default() {
        message = match (name.as_str(), value) {
            (_, Value::Null) => message,
            ("content_type", Value::String(text)) => message.with_content_type(text),
            ("content_encoding", Value::String(text)) => message.with_content_encoding(text),
            ("correlation_id", Value::String(text)) => message.with_correlation_id(text),
            ("headers", Value::Object(table)) => {
                let mut numbers = Vec::new();
                table.values().for_each(|value| find_large_numbers(value, &mut numbers));
                message.with_headers(read_table(table)).with_large_numbers(numbers)
            }
            _ => {
                return Err(invalid(format!(
                    "the property `{name}` is unknown or has the wrong type; expected `content_type`, \
                     `content_encoding` or `correlation_id` (strings), or `headers` (an object)"
                )));
            }
        };
    }
    Ok(message)
}

/// Like [`read`], but returns a message with invalid properties as a dead letter, which the engine moves at once.
#[cfg_attr(
    not(any(
        feature = "bullmq",
        feature = "postgres",
        feature = "redis",
        feature = "sqlite",
        feature = "sqs"
    )),
    allow(dead_code)
)]
pub(crate) fn received(message: Message, properties: Option<&str>, queue: &str) -> Message {
    let Some(properties) = properties else { return message };
    if properties == ONLY_JSON {
        return message.with_content_type(JSON);
    }
    read(message.clone(), properties).unwrap_or_else(|error| {
        let cause = Cause::new("invalid_properties").with_detail(error.to_string());
        let letter =
            DeadLetter { cause, attempts: message.attempt(), queue: queue.into(), at: SystemClock.wall() };
        let message = message.with_header("windlass-invalid-properties", properties);
        DeadLetter::mark_pending(letter.write_to(&message))
    })
}

fn find_large_numbers(value: &Value, found: &mut Vec<u64>) {
    match value {
        Value::Array(list) => list.iter().for_each(|value| find_large_numbers(value, found)),
        Value::Object(table) => table.values().for_each(|value| find_large_numbers(value, found)),
        value => found.extend(value.as_u64().filter(|_| !value.is_i64())),
    }
}

/// Turns the texts into numbers again that were read from these sorted ones.
fn restore_numbers(value: &mut Value, numbers: &[u64]) {
    match value {
        Value::Array(list) => list.iter_mut().for_each(|value| restore_numbers(value, numbers)),
        Value::Object(table) => table.values_mut().for_each(|value| restore_numbers(value, numbers)),
        Value::String(text) => {
            let was_read =
                |number: &u64| numbers.binary_search(number).is_ok() && number.to_string() == *text;
            if let Some(number) = text.parse().ok().filter(was_read) {
                *value = json!(number);
            }
        }
        _ => {}
    }
}

fn write_table(headers: &Headers) -> Result<Value> {
    let entries = headers.iter().map(|(name, value)| Ok((name.to_owned(), write_value(name, value)?)));
    entries.collect::<Result<_>>().map(Value::Object)
}

pub(crate) fn write_value(name: &str, value: &HeaderValue) -> Result<Value> {
    let number = |number: f64| match number.is_finite() {
        true => Ok(json!(number)),
        false => Err(Error::new(ErrorKind::Invalid, "publish")
            .with_message(format!("the header `{name}` is not a finite number"))),
    };
    Ok(match value {
        HeaderValue::Null => Value::Null,
        HeaderValue::Bool(value) => json!(value),
        HeaderValue::F32(value) => number(f64::from(*value))?,
        HeaderValue::F64(value) => number(*value)?,
        HeaderValue::Decimal { scale, value } => number(f64::from(*value) / 10_f64.powi((*scale).into()))?,
        HeaderValue::Timestamp(seconds) => json!({ "$timestamp": seconds }),
        HeaderValue::Text(text) => json!(text),
        HeaderValue::RawText(bytes) | HeaderValue::Bytes(bytes) => {
            json!({ "$bytes": STANDARD.encode(bytes) })
        }
        HeaderValue::List(list) => {
            Value::Array(list.iter().map(|value| write_value(name, value)).collect::<Result<_>>()?)
        }
        HeaderValue::Table(table) => write_table(table)?,
        integer => json!(integer.as_i64()),
    })
}

fn read_table(table: Map<String, Value>) -> Headers {
    table.into_iter().map(|(name, value)| (name, read_value(value))).collect()
}

pub(crate) fn read_value(value: Value) -> HeaderValue {
    match value {
        Value::Null => HeaderValue::Null,
        Value::Bool(value) => value.into(),
        Value::Number(number) => match number.as_i64() {
            Some(integer) => integer.into(),
            // Headers have no larger integers, and a float would change the number.
            None if number.is_u64() => number.to_string().into(),
            None => number.as_f64().unwrap_or_default().into(),
        },
        Value::String(text) => text.into(),
        Value::Array(list) => HeaderValue::List(list.into_iter().map(read_value).collect()),
        Value::Object(table) => special(&table).unwrap_or_else(|| read_table(table).into()),
    }
}

/// Reads a timestamp or bytes.
fn special(table: &Map<String, Value>) -> Option<HeaderValue> {
    match table.iter().next()? {
        _ if table.len() > 1 => None,
        (name, value) if name == "$timestamp" => value.as_u64().map(HeaderValue::Timestamp),
        (name, value) if name == "$bytes" => {
            Some(HeaderValue::Bytes(STANDARD.decode(value.as_str()?).ok()?.into()))
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::{read, received, write};
    use crate::message::{HeaderValue, Headers, Message};
    use crate::source::DeadLetter;

    #[test]
    fn headers_and_properties_are_read_back() {
        let table: Headers = [("inner", HeaderValue::I64(-1))].into_iter().collect();
        let message = Message::new("")
            .with_content_type("text/plain")
            .with_correlation_id("request-7")
            .with_header("null", HeaderValue::Null)
            .with_header("whole", 2.0)
            .with_header("time", HeaderValue::Timestamp(7))
            .with_header("bytes", Bytes::from_static(b"\x00\xff"))
            .with_header("list", vec![true.into(), "a".into(), table.into()]);
        let written = write(&message).unwrap().unwrap();
        let found = read(Message::new(""), &written).unwrap();
        assert_eq!(found.headers(), message.headers());
        assert_eq!(found.content_type(), Some("text/plain"));
        assert_eq!(found.correlation_id(), Some("request-7"));
    }

    #[test]
    fn a_large_number_keeps_its_digits() {
        let found = read(Message::new(""), r#"{"headers": {"hash": 17293822569102704641}}"#).unwrap();
        assert_eq!(found.headers().get("hash"), Some(&"17293822569102704641".into()));
    }

    #[test]
    fn a_plain_message_has_no_properties() {
        assert_eq!(write(&Message::new("")).unwrap(), None);
        assert!(write(&Message::new("").with_header("rate", f64::NAN)).is_err());
    }

    #[test]
    fn invalid_properties_make_a_dead_letter() {
        for properties in ["", "[]", r#"{"header": {}}"#, r#"{"content_type": 7}"#] {
            let message = received(Message::new("body"), Some(properties), "orders");
            let letter = DeadLetter::of(&DeadLetter::pending(&message).unwrap()).unwrap();
            assert_eq!(letter.cause.code(), "invalid_properties", "{properties}");
        }
    }
}
