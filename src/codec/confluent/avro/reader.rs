//! Reads the binary encoding of Avro into a serde type. It allocates nothing for a length that the body only claims.
//!
//! A body is read once. The method that a type calls, such as `deserialize_str` or `deserialize_i64`, chooses the form of a
//! logical value. For `deserialize_any`, each logical type has one default form.
//!
//! A *logical* value is a date, a time, a decimal or a UUID that Avro stores as a plain type (`logical.rs`). A *branch* is
//! one type of a union, a *symbol* one value of an Avro enum, and a *variant* one case of a Rust enum.

use std::marker::PhantomData;
use std::slice;

use serde::de::value::{SeqDeserializer, StrDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, IgnoredAny, IntoDeserializer,
    MapAccess, SeqAccess, Unexpected, VariantAccess, Visitor,
};
use uuid::Uuid;

use super::decimal::Decimal;
use super::float;
use super::logical::Logical;
use super::mismatch::Mismatch;
use super::types::{Field, Kind, MAX_DEPTH, Type, Types};
use crate::codec::confluent::varint;

/// serde reports an error in its buffer without the field, so this advice cannot be sure of the cause.
const DEFAULT_FORMS: &str = "if this concerns a date, a time, a decimal or a UUID inside `flatten`, `tag` or \
                             `untagged`, use an integer for a date or a time and text for the others, or \
                             read the field in a plain struct";

/// The limit for items without bytes, such as `null`, in the arrays of one body. Its size limits all other items.
const MAX_EMPTY_ITEMS: usize = 65_536;

/// The further fields without bytes that a body may have for each of its bytes.
const EMPTY_FIELDS_PER_BYTE: usize = 8;

/// The limit for the texts of the decimals in one body. A decimal of 2 bytes can have 257 as text.
const MAX_DECIMAL_MIB: usize = 128;

type Result<T> = std::result::Result<T, Mismatch>;

type Variants = &'static [&'static str];

pub(super) fn read<T: DeserializeOwned>(types: &Types, bytes: &[u8]) -> Result<T> {
    let mut input = Input::new(types, bytes, Times::Numbers);
    input.read(PhantomData).map_err(|mismatch| {
        if mismatch.is_refusal && input.has_used_default_form {
            mismatch.with_advice(DEFAULT_FORMS)
        } else {
            mismatch
        }
    })
}

/// The form of dates and times for a type that does not ask for one.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Times {
    Numbers,
    /// ISO 8601, or the number if it is out of range.
    Text,
}

/// The rest of a body that is being read, with the limits that keep a small body from taking much time or memory.
pub(super) struct Input<'a> {
    types: &'a Types,
    bytes: &'a [u8],
    /// The numbers of items and of fields without bytes that may still follow.
    empty_items: usize,
    empty_fields: usize,
    /// The bytes that the decimals so far have as text.
    decimal_bytes: usize,
    times: Times,
    /// True once a type has got a date, a time, a decimal or a UUID without asking for a form.
    has_used_default_form: bool,
}

impl<'a> Input<'a> {
    pub(super) fn new(types: &'a Types, bytes: &'a [u8], times: Times) -> Self {
        let empty_fields = bytes.len().saturating_mul(EMPTY_FIELDS_PER_BYTE).saturating_add(MAX_EMPTY_ITEMS);
        Self {
            types,
            bytes,
            empty_items: MAX_EMPTY_ITEMS,
            empty_fields,
            decimal_bytes: 0,
            times,
            has_used_default_form: false,
        }
    }

    fn count_decimal(&mut self, text: &str) -> Result<()> {
        self.decimal_bytes += text.len();
        if self.decimal_bytes <= MAX_DECIMAL_MIB << 20 {
            return Ok(());
        }
        Err(Mismatch::new(format_args!(
            "the record's decimals need more than {MAX_DECIMAL_MIB} MiB as text; read them unconverted, as \
             `Vec<u8>` in a plain struct"
        )))
    }

    fn long(&mut self) -> Result<i64> {
        varint::read(&mut self.bytes).ok_or_else(|| {
            Mismatch::new("the body is corrupt: a number is incomplete or too long; check the producer")
        })
    }

