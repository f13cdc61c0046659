//! Messages as [JSON Lines](https://jsonlines.org): the format of `windlass dlq export` and `windlass publish`.
//!
//! ```
//! use windlass::{Message, json_lines};
//!
//! let line = json_lines::write(&Message::new("lamp").with_id("m-1").with_header("shard", 3_i32));
//! assert_eq!(line, r#"{"windlass_message":1,"id":"m-1","headers":{"shard":{"$i32":3}},"body":"lamp"}"#);
//! assert_eq!(json_lines::read(line.as_bytes())?.id(), "m-1");
//! # Ok::<(), windlass::Error>(())
//! ```
//!
//! # Format
//!
//! A line is the body of a new message, byte for byte, with the content type `application/json`. The exception is an
//! object with the field `windlass_message`, which describes a whole message. Its other fields are optional:
//!
//! | field | value |
//! |---|---|
//! | `windlass_message` | 1, the version of this format |
//! | `id`, `content_type`, `content_encoding`, `correlation_id` | text |
//! | `route` | an object with `exchange` and `key` |
//! | `amqp` | the properties `type`, `app_id`, `reply_to`, `priority` and `timestamp`, on RabbitMQ |
//! | `headers` | an object, which includes the record of a [dead letter](crate::source::DeadLetter), and on other brokers the [priority](Message::with_priority) |
//! | `body`, or `body_base64` | the body as text, or in Base64 if it is binary |
//!
//! | header | JSON |
//! |---|---|
//! | null, boolean, `I64`, text, list, table | the same |
//! | other integers | `{"$i8": 3}`, and likewise `$u8`, `$i16`, `$u16`, `$i32` and `$u32` |
//! | float | `{"$f32": "1.5"}` or `{"$f64": "NaN"}`; a number with a fraction is read as `F64` |
//! | decimal, timestamp | `{"$decimal": [scale, value]}`, `{"$timestamp": 1700000000}` |
//! | bytes, text that is not UTF-8 | `{"$bytes": "AP8="}`, `{"$raw_text": "AP8="}` |
//! | a table with one name, which starts with `$` | `{"$table": {"$name": 1}}` |
//!
//! A header such as `windlass-native-kafka` has the parts that only one broker knows: the options of a BullMQ job,
//! repeated headers, or the types of AMQP 1.0. A publish to that kind of broker restores them, and others ignore them.
//! If you edit the body or a header, your change applies. [`Broker::caveats`](crate::Broker::caveats) names the parts
//! that a broker lets no copy keep.

mod dumps;
mod import;

use std::borrow::Cow;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, from_value, json};

// Only for the CLI.
#[doc(hidden)]
pub use self::import::{Import, Imported};

use crate::drivers::exports;
use crate::error::text::Charset;
use crate::error::{Error, ErrorKind, Result};
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
use crate::message::amqp::Properties;
use crate::message::{HeaderValue, Headers, Message, Route};

const VERSION: u32 = 1;

/// The JSON object that describes a whole message. Its fields are the [format](self#format) of exported files.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line<'a> {
    windlass_message: u32,
    id: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_type: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    content_encoding: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    correlation_id: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    route: Option<LineRoute>,
    #[serde(skip_serializing_if = "Option::is_none")]
    amqp: Option<Amqp>,
    #[serde(default)]
    headers: Map<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body: Option<Cow<'a, str>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    body_base64: Option<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct LineRoute {
    exchange: String,
    key: String,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Amqp {
    #[serde(rename = "type")]
    kind: Option<String>,
    app_id: Option<String>,
    reply_to: Option<String>,
    priority: Option<u8>,
    timestamp: Option<u64>,
}

/// Returns a message as one line, without a line break. The line has no control characters.
pub fn write(message: &Message) -> String {
    let message = &message.clone().with_id_origin();
    // JSON needs six bytes for a control character, so a body with many is shorter in Base64.
    let is_compact = |text: &&str| {
        text.matches(|c: char| c.is_control() && !c.is_whitespace()).count() <= 16 + text.len() / 16
    };
    let text = str::from_utf8(message.body()).ok().filter(is_compact);
    let line = Line {
        windlass_message: VERSION,
        id: Some(message.id().into()),
        content_type: message.content_type().map(Into::into),
        content_encoding: message.content_encoding().map(Into::into),
        correlation_id: message.correlation_id().map(Into::into),
        route: message.route().cloned().map(|Route { exchange, key }| LineRoute { exchange, key }),
        amqp: Amqp::of(message).filter(|amqp| *amqp != Amqp::default()),
        headers: write_headers(&exports::export(message)),
        body: text.map(Into::into),
        body_base64: text.is_none().then(|| STANDARD.encode(message.body())),
    };
    // Only a map with other keys than text could fail.
    let line = serde_json::to_string(&line).unwrap_or_default();
    if !line.contains(char::is_control) {
        return line;
    }
    // JSON allows those from U+007F on, which a terminal would obey.
    line.chars().map(|c| if c.is_control() { format!("\\u{:04x}", u32::from(c)) } else { c.into() }).collect()
}

