//! Writes a serde value in the binary encoding of Avro.

use std::borrow::Cow;
use std::collections::BTreeMap;

use serde_value::Value;
use uuid::Uuid;

use super::logical::{Logical, parse_decimal};
use super::mismatch::Mismatch;
use super::types::{Field, Kind, MAX_DEPTH, Type, Types};
use crate::codec::confluent::varint;

type Result<T = ()> = std::result::Result<T, Mismatch>;

pub(super) fn write(types: &Types, value: &Value, out: &mut Vec<u8>) -> Result {
    Writer { types, depth: 0, is_default: false }.value(types.root(), value, out)
}

#[derive(Clone, Copy)]
struct Writer<'a> {
    types: &'a Types,
    depth: usize,
    /// True inside a default from the schema, which has bytes as a string with one character for each.
    is_default: bool,
}

impl Writer<'_> {
    fn value(self, of: &Type, value: &Value, out: &mut Vec<u8>) -> Result {
        if self.depth > MAX_DEPTH {
            return Err(Mismatch::new(format_args!("the value is nested more than {MAX_DEPTH} levels deep")));
        }
        let (value, inner) = (unwrapped(value), Self { depth: self.depth + 1, ..self });
        match (&of.kind, value) {
            (Kind::Union(branches), _) => self.union(branches, value, out),
            (Kind::Record(fields), Value::Map(entries)) => inner.record(fields, entries, out),
            (Kind::Array(of), Value::Seq(items)) => {
                write_block(items.iter(), out, |item, out| inner.value(&self.types[*of], item, out))
            }
            (Kind::Map(of), Value::Map(entries)) => write_block(entries.iter(), out, |(key, value), out| {
                let key = text(key).ok_or_else(|| Mismatch::new("the key of a map is no string"))?;
                write_sized(key.as_bytes(), out);
                inner.value(&self.types[*of], value, out).map_err(|mismatch| mismatch.in_field(&key))
            }),
            _ => self.scalar(of, value, out).ok_or_else(|| {
                Mismatch::new(format_args!("{} does not fit the type {}", describe(value), expectation(of)))
            }),
        }
    }

    /// Returns `None` if the value does not fit.
    fn scalar(self, of: &Type, value: &Value, out: &mut Vec<u8>) -> Option<()> {
        match (&of.kind, value) {
            (Kind::Null, Value::Unit | Value::Option(None)) => {}
            (Kind::Boolean, Value::Bool(value)) => out.push(u8::from(*value)),
            (Kind::Int | Kind::Long, _) => {
                let number = integer(value).or_else(|| of.logical?.parse_time(&text(value)?))?;
                if matches!(of.kind, Kind::Int) {
                    i32::try_from(number).ok()?;
                }
                varint::write(number, out);
            }
            (Kind::Float, _) => out.extend((float(value)? as f32).to_le_bytes()),
            (Kind::Double, _) => out.extend(float(value)?.to_le_bytes()),
            (Kind::String, _) => {
                let text =
                    text(value).filter(|text| of.logical.is_none() || Uuid::try_parse(text).is_ok())?;
                write_sized(text.as_bytes(), out);
            }
            (Kind::Enum(symbols), Value::String(text)) => {
                varint::write_size(symbols.iter().position(|symbol| symbol == text)?, out);
            }
            (Kind::Bytes, _) if self.depth == 0 && self.types.is_raw() => {
                out.extend(self.bytes(of, None, value)?)
            }
            (Kind::Bytes, _) => write_sized(&self.bytes(of, None, value)?, out),
            (Kind::Fixed(size), _) => {
                out.extend(self.bytes(of, Some(*size), value).filter(|bytes| bytes.len() == *size)?)
            }
            _ => return None,
        }
        Some(())
    }

    fn bytes(self, of: &Type, size: Option<usize>, value: &Value) -> Option<Vec<u8>> {
        match (value, of.logical) {
            (Value::Bytes(bytes), _) => Some(bytes.clone()),
            (Value::Seq(items), _) => items.iter().map(|item| integer(item)?.try_into().ok()).collect(),
            (Value::String(text), _) if self.is_default => {
                text.chars().map(|letter| letter.try_into().ok()).collect()
            }
            (_, Some(Logical::Decimal { precision, scale })) => {
                let digits = match value {
                    Value::String(text) => text.clone(),
                    Value::F32(_) | Value::F64(_) => format!("{:.scale$}", float(value)?),
                    _ => integer(value)?.to_string(),
                };
                parse_decimal(&digits, precision, scale, size)
            }
            (Value::String(text), Some(Logical::Uuid)) => {
                Some(Uuid::try_parse(text).ok()?.into_bytes().into())
            }
            (Value::String(text), _) => Some(text.clone().into_bytes()),
            _ => None,
        }
    }

    fn record(self, fields: &[Field], entries: &BTreeMap<Value, Value>, out: &mut Vec<u8>) -> Result {
        let mut left: BTreeMap<_, _> = entries.iter().map(|(key, value)| (text(key), value)).collect();
        for field in fields {
            let of = &self.types[field.of];
            let written = match (left.remove(&Some(Cow::Borrowed(&*field.name))), &field.default) {
                (Some(value), _) => self.value(of, value, out),
                (None, Some(default)) => Self { is_default: true, ..self }.value(of, default, out),
                // serde can leave out a `None`.
                (None, None) => self.value(of, &Value::Unit, out).map_err(|_| {
                    Mismatch::new("the payload lacks this field; add it, or give it a default in the schema")
                }),
            };
            written.map_err(|mismatch| mismatch.in_field(&field.name))?;
        }
        let Some((extra, _)) = left.pop_first() else { return Ok(()) };
        let mismatch =
            Mismatch::new("the schema lacks this field; add it there, or use `#[serde(skip_serializing)]`");
        Err(mismatch.in_field(&extra.unwrap_or_default()))
    }

    /// Writes the first branch that fits. Tries the one that a variant names, then those of the value's own kind, and
    /// then those that need a conversion. So an `i64` is a `long` in `["double", "long"]`.
    fn union(self, branches: &[usize], value: &Value, out: &mut Vec<u8>) -> Result {
        let types = branches.iter().map(|branch| &self.types[*branch]);
        let branches = types.clone().enumerate();
        let variant = match value {
            Value::Map(entries) if entries.len() == 1 && !self.is_default => entries.first_key_value(),
            _ => None,
        };
        let named = branches.clone().filter_map(|branch| {
            let (name, content) = variant?;
            branch.1.is_called(&text(name)?).then_some((branch, content))
        });
        let is_preferred = |of: &Type| self.is_default || is_same_kind(of, value);
        let preferred = branches.clone().filter(|(_, of)| is_preferred(of));
        let converted = branches.clone().filter(|(_, of)| !is_preferred(of));

        let (start, mut closest) = (out.len(), None::<Mismatch>);
        for ((index, of), value) in named.chain(preferred.chain(converted).map(|branch| (branch, value))) {
            varint::write_size(index, out);
            let Err(mismatch) = self.value(of, value, out) else { return Ok(()) };
            out.truncate(start);
            if mismatch.depth() > closest.as_ref().map_or(0, Mismatch::depth) {
                closest = Some(mismatch);
            }
        }
        Err(closest.unwrap_or_else(|| {
            let types: Vec<_> = types.map(expectation).collect();
            Mismatch::new(format_args!("{} fits none of the types {}", describe(value), types.join(", ")))
        }))
    }
}