    /// Reads the index of a union branch or an enum symbol, and returns that one of `choices`.
    fn choice<T>(&mut self, choices: &'a [T], what: &str) -> Result<&'a T> {
        let index = self.long()?;
        let choice = usize::try_from(index).ok().and_then(|index| choices.get(index));
        choice.ok_or_else(|| {
            Mismatch::new(format_args!(
                "the {what} index {index} is out of range for this schema; check the producer"
            ))
        })
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        let left = self.bytes.len();
        let taken = self.bytes.split_off(..length);
        taken.ok_or_else(|| {
            Mismatch::new(format_args!(
                "the body is truncated or corrupt: a value needs {length} bytes, but only {left} are left; \
                 check the producer"
            ))
        })
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.take(N)?.try_into().map_err(Mismatch::new)
    }

    /// Reads a length, and then that many bytes.
    fn sized(&mut self) -> Result<&'a [u8]> {
        let length = self.long()?.try_into().map_err(|_| {
            Mismatch::new("the body is corrupt: a length is out of range; check the producer")
        })?;
        self.take(length)
    }

    fn text(&mut self) -> Result<&'a str> {
        str::from_utf8(self.sized()?).map_err(|_| Mismatch::new("a string is not UTF-8; check the producer"))
    }

    /// Reads the whole body.
    pub(super) fn read<'de, S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value> {
        let value = seed.deserialize(self.value(self.types.root(), 0)?)?;
        match self.bytes.len() {
            0 => Ok(value),
            extra => Err(Mismatch::new(format_args!(
                "the body has {extra} extra bytes after the value; check that the producer writes with this \
                 schema"
            ))),
        }
    }

    /// Starts to read a value. For a union, reads the index of the branch.
    fn value(&mut self, of: &'a Type, depth: usize) -> Result<Reader<'_, 'a>> {
        if depth > MAX_DEPTH {
            return Err(Mismatch::new(format_args!("the value is nested more than {MAX_DEPTH} levels deep")));
        }
        let types = self.types;
        let (of, branches) = match &of.kind {
            Kind::Union(branches) => (&types[*self.choice(branches, "union")?], &branches[..]),
            _ => (of, &[][..]),
        };
        Ok(Reader { input: self, of, depth, branches, is_optional: false })
    }
}

/// Takes one from the allowance for values without bytes. Fails if it is used up.
fn count_empty(left: &mut usize) -> Result<()> {
    let too_many = || {
        Mismatch::new(format_args!(
            "the record exceeds the limit of {MAX_EMPTY_ITEMS} empty items, such as `null` in an array; \
             check the producer"
        ))
    };
    *left = left.checked_sub(1).ok_or_else(too_many)?;
    Ok(())
}

/// The deserializer of one value, whose type is not a union.
struct Reader<'i, 'a> {
    input: &'i mut Input<'a>,
    /// The Avro type of the value.
    of: &'a Type,
    depth: usize,
    /// The branches of the union around the value, until a variant has been chosen for it.
    branches: &'a [usize],
    /// True inside an `Option`, which stands for the branch `null`.
    is_optional: bool,
}