/// Returns the message of a line.
///
/// # Errors
///
/// `Invalid` if the line is no JSON, or has the field `windlass_message` and does not follow the [format](self#format).
pub fn read(line: &[u8]) -> Result<Message> {
    #[derive(Deserialize)]
    struct Marked {
        windlass_message: Option<IgnoredAny>,
    }
    let text = Charset::UTF_8.decode(line);
    let text = &*text.map_err(|error| invalid(format!("the line is {error}; save the file as UTF-8")))?;
    let is_marked = match text.trim_start().starts_with('{') {
        true => parse::<Marked>(text)?.windlass_message.is_some(),
        false => parse::<IgnoredAny>(text).map(|_| false)?,
    };
    if is_marked {
        return parse::<Line<'_>>(text)?.into_message();
    }
    Ok(Message::new(text.to_owned()).with_content_type("application/json"))
}

fn parse<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T> {
    serde_json::from_str(text).map_err(|error| {
        // The parser has only seen this line, so its number is of no use.
        let reason = error.to_string().replace(" at line 1 column ", " at column ");
        invalid(match error.is_data() {
            true => {
                format!("{reason}; see `windlass publish --help` or `windlass::json_lines` for the fields")
            }
            false => format!("invalid JSON: {reason}; write one JSON value on each line"),
        })
    })
}

fn invalid(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "read message").with_message(text)
}

impl Line<'_> {
    fn into_message(self) -> Result<Message> {
        if self.windlass_message != VERSION {
            return Err(invalid(format!(
                "unsupported `windlass_message` version {}; upgrade windlass",
                self.windlass_message
            )));
        }
        let body = match (self.body, self.body_base64) {
            (body, None) => body.unwrap_or_default().into_owned().into_bytes(),
            (None, Some(text)) => {
                STANDARD.decode(text).map_err(|_| invalid("`body_base64` is not valid Base64"))?
            }
            (Some(_), Some(_)) => {
                return Err(invalid("the line has both `body` and `body_base64`; remove one"));
            }
        };
        let mut message = Message::new(body).with_headers(read_headers(self.headers)?);
        message = self.id.into_iter().fold(message, Message::with_id).into_copy();
        message = self.content_type.into_iter().fold(message, Message::with_content_type);
        message = self.content_encoding.into_iter().fold(message, Message::with_content_encoding);
        message = self.correlation_id.into_iter().fold(message, Message::with_correlation_id);
        message = self
            .route
            .map(|route| Route::new(route.exchange, route.key))
            .into_iter()
            .fold(message, Message::with_route);
        exports::import(self.amqp.into_iter().fold(message, Amqp::add_to)).map_err(invalid)
    }
}

#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
impl Amqp {
    fn of(message: &Message) -> Option<Self> {
        let Properties { kind, app_id, reply_to, priority, timestamp, .. } = message.metadata().cloned()?;
        Some(Self { kind, app_id, reply_to, priority, timestamp })
    }

    fn add_to(message: Message, Self { kind, app_id, reply_to, priority, timestamp }: Self) -> Message {
        message.with_metadata(Properties {
            kind,
            app_id,
            reply_to,
            priority,
            timestamp,
            ..Default::default()
        })
    }
}

/// No other broker has these properties, except for the priority.
#[cfg(not(any(feature = "amqp10", feature = "rabbitmq")))]
impl Amqp {
    fn of(_: &Message) -> Option<Self> {
        None
    }

    fn add_to(message: Message, Self { priority, .. }: Self) -> Message {
        match priority {
            Some(priority @ 1..) if message.priority().is_none() => message.with_priority(priority),
            _ => message,
        }
    }
}