fn write_sized(bytes: &[u8], out: &mut Vec<u8>) {
    varint::write_size(bytes.len(), out);
    out.extend(bytes);
}

fn write_block<T>(
    items: impl ExactSizeIterator<Item = T>,
    out: &mut Vec<u8>,
    write: impl Fn(T, &mut Vec<u8>) -> Result,
) -> Result {
    if items.len() > 0 {
        varint::write_size(items.len(), out);
    }
    for item in items {
        write(item, out)?;
    }
    out.push(0);
    Ok(())
}

fn unwrapped(mut value: &Value) -> &Value {
    while let Value::Option(Some(inner)) | Value::Newtype(inner) = value {
        value = inner;
    }
    value
}

fn is_same_kind(of: &Type, value: &Value) -> bool {
    match (&of.kind, value) {
        (Kind::Int | Kind::Long, _) => integer(value).is_some(),
        (Kind::Float, Value::F32(_))
        | (Kind::Double, Value::F64(_))
        | (Kind::String | Kind::Enum(_), Value::String(_))
        | (Kind::Array(_), Value::Seq(_)) => true,
        _ => false,
    }
}

fn integer(value: &Value) -> Option<i64> {
    match *value {
        Value::I8(number) => Some(number.into()),
        Value::I16(number) => Some(number.into()),
        Value::I32(number) => Some(number.into()),
        Value::I64(number) => Some(number),
        Value::U8(number) => Some(number.into()),
        Value::U16(number) => Some(number.into()),
        Value::U32(number) => Some(number.into()),
        Value::U64(number) => number.try_into().ok(),
        _ => None,
    }
}

fn float(value: &Value) -> Option<f64> {
    match *value {
        Value::F32(number) => Some(number.into()),
        Value::F64(number) => Some(number),
        _ => integer(value).map(|number| number as f64),
    }
}

fn text(value: &Value) -> Option<Cow<'_, str>> {
    match unwrapped(value) {
        Value::String(text) => Some(text.into()),
        Value::Char(letter) => Some(letter.to_string().into()),
        _ => None,
    }
}

/// Names the kind of a value. Its content stays out of errors, because it may be private.
fn describe(value: &Value) -> &'static str {
    match value {
        Value::Unit | Value::Option(None) => "`None`",
        Value::Bool(_) => "the boolean",
        Value::String(_) | Value::Char(_) => "the text",
        Value::Bytes(_) | Value::Seq(_) => "the sequence",
        Value::Map(_) => "the struct or map",
        _ => "the number",
    }
}

fn expectation(of: &Type) -> String {
    match (&of.kind, of.logical) {
        (_, Some(Logical::Decimal { precision, scale })) => format!("`decimal({precision}, {scale})`"),
        (_, Some(Logical::Uuid)) => "`uuid`".into(),
        (_, Some(_)) => format!("`{}` (a date or a time)", of.name),
        (Kind::Enum(symbols), _) => format!("`{}` ({})", of.name, symbols.join(", ")),
        (Kind::Fixed(size), _) => format!("`{}` ({size} bytes)", of.name),
        _ => format!("`{}`", of.name),
    }
}