impl<'a> Reader<'_, 'a> {
    fn has_bytes(&self) -> bool {
        matches!(self.of.kind, Kind::Bytes | Kind::String | Kind::Fixed(_))
    }

    fn bytes(&mut self) -> Result<&'a [u8]> {
        match self.of.kind {
            Kind::Fixed(size) => self.input.take(size),
            Kind::Bytes if self.depth == 0 && self.input.types.is_raw() => {
                self.input.take(self.input.bytes.len())
            }
            _ => self.input.sized(),
        }
    }

    fn decimal(&mut self) -> Result<String> {
        let decimal = match self.of.logical {
            Some(Logical::Decimal { scale, .. }) => Decimal::from_bytes(self.bytes()?, scale),
            Some(Logical::VariableScaleDecimal) => {
                let scale = self.input.long()?;
                Decimal::from_bytes(self.input.sized()?, scale)
            }
            _ => Decimal::from_big_decimal(self.bytes()?),
        };
        let text = decimal?.to_string();
        self.input.count_decimal(&text)?;
        Ok(text)
    }

    /// Passes a value on as its Avro type suggests.
    fn plain<'de, V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        let (types, depth) = (self.input.types, self.depth + 1);
        match (&self.of.kind, self.of.logical) {
            (_, Some(Logical::Decimal { .. } | Logical::BigDecimal)) => visitor.visit_string(self.decimal()?),
            (Kind::Fixed(_), Some(Logical::Uuid)) => {
                visitor.visit_string(Uuid::from_bytes(self.input.array()?).to_string())
            }
            (Kind::Null, _) => visitor.visit_unit(),
            (Kind::Boolean, _) => visitor.visit_bool(match self.input.array()? {
                [byte @ (0 | 1)] => byte == 1,
                _ => {
                    return Err(Mismatch::new(
                        "the body is corrupt: a boolean is neither 0 nor 1; check the producer",
                    ));
                }
            }),
            (Kind::Int | Kind::Long, _) => visitor.visit_i64(self.input.long()?),
            (Kind::Float, _) => visitor.visit_f32(f32::from_le_bytes(self.input.array()?)),
            (Kind::Double, _) => visitor.visit_f64(f64::from_le_bytes(self.input.array()?)),
            // Every type for bytes takes a sequence, and `serde_json::Value` takes nothing else.
            (Kind::Bytes | Kind::Fixed(_), _) => visit_byte_sequence(self.bytes()?, visitor),
            (Kind::String, _) => visitor.visit_str(self.input.text()?),
            (Kind::Enum(symbols), _) => visitor.visit_str(self.input.choice(symbols, "enum")?),
            (Kind::Array(of) | Kind::Map(of), _) => {
                let mut items = Items { input: self.input, of: &types[*of], depth, left: Some(0) };
                let is_map = matches!(self.of.kind, Kind::Map(_));
                let value =
                    if is_map { visitor.visit_map(&mut items) } else { visitor.visit_seq(&mut items) }?;
                if items.advance()? {
                    Err(Mismatch::new(
                        "the value has more items than the Rust type can hold; use a `Vec` or a map",
                    ))
                } else {
                    Ok(value)
                }
            }
            (Kind::Record(fields), _) => {
                let mut fields = Fields { input: self.input, left: fields.iter(), depth };
                let value = visitor.visit_map(&mut fields)?;
                while fields.next_entry::<IgnoredAny, IgnoredAny>()?.is_some() {}
                Ok(value)
            }
            (Kind::Union(_), _) => Err(Mismatch::new("a union contains a union, which Avro does not allow")),
        }
    }

    /// Takes a number. Returns `None` if the value is something else.
    fn take_number(&mut self) -> Result<Option<Number>> {
        Ok(Some(match (&self.of.kind, self.of.logical) {
            (_, Some(logical)) if logical.is_decimal() => {
                let text = self.decimal()?;
                match (text.parse(), text.parse::<f64>()) {
                    (Ok(integer), _) => Number::Integer(integer),
                    // Only a fraction may be rounded.
                    (_, Ok(number)) if text.contains('.') && number.is_finite() => Number::Float(number),
                    _ => {
                        return Err(Mismatch::new(
                            "a decimal is too large for a Rust number; use a `String` for this field",
                        ));
                    }
                }
            }
            (Kind::Int | Kind::Long, _) => Number::Integer(self.input.long()?.into()),
            (Kind::Double, _) => Number::Float(f64::from_le_bytes(self.input.array()?)),
            _ => return Ok(None),
        }))
    }

    fn integer<'de, V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        match self.take_number()? {
            Some(Number::Integer(number)) => match (number.try_into(), number.try_into()) {
                (Ok(signed), _) => visitor.visit_i64(signed),
                (_, Ok(unsigned)) => visitor.visit_u64(unsigned),
                _ => visitor.visit_i128(number),
            },
            Some(Number::Float(number)) => visitor.visit_f64(number),
            None => self.plain(visitor),
        }
    }

    /// Returns true if an enum with these variants stands for the types of a union, and false if it lists symbols.
    fn is_branch(&self, variants: Variants) -> bool {
        let Some(variant) = self.of.variant(variants) else { return false };
        let branches = self.branches.iter().map(|branch| &self.input.types[*branch]);
        // The branch `null` is an alternative only if the Rust enum has a variant for it, and no `Option` takes it.
        let counts = |of: &&Type| {
            !matches!(of.kind, Kind::Null) || !self.is_optional && of.variant(variants).is_some()
        };
        let has_alternatives = branches.filter(counts).nth(1).is_some();
        let Kind::Enum(symbols) = &self.of.kind else { return has_alternatives };
        let is_symbol = |variant: &str| symbols.iter().any(|symbol| symbol == variant);
        // A variant with the name of this Avro enum stands for the branch, unless it is also one of the symbols. Without
        // alternatives, no other variant may be a symbol either.
        !is_symbol(variant) && (has_alternatives || !variants.iter().any(|variant| is_symbol(variant)))
    }

    fn symbol<'de, V: Visitor<'de>>(self, symbols: &'a [String], visitor: V) -> Result<V::Value> {
        // The schema's default is not used. serde does not show whether an enum has a variant for other symbols, which
        // the default would bypass.
        visitor.visit_enum(StrDeserializer::new(self.input.choice(symbols, "enum")?)).map_err(
            |cause: Mismatch| {
                cause.with_advice("add a unit variant for the symbol, or mark one with `#[serde(other)]`")
            },
        )
    }

    /// Refuses a struct that is named after another record of the union, because their fields can be the same.
    fn check_struct(&self, name: &str) -> Result<()> {
        let mut branches = self.branches.iter().map(|branch| &self.input.types[*branch]);
        let is_named = |of: &Type| matches!(of.kind, Kind::Record(_)) && of.name_match(name).is_some();
        if matches!(self.of.kind, Kind::Null) || is_named(self.of) || !branches.any(is_named) {
            return Ok(());
        }
        Err(Mismatch::new(format_args!(
            "the value is a `{}`, not a `{name}`; use a Rust enum with a variant for each branch of the \
             union",
            self.of.name
        )))
    }
}

