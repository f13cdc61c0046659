//! Writes a [`Value`] in the binary encoding of Avro. `serializer.rs` has built that tree from the payload.
//!
//! For a union, [`candidates`] ranks the branches, and the writer tries them in that order. If two of the same rank fit,
//! that is an error, unless both are plain numbers.

use std::borrow::Cow;
use std::collections::BTreeMap;

use uuid::Uuid;

use super::decimal::{Decimal, split_big_decimal};
use super::float;
use super::logical::Logical;
use super::mismatch::Mismatch;
use super::types::{Field, Kind, MAX_DEPTH, NameMatch, Type, Types};
use super::value::{Origin, Value};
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
        let inner = Self { depth: self.depth + 1, ..self };
        match (&of.kind, value.content()) {
            (Kind::Union(branches), _) => self.union(branches, value, out),
            (_, Value::Variant(name, content)) if of.name_match(name).is_some() => {
                self.value(of, content, out)
            }
            (Kind::Record(_) | Kind::Null, Value::UnitVariant { name, .. })
                if of.name_match(name).is_some() =>
            {
                self.value(of, &Value::Empty, out)
            }
            (Kind::Record(fields), Value::Empty) => {
                inner.record(fields, &BTreeMap::new(), Origin::Struct, out)
            }
            (Kind::Record(fields), Value::Map(entries, origin)) => {
                inner.record(fields, entries, *origin, out)
            }
            (Kind::Array(of), Value::Seq(items)) => {
                write_block(items.iter().collect(), out, |item, out| inner.value(&self.types[*of], item, out))
            }
            (Kind::Map(of), Value::Map(entries, _)) => {
                write_block(present(entries).collect(), out, |(key, value), out| {
                    write_sized(key.as_bytes(), out);
                    inner
                        .value(&self.types[*of], value, out)
                        .map_err(|mismatch| mismatch.in_entry(key, Origin::Map))
                })
            }
            (_, value) => self.scalar(of, value, out).ok_or_else(|| {
                Mismatch::new(format_args!("{} does not fit the type {}", value.describe(), of.describe()))
            }),
        }
    }

    /// Returns `None` if the value does not fit.
    fn scalar(self, of: &Type, value: &Value, out: &mut Vec<u8>) -> Option<()> {
        match (&of.kind, value) {
            (Kind::Null, Value::Null | Value::Empty) => {}
            (Kind::Boolean, Value::Bool(value)) => out.push(u8::from(*value)),
            (Kind::Int | Kind::Long, _) => {
                let number = match value {
                    Value::Text(text) => of.logical?.parse_time(text)?,
                    _ => value.integer()?.try_into().ok()?,
                };
                if matches!(of.kind, Kind::Int) {
                    i32::try_from(number).ok()?;
                }
                varint::write(number, out);
            }
            (Kind::Float, _) => {
                out.extend(float::narrow(self.float(value, f32::MANTISSA_DIGITS)?)?.to_le_bytes())
            }
            (Kind::Double, _) => out.extend(self.float(value, f64::MANTISSA_DIGITS)?.to_le_bytes()),
            (Kind::String, _) => {
                let text =
                    text(value).filter(|text| of.logical.is_none() || Uuid::try_parse(text).is_ok())?;
                write_sized(text.as_bytes(), out);
            }
            (Kind::Enum(symbols), Value::Text(_) | Value::UnitVariant { .. }) => {
                let text = text(value)?;
                varint::write_size(symbols.iter().position(|symbol| *symbol == text)?, out);
            }
            (Kind::Bytes, _) if self.depth == 0 && self.types.is_raw() => {
                out.extend(self.bytes(of, None, value)?)
            }
            (Kind::Bytes, _) => write_sized(&self.bytes(of, None, value)?, out),
            (Kind::Fixed(size), _) => {
                out.extend(self.bytes(of, Some(*size), value).filter(|bytes| bytes.len() == *size)?)
            }
            (Kind::Record(_), _) if matches!(of.logical, Some(Logical::VariableScaleDecimal)) => {
                let decimal = decimal(value, None)?;
                varint::write(decimal.scale, out);
                write_sized(&decimal.to_bytes(), out);
            }
            _ => return None,
        }
        Some(())
    }

    /// Returns the number for a float with this many binary digits.
    fn float(self, value: &Value, digits: u32) -> Option<f64> {
        match value {
            Value::F32(number) => Some((*number).into()),
            Value::F64(number) => Some(*number),
            // JSON has no numbers for NaN and infinity.
            Value::Text(text) if self.is_default => text.parse().ok(),
            _ => value
                .integer()
                .filter(|number| self.is_default || float::holds(digits, *number))
                .map(|number| number as f64),
        }
    }

    fn bytes(self, of: &Type, size: Option<usize>, value: &Value) -> Option<Vec<u8>> {
        let bytes = match (value, of.logical) {
            (Value::Bytes(bytes), _) => Some(bytes.clone()),
            (Value::Seq(items), _) => items.iter().map(|item| item.integer()?.try_into().ok()).collect(),
            (Value::Text(text), _) if self.is_default => {
                text.chars().map(|letter| letter.try_into().ok()).collect()
            }
            (_, Some(Logical::Decimal { precision, scale })) => {
                let decimal = decimal(value, scale.try_into().ok())?.rescale(precision, scale)?;
                size.map_or_else(|| Some(decimal.to_bytes()), |size| decimal.to_fixed(size))
            }
            (_, Some(Logical::BigDecimal)) => Some(decimal(value, None)?.to_big_decimal()),
            (_, Some(Logical::Opaque(_))) => None,
            (Value::Uuid(uuid), _) => Some(uuid.into_bytes().into()),
            (Value::Text(text), Some(Logical::Uuid)) => Some(Uuid::try_parse(text).ok()?.into_bytes().into()),
            (Value::Text(text), _) => Some(text.clone().into_bytes()),
            _ => None,
        };
        bytes.filter(|bytes| {
            !matches!(of.logical, Some(Logical::BigDecimal)) || split_big_decimal(bytes).is_some()
        })
    }

    fn record(
        self,
        fields: &[Field],
        entries: &BTreeMap<String, Value>,
        origin: Origin,
        out: &mut Vec<u8>,
    ) -> Result {
        // This check comes first, so that a union passes over a wrong record without writing its fields.
        let is_known = |key: &String| fields.iter().any(|field| field.name == *key);
        let known = fields.iter().filter(|field| entries.contains_key(&field.name)).count();
        if known < entries.len()
            && let Some((extra, _)) = present(entries).find(|(key, _)| !is_known(key))
        {
            let text =
                "this field is not in the schema; add it to the schema, or use `#[serde(skip_serializing)]`";
            return Err(Mismatch::new(text).in_entry(extra, origin));
        }
        fields.iter().try_for_each(|field| {
            self.field(field, entries.get(&field.name), origin, out)
                .map_err(|mismatch| mismatch.in_field(&field.name))
        })
    }

    /// Writes a field. The default is only for a field that the Rust type lacks, because a skipped field has a value.
    fn field(self, field: &Field, value: Option<&Value>, origin: Origin, out: &mut Vec<u8>) -> Result {
        let of = &self.types[field.of];
        let is_null = |of: &Type| matches!(of.kind, Kind::Null);
        let is_nullable = || match &of.kind {
            Kind::Union(branches) => branches.iter().any(|branch| is_null(&self.types[*branch])),
            _ => is_null(of),
        };
        let is_empty = |default: &Value| match (&of.kind, default) {
            (Kind::Array(_), Value::Seq(items)) => items.is_empty(),
            (Kind::Map(_), Value::Map(entries, _)) => entries.is_empty(),
            _ => false,
        };
        let text = match (value, &field.default) {
            (Some(Value::Skipped), _) | (None, None | Some(Value::Null)) if is_nullable() => {
                return self.value(of, &Value::Null, out);
            }
            (Some(Value::Skipped), Some(default)) if is_empty(default) => {
                return self.value(of, default, out);
            }
            (Some(Value::Skipped), _) => {
                "the field is skipped, but the schema does not allow `null`; remove `skip_serializing_if` \
                 from the field"
            }
            (Some(value), _) => return self.value(of, value, out),
            (None, Some(_)) if origin == Origin::Flattened && is_nullable() => {
                "this field is missing, and with `#[serde(flatten)]`, windlass cannot tell whether to write \
                 `null` or the default; remove `skip_serializing_if` from the field"
            }
            (None, Some(default)) => return Self { is_default: true, ..self }.value(of, default, out),
            (None, None) => {
                "this field is missing from the payload; add it, or give it a default in the schema"
            }
        };
        Err(Mismatch::new(text))
    }

    /// Writes the branch of the best rank that fits. For a default, that is the first branch that fits.
    fn union(self, branches: &[usize], value: &Value, out: &mut Vec<u8>) -> Result {
        let branches: Vec<_> = branches.iter().map(|branch| &self.types[*branch]).collect();
        let mut candidates = candidates(&branches, value);
        if self.is_default {
            // Leaves out the `KeyName` candidates, which write an entry of the value and not the value itself.
            candidates.retain(|candidate| std::ptr::eq(candidate.value, value));
            candidates.sort_by_key(|candidate| candidate.index);
        }
        // `chosen` is the first branch that fits, and its bytes stay in `out`. The others of its rank are written only to
        // find an ambiguity, and are cut off again. `closest` is the error that lies deepest in the value.
        let (mut chosen, mut closest) = (None::<&Candidate<'_>>, None::<Mismatch>);
        for candidate in &candidates {
            if chosen.is_some_and(|chosen| self.is_default || chosen.rank != candidate.rank) {
                break;
            }
            let start = out.len();
            varint::write_size(candidate.index, out);
            match (self.value(candidate.of, candidate.value, out), chosen) {
                (Ok(()), None) => {
                    chosen = Some(candidate);
                    continue;
                }
                // A number means the same as an `int` and as a `long`.
                (Ok(()), Some(chosen)) if is_plain_number(chosen.of) && is_plain_number(candidate.of) => {}
                (Ok(()), Some(chosen)) => return Err(ambiguity(value, chosen.of, candidate.of)),
                (Err(mismatch), _) if mismatch.is_ambiguous => return Err(mismatch),
                (Err(mismatch), _) if mismatch.depth() > closest.as_ref().map_or(0, Mismatch::depth) => {
                    closest = Some(mismatch);
                }
                (Err(_), _) => {}
            }
            out.truncate(start);
        }
        chosen.map(drop).ok_or_else(|| {
            closest.unwrap_or_else(|| {
                let types: Vec<_> = branches.iter().map(|of| of.describe()).collect();
                Mismatch::new(format_args!(
                    "{} fits none of the types {}",
                    value.describe(),
                    types.join(", ")
                ))
            })
        })
    }
}

