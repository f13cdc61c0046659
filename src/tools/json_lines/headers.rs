//! Headers as JSON, with their exact types. The form in which drivers store them widens numbers.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Map, Value, from_value, json};

use super::invalid;
use crate::error::Result;
use crate::message::{HeaderValue, Headers};

pub(super) fn write(headers: &Headers) -> Map<String, Value> {
    headers.iter().map(|(name, value)| (name.to_owned(), write_value(value))).collect()
}

/// Returns the JSON of a header.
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
        HeaderValue::Table(table) => match write(table) {
            table if is_tagged(&table) => json!({ "$table": table }),
            table => table.into(),
        },
    }
}

fn is_tagged(table: &Map<String, Value>) -> bool {
    table.len() == 1 && table.keys().all(|name| name.starts_with('$'))
}

pub(super) fn read(table: Map<String, Value>) -> Result<Headers> {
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
        Value::Object(table) => read(table).ok()?.into(),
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
        "$table" => read(from_value(value).ok()?).ok().map(HeaderValue::Table),
        _ => None,
    }
}