enum Number {
    Integer(i128),
    Float(f64),
}

fn inexact(float: &str) -> Mismatch {
    Mismatch::new(format_args!(
        "the number does not fit an `{float}`; use an integer type or a more precise type for this field"
    ))
}

fn visit_byte_sequence<'de, V: Visitor<'de>>(bytes: &[u8], visitor: V) -> Result<V::Value> {
    SeqDeserializer::new(bytes.iter().copied()).deserialize_any(visitor)
}

macro_rules! forward {
    ($target:ident: $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            self.$target(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Reader<'_, '_> {
    type Error = Mismatch;

    /// Serves types such as `serde_json::Value` and `rust_decimal::Decimal`, and the buffer into which serde reads the
    /// content of `flatten`, `tag` and `untagged` before it knows the types. Nothing tells these apart.
    fn deserialize_any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        let Some(logical) = self.of.logical else { return self.plain(visitor) };
        self.input.has_used_default_form = true;
        match self.of.kind {
            Kind::Int | Kind::Long if self.input.times == Times::Text => {
                let number = self.input.long()?;
                match logical.format_time(number) {
                    Some(text) => visitor.visit_string(text),
                    None => visitor.visit_i64(number),
                }
            }
            _ if logical.is_decimal() => visitor.visit_string(self.decimal()?),
            _ => self.plain(visitor),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        match (&self.of.kind, self.of.logical) {
            (Kind::Int | Kind::Long, Some(logical)) => {
                let text = logical.format_time(self.input.long()?);
                let text = text.ok_or_else(|| {
                    Mismatch::new("a date or time is out of range; use an `i64` for this field")
                })?;
                visitor.visit_str(&text).map_err(|cause: Mismatch| {
                    Mismatch::new(format_args!(
                        "the `{logical}` does not fit the Rust type ({cause}); use a date or time \
                         type that parses this format, or an `i64`"
                    ))
                })
            }
            (_, Some(Logical::VariableScaleDecimal)) => visitor.visit_string(self.decimal()?),
            (_, Some(Logical::Opaque(name))) => Err(Mismatch::new(format_args!(
                "a `{name}` cannot be read as text; use a `Vec<u8>` for this field"
            ))),
            (Kind::Bytes | Kind::Fixed(_), None) => visitor.visit_bytes(self.bytes()?),
            _ => self.plain(visitor),
        }
    }

    fn deserialize_bytes<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        if self.has_bytes() { visitor.visit_bytes(self.bytes()?) } else { self.plain(visitor) }
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        match (&self.of.kind, self.of.logical) {
            (Kind::Bytes | Kind::Fixed(_), _) => visit_byte_sequence(self.bytes()?, visitor),
            (Kind::String, None) => {
                SeqDeserializer::new(self.bytes()?.iter().copied().map(Byte)).deserialize_any(visitor)
            }
            _ => self.plain(visitor),
        }
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if matches!(self.of.kind, Kind::Int | Kind::Long) {
            self.integer(visitor)
        } else {
            self.deserialize_bytes(visitor)
        }
    }

    fn deserialize_f32<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        let number = match self.take_number()? {
            Some(Number::Integer(number)) => {
                float::holds(f32::MANTISSA_DIGITS, number).then_some(number as f32)
            }
            Some(Number::Float(number)) => float::narrow(number),
            None => return self.plain(visitor),
        };
        visitor.visit_f32(number.ok_or_else(|| inexact("f32"))?)
    }

    fn deserialize_f64<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        let number = match self.take_number()? {
            Some(Number::Integer(number)) => {
                float::holds(f64::MANTISSA_DIGITS, number).then_some(number as f64)
            }
            Some(Number::Float(number)) => Some(number),
            None => return self.plain(visitor),
        };
        visitor.visit_f64(number.ok_or_else(|| inexact("f64"))?)
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        self.check_struct(name)?;
        self.plain(visitor)
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value> {
        self.check_struct(name)?;
        if !matches!(self.of.kind, Kind::Record(_)) {
            return self.plain(visitor);
        }
        self.plain(IgnoredAny)?;
        visitor.visit_unit()
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: usize,
        visitor: V,
    ) -> Result<V::Value> {
        self.plain(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if matches!(self.of.kind, Kind::Null) {
            visitor.visit_none()
        } else {
            visitor.visit_some(Self { is_optional: true, ..self })
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, name: &'static str, visitor: V) -> Result<V::Value> {
        // In `Deleted(Created)`, the outer name counts.
        let branches = if self.of.name_match(name).is_some() && matches!(self.of.kind, Kind::Record(_)) {
            &[]
        } else {
            self.branches
        };
        visitor.visit_newtype_struct(Self { branches, ..self })
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let (of, variant) = (self.of, self.of.variant(variants));
        match &of.kind {
            Kind::Enum(symbols) if !self.is_branch(variants) => self.symbol(symbols, visitor),
            Kind::String if !self.is_branch(variants) => {
                visitor.visit_enum(StrDeserializer::new(self.input.text()?))
            }
            Kind::Null if variant.is_none() => visitor.visit_unit(),
            _ => {
                let reader = Reader { branches: &[], ..self };
                visitor.visit_enum(Branch { variant: variant.unwrap_or(of.short_name()), reader })
            }
        }
    }

    forward!(deserialize_str: deserialize_string);
    forward!(deserialize_bytes: deserialize_byte_buf);
    forward!(integer: deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128);
    forward!(integer: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128);
    forward!(plain: deserialize_bool deserialize_char deserialize_unit deserialize_map deserialize_identifier);
}

/// The items of an array or a map. They come in blocks, each with its count. There is no size hint, as a count can lie.
struct Items<'i, 'a> {
    input: &'i mut Input<'a>,
    of: &'a Type,
    depth: usize,
    /// The items that the current block still has. `None` after the last block.
    left: Option<u64>,
}

impl Items<'_, '_> {
    /// Moves to the next item. Returns false if there is none.
    fn advance(&mut self) -> Result<bool> {
        if self.left == Some(0) {
            let count = self.input.long()?;
            if count < 0 {
                // The size of the block in bytes follows a negative count.
                self.input.long()?;
            }
            self.left = Some(count.unsigned_abs());
        }
        self.left = self.left.and_then(|left| left.checked_sub(1));
        Ok(self.left.is_some())
    }
}

impl<'de> SeqAccess<'de> for Items<'_, '_> {
    type Error = Mismatch;

    fn next_element_seed<T: DeserializeSeed<'de>>(&mut self, seed: T) -> Result<Option<T::Value>> {
        if !self.advance()? {
            return Ok(None);
        }
        let before = self.input.bytes.len();
        let item = seed.deserialize(self.input.value(self.of, self.depth)?)?;
        if self.input.bytes.len() == before {
            count_empty(&mut self.input.empty_items)?;
        }
        Ok(Some(item))
    }
}

impl<'de> MapAccess<'de> for Items<'_, '_> {
    type Error = Mismatch;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        if self.advance()? { seed.deserialize(Key(self.input.text()?)).map(Some) } else { Ok(None) }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        seed.deserialize(self.input.value(self.of, self.depth)?)
    }
}

/// The fields of a record, in the order of the schema.
struct Fields<'i, 'a> {
    input: &'i mut Input<'a>,
    left: slice::Iter<'a, Field>,
    depth: usize,
}

impl<'de> MapAccess<'de> for Fields<'_, '_> {
    type Error = Mismatch;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        self.left
            .as_slice()
            .first()
            .map(|field| seed.deserialize(StrDeserializer::new(&field.name)))
            .transpose()
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        let field = self.left.next().ok_or_else(|| {
            Mismatch::new(
                "the Rust type reads past the record's last field; check its `Deserialize` implementation",
            )
        })?;
        let (types, before) = (self.input.types, self.input.bytes.len());
        let value =
            self.input.value(&types[field.of], self.depth).and_then(|reader| seed.deserialize(reader));
        let value = value.map_err(|mismatch| mismatch.in_field(&field.name))?;
        if self.input.bytes.len() == before {
            count_empty(&mut self.input.empty_fields)?;
        }
        Ok(value)
    }
}