/// Rounds a float to `places`, if there are any.
fn decimal(value: &Value, places: Option<usize>) -> Option<Decimal> {
    Decimal::parse(&match (value, places) {
        (Value::Text(text), _) => text.clone(),
        (Value::F32(number), Some(places)) => format!("{number:.places$}"),
        (Value::F64(number), Some(places)) => format!("{number:.places$}"),
        (Value::F32(number), None) => number.to_string(),
        (Value::F64(number), None) => number.to_string(),
        _ => value.integer()?.to_string(),
    })
}

fn is_plain_number(of: &Type) -> bool {
    matches!(of.kind, Kind::Int | Kind::Long | Kind::Float | Kind::Double) && of.logical.is_none()
}

fn ambiguity(value: &Value, first: &Type, second: &Type) -> Mismatch {
    Mismatch::ambiguous(format_args!(
        "{} fits both {} and {}; to choose one, wrap the value in an enum variant named after that type, such as \
         `#[serde(rename = \"{}\")]`",
        value.describe(),
        first.describe(),
        second.describe(),
        second.name
    ))
}

fn present(entries: &BTreeMap<String, Value>) -> impl Iterator<Item = (&String, &Value)> {
    entries.iter().filter(|(_, value)| !matches!(value, Value::Skipped))
}