/// Returns headers as JSON, with their exact types. The form in which drivers store them would widen numbers.
fn write_headers(headers: &Headers) -> Map<String, Value> {
    headers.iter().map(|(name, value)| (name.to_owned(), write_value(value))).collect()
}

/// Returns the JSON of a header.
#[doc(hidden)] // only for the CLI
pub fn write_value(value: &HeaderValue) -> Value {
    match value {
        HeaderValue::Null => Value::Null,
        HeaderValue::Bool(value) => json!(value),
        HeaderValue::I8(number) => json!({ "$i8": number }),
        HeaderValue::U8(number) => json!({ "$u8": number }),
        HeaderValue::I16(number) => json!({ "$i16": number }),
        HeaderValue::U16(number) => json!({ "$u16": number }),
        HeaderValue::I32(number) => json!({ "$i32": number }),
        HeaderValue::U32(number) => json!({ "$u32": number }),
        HeaderValue::I64(number) => json!(number),
        // Parsers of JSON may round a number.
        HeaderValue::F32(number) => json!({ "$f32": format!("{number:?}") }),
        HeaderValue::F64(number) => json!({ "$f64": format!("{number:?}") }),
        HeaderValue::Decimal { scale, value } => json!({ "$decimal": [scale, value] }),
        HeaderValue::Timestamp(seconds) => json!({ "$timestamp": seconds }),
        HeaderValue::Text(text) => json!(text),
        HeaderValue::RawText(bytes) => json!({ "$raw_text": STANDARD.encode(bytes) }),
        HeaderValue::Bytes(bytes) => json!({ "$bytes": STANDARD.encode(bytes) }),
        HeaderValue::List(values) => values.iter().map(write_value).collect(),
        HeaderValue::Table(table) => match write_headers(table) {
            table if is_tagged(&table) => json!({ "$table": table }),
            table => table.into(),
        },
    }
}

/// Returns true if a table has the form of a typed value, such as `{"$i8": 3}`.
fn is_tagged(table: &Map<String, Value>) -> bool {
    table.len() == 1 && table.keys().all(|name| name.starts_with('$'))
}

fn read_headers(table: Map<String, Value>) -> Result<Headers> {
    let read = |(name, value): (String, Value)| match read_value(value) {
        Some(value) => Ok((name, value)),
        None => Err(invalid(format!(
            "the header {name:?} has an unknown type or an out-of-range value; see `windlass publish --help` or `windlass::json_lines` for the format"
        ))),
    };
    table.into_iter().map(read).collect()
}

fn read_value(value: Value) -> Option<HeaderValue> {
    Some(match value {
        Value::Null => HeaderValue::Null,
        Value::Bool(value) => value.into(),
        Value::Number(number) if number.is_f64() => number.as_f64()?.into(),
        Value::Number(number) => number.as_i64()?.into(),
        Value::String(text) => text.into(),
        Value::Array(values) => HeaderValue::List(values.into_iter().map(read_value).collect::<Option<_>>()?),
        Value::Object(table) if is_tagged(&table) => {
            table.into_iter().find_map(|(tag, value)| read_tagged(&tag, value))?
        }
        Value::Object(table) => read_headers(table).ok()?.into(),
    })
}

fn read_tagged(tag: &str, value: Value) -> Option<HeaderValue> {
    match tag {
        "$i8" => from_value(value).ok().map(HeaderValue::I8),
        "$u8" => from_value(value).ok().map(HeaderValue::U8),
        "$i16" => from_value(value).ok().map(HeaderValue::I16),
        "$u16" => from_value(value).ok().map(HeaderValue::U16),
        "$i32" => from_value(value).ok().map(HeaderValue::I32),
        "$u32" => from_value(value).ok().map(HeaderValue::U32),
        "$f32" => value.as_str()?.parse().ok().map(HeaderValue::F32),
        "$f64" => value.as_str()?.parse().ok().map(HeaderValue::F64),
        "$decimal" => from_value(value).ok().map(|(scale, value)| HeaderValue::Decimal { scale, value }),
        "$timestamp" => value.as_u64().map(HeaderValue::Timestamp),
        "$raw_text" => Some(HeaderValue::RawText(STANDARD.decode(value.as_str()?).ok()?.into())),
        "$bytes" => Some(HeaderValue::Bytes(STANDARD.decode(value.as_str()?).ok()?.into())),
        "$table" => read_headers(from_value(value).ok()?).ok().map(HeaderValue::Table),
        _ => None,
    }
}