/// The branch of a union as the variant of an enum.
struct Branch<'i, 'a> {
    variant: &'a str,
    reader: Reader<'i, 'a>,
}

impl<'de> EnumAccess<'de> for Branch<'_, '_> {
    type Error = Mismatch;
    type Variant = Self;

    fn variant_seed<V: DeserializeSeed<'de>>(self, seed: V) -> Result<(V::Value, Self)> {
        Ok((seed.deserialize(StrDeserializer::<Mismatch>::new(self.variant))?, self))
    }
}

impl<'de> VariantAccess<'de> for Branch<'_, '_> {
    type Error = Mismatch;

    fn unit_variant(self) -> Result<()> {
        // The variant `String` of an enum of symbols must not take every text.
        if matches!(self.reader.of.kind, Kind::String | Kind::Enum(_)) {
            return Err(Mismatch::new(format_args!(
                "the Rust enum variant `{}` matches a union branch, but has no field to hold the value; add \
                 a field to the variant",
                self.variant
            )));
        }
        self.reader.deserialize_ignored_any(IgnoredAny).map(drop)
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value> {
        seed.deserialize(self.reader)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.reader.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &'static [&'static str], visitor: V) -> Result<V::Value> {
        self.reader.plain(visitor)
    }
}

/// The key of a map. Avro stores a string, which can also be read as an integer or a boolean.
struct Key<'a>(pub(super) &'a str);