fn write_sized(bytes: &[u8], out: &mut Vec<u8>) {
    varint::write_size(bytes.len(), out);
    out.extend(bytes);
}

/// Writes an array or a map as one block: the count, the items, and the count 0 that ends all blocks.
fn write_block<T>(items: Vec<T>, out: &mut Vec<u8>, write: impl Fn(T, &mut Vec<u8>) -> Result) -> Result {
    if !items.is_empty() {
        varint::write_size(items.len(), out);
    }
    for item in items {
        write(item, out)?;
    }
    out.push(0);
    Ok(())
}

fn text(value: &Value) -> Option<Cow<'_, str>> {
    match value {
        Value::Text(text) => Some(text.into()),
        Value::UnitVariant { name, .. } => Some((*name).into()),
        Value::Uuid(uuid) => Some(uuid.to_string().into()),
        Value::Bytes(bytes) => str::from_utf8(bytes).ok().map(Cow::from),
        Value::Seq(items) => {
            let bytes =
                items.iter().map(|item| if let Value::Byte(byte) = item { Some(*byte) } else { None });
            String::from_utf8(bytes.collect::<Option<_>>()?).ok().map(Cow::from)
        }
        _ => None,
    }
}

/// The reasons to choose a branch, best first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    /// A struct or an enum has the name of the branch.
    TypeName(NameMatch),
    /// The branch is an enum with a symbol for the variant.
    Symbol,
    VariantName(NameMatch),
    SameKind,
    SimilarKind,
    Converted,
    /// A map has one key, which is the name of the branch. JSON stores a variant in this way.
    KeyName(NameMatch),
}