macro_rules! parse {
    ($($method:ident => $visit:ident($of:ty),)+) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
            // "01" stays a string, because it would replace the entry of "1".
            match self.0.parse::<$of>() {
                Ok(key) if key.to_string() == self.0 => visitor.$visit(key),
                _ => visitor.visit_str(self.0),
            }
        }
    )+};
}

impl<'de> Deserializer<'de> for Key<'_> {
    type Error = Mismatch;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_str(self.0)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        visitor.visit_enum(StrDeserializer::new(self.0))
    }

    parse! {
        deserialize_bool => visit_bool(bool),
        deserialize_i8 => visit_i8(i8),
        deserialize_i16 => visit_i16(i16),
        deserialize_i32 => visit_i32(i32),
        deserialize_i64 => visit_i64(i64),
        deserialize_i128 => visit_i128(i128),
        deserialize_u8 => visit_u8(u8),
        deserialize_u16 => visit_u16(u16),
        deserialize_u32 => visit_u32(u32),
        deserialize_u64 => visit_u64(u64),
        deserialize_u128 => visit_u128(u128),
    }

    serde::forward_to_deserialize_any!(f32 f64 char str string bytes byte_buf unit unit_struct seq tuple);
    serde::forward_to_deserialize_any!(tuple_struct map struct identifier ignored_any);
}

/// A byte of a text. It is only a `u8`, because "12" would otherwise be read into a `Vec<i64>` as `[49, 50]`.
struct Byte(pub(super) u8);

impl<'de> Deserializer<'de> for Byte {
    type Error = Mismatch;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        Err(Mismatch::invalid_type(Unexpected::Other("a byte of a string"), &visitor))
    }

    fn deserialize_u8<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        visitor.visit_u8(self.0)
    }

    serde::forward_to_deserialize_any!(bool i8 i16 i32 i64 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit);
    serde::forward_to_deserialize_any!(unit_struct newtype_struct seq tuple tuple_struct map struct enum identifier ignored_any);
}

impl IntoDeserializer<'_, Mismatch> for Byte {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