/// A branch of a union, with its index and its type, and the value to write into it.
struct Candidate<'a> {
    rank: Rank,
    index: usize,
    of: &'a Type,
    pub(super) value: &'a Value,
}

/// Returns the branches to try, best first.
///
/// If a name chooses a branch, no others follow. A `Deleted` with a wrong field would otherwise become a `Created`.
fn candidates<'a>(branches: &[&'a Type], value: &'a Value) -> Vec<Candidate<'a>> {
    // In `Option<Keyword>` for `["null", "string"]`, `null` is taken by `None`, so `Keyword::Null` is a string.
    let is_null_taken = branches.len() <= 2 && value.layers().any(|layer| matches!(layer, Value::Some(_)));
    let mut found = Vec::new();
    for (index, &of) in branches.iter().enumerate() {
        if is_null_taken && matches!((&of.kind, value.content()), (Kind::Null, Value::UnitVariant { .. })) {
            continue;
        }
        let rank = by_name(of, value).unwrap_or_else(|| by_kind(of, value.content()));
        found.push(Candidate { rank, index, of, value });
        if let Value::Map(entries, Origin::Map) = value.content()
            && let Some((key, value)) = entries.first_key_value().filter(|_| entries.len() == 1)
            && let Some(name_match) = of.name_match(key)
        {
            found.push(Candidate { rank: Rank::KeyName(name_match), index, of, value });
        }
    }
    found.sort_by_key(|candidate| candidate.rank);
    if let Some(best) = found.first().map(|best| best.rank).filter(|best| *best < Rank::SameKind) {
        found.retain(|candidate| candidate.rank == best);
    }
    found
}

/// Returns the rank if a name in Rust chooses this branch.
fn by_name(of: &Type, value: &Value) -> Option<Rank> {
    let struct_name = || {
        value.layers().find_map(|layer| match layer {
            Value::Named(name, _) => of.name_match(name).map(Rank::TypeName),
            _ => None,
        })
    };
    match (&of.kind, value.content()) {
        (Kind::Enum(symbols), Value::UnitVariant { of: enum_name, name })
            if symbols.iter().any(|symbol| symbol == name) =>
        {
            Some(of.name_match(enum_name).map_or(Rank::Symbol, Rank::TypeName))
        }
        (_, Value::UnitVariant { name, .. } | Value::Variant(name, _)) => {
            of.name_match(name).map(Rank::VariantName)
        }
        (Kind::Record(_), Value::Map(..) | Value::Empty)
        | (Kind::Enum(_), Value::Text(_))
        | (Kind::Fixed(_), Value::Seq(_) | Value::Bytes(_) | Value::Uuid(_)) => struct_name(),
        _ => None,
    }
}

/// Prefers a branch that needs no conversion. So an `i64` is a `long` in `["double", "long"]`.
fn by_kind(of: &Type, value: &Value) -> Rank {
    match (&of.kind, of.logical, value) {
        (Kind::Int | Kind::Long, None, Value::Byte(_) | Value::Integer(_))
        | (Kind::Float, _, Value::F32(_))
        | (Kind::Double, _, Value::F64(_))
        | (Kind::String, _, Value::Text(_))
        | (_, Some(Logical::Uuid), Value::Uuid(_))
        | (Kind::Bytes, None, Value::Bytes(_))
        | (Kind::Array(_), _, Value::Seq(_))
        | (Kind::Map(_), _, Value::Map(_, Origin::Map))
        | (Kind::Record(_), _, Value::Empty | Value::Map(_, Origin::Struct | Origin::Flattened)) => {
            Rank::SameKind
        }
        (Kind::Int | Kind::Long, _, Value::Byte(_) | Value::Integer(_))
        | (Kind::Float | Kind::Double, _, Value::F32(_) | Value::F64(_))
        | (Kind::Enum(_), _, Value::Text(_))
        | (_, Some(_), Value::Text(_))
        | (Kind::String, _, Value::Uuid(_))
        | (Kind::Bytes, None, Value::Seq(_)) => Rank::SimilarKind,
        _ => Rank::Converted,
    }
}
