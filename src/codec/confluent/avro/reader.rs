//! Reads the binary encoding of Avro into a serde type. It allocates nothing for a length that the body only claims.

use std::slice;

use serde::de::value::{SeqDeserializer, StrDeserializer};
use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, IgnoredAny, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};
use uuid::Uuid;

use super::logical::{Logical, format_decimal};
use super::mismatch::Mismatch;
use super::types::{Field, Kind, MAX_DEPTH, Type, Types};
use crate::codec::confluent::varint;

/// The limit for items without bytes, such as `null`, in the arrays of one body. Its size limits all other items.
const MAX_EMPTY_ITEMS: usize = 65_536;

type Result<T> = std::result::Result<T, Mismatch>;

pub(super) fn read<T: DeserializeOwned>(types: &Types, bytes: &[u8]) -> Result<T> {
    let mut input = Input { types, bytes, empty_items: 0 };
    let value = T::deserialize(input.value(types.root(), 0)?)?;
    match input.bytes.len() {
        0 => Ok(value),
        extra => Err(Mismatch::new(format_args!("{extra} bytes follow the value"))),
    }
}

struct Input<'a> {
    types: &'a Types,
    bytes: &'a [u8],
    empty_items: usize,
}

impl<'a> Input<'a> {
    /// Starts to read a value. For a union, reads the index of the branch.
    fn value(&mut self, of: &'a Type, depth: usize) -> Result<Reader<'_, 'a>> {
        if depth > MAX_DEPTH {
            return Err(Mismatch::new(format_args!("the value is nested more than {MAX_DEPTH} levels deep")));
        }
        let types = self.types;
        let Kind::Union(branches) = &of.kind else {
            return Ok(Reader { input: self, of, depth, has_alternatives: false });
        };
        let of = &types[*self.choice(branches, "union")?];
        let has_alternatives =
            branches.iter().filter(|branch| !matches!(types[**branch].kind, Kind::Null)).count() > 1;
        Ok(Reader { input: self, of, depth, has_alternatives })
    }

    fn long(&mut self) -> Result<i64> {
        varint::read(&mut self.bytes).ok_or_else(|| Mismatch::new("a number is incomplete or too long"))
    }

    fn choice<T>(&mut self, choices: &'a [T], what: &str) -> Result<&'a T> {
        let index = self.long()?;
        let choice = usize::try_from(index).ok().and_then(|index| choices.get(index));
        choice.ok_or_else(|| Mismatch::new(format_args!("the {what} has no index {index}")))
    }

    fn take(&mut self, length: usize) -> Result<&'a [u8]> {
        let left = self.bytes.len();
        let taken = self.bytes.split_off(..length);
        taken.ok_or_else(|| {
            Mismatch::new(format_args!("a value has {length} bytes, but only {left} are left"))
        })
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        self.take(N)?.try_into().map_err(Mismatch::new)
    }

    fn sized(&mut self) -> Result<&'a [u8]> {
        let length = self.long()?.try_into().map_err(|_| Mismatch::new("a length is out of range"))?;
        self.take(length)
    }

    fn text(&mut self) -> Result<&'a str> {
        str::from_utf8(self.sized()?).map_err(|_| Mismatch::new("a string is not UTF-8"))
    }
}

/// The deserializer of one value, whose type is not a union.
struct Reader<'i, 'a> {
    input: &'i mut Input<'a>,
    of: &'a Type,
    depth: usize,
    /// True for the branch of a union that has several types besides `null`.
    has_alternatives: bool,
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

    fn decimal(&mut self, scale: usize) -> Result<String> {
        format_decimal(self.bytes()?, scale).ok_or_else(|| Mismatch::new("a decimal has more than 38 digits"))
    }

    fn number<'de, V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        let Some(Logical::Decimal { scale, .. }) = self.of.logical else {
            return self.deserialize_any(visitor);
        };
        let text = self.decimal(scale)?;
        match text.parse() {
            Ok(integer) => visitor.visit_i64(integer),
            Err(_) => visitor.visit_f64(text.parse().map_err(Mismatch::new)?),
        }
    }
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

    fn deserialize_any<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        let (types, depth) = (self.input.types, self.depth + 1);
        match (&self.of.kind, self.of.logical) {
            (_, Some(Logical::Decimal { scale, .. })) => visitor.visit_string(self.decimal(scale)?),
            (Kind::Fixed(_), Some(Logical::Uuid)) => {
                visitor.visit_string(Uuid::from_bytes(self.input.array()?).to_string())
            }
            (Kind::Null, _) => visitor.visit_unit(),
            (Kind::Boolean, _) => visitor.visit_bool(match self.input.array()? {
                [byte @ (0 | 1)] => byte == 1,
                _ => return Err(Mismatch::new("a boolean is neither 0 nor 1")),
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
                    Err(Mismatch::new("there are more items than the type takes"))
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
            (Kind::Union(_), _) => Err(Mismatch::new("a union contains a union")),
        }
    }

    fn deserialize_str<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        match (&self.of.kind, self.of.logical) {
            (Kind::Int | Kind::Long, Some(logical)) => {
                let text = logical.format_time(self.input.long()?);
                visitor.visit_string(
                    text.ok_or_else(|| Mismatch::new("a time is out of range; read it as an `i64`"))?,
                )
            }
            (Kind::Bytes | Kind::Fixed(_), None) => visitor.visit_bytes(self.bytes()?),
            _ => self.deserialize_any(visitor),
        }
    }

    fn deserialize_bytes<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        if self.has_bytes() { visitor.visit_bytes(self.bytes()?) } else { self.deserialize_any(visitor) }
    }

    fn deserialize_seq<V: Visitor<'de>>(mut self, visitor: V) -> Result<V::Value> {
        let is_binary = matches!(self.of.kind, Kind::Bytes | Kind::Fixed(_));
        if is_binary { visit_byte_sequence(self.bytes()?, visitor) } else { self.deserialize_any(visitor) }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value> {
        if matches!(self.of.kind, Kind::Null) { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &'static str, visitor: V) -> Result<V::Value> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value> {
        let of = self.of;
        let variant = variants.iter().copied().find(|variant| of.is_called(variant));
        let is_branch = self.has_alternatives && variant.is_some();
        match &of.kind {
            Kind::Enum(symbols) if !is_branch => {
                visitor.visit_enum(StrDeserializer::new(self.input.choice(symbols, "enum")?))
            }
            Kind::String if !is_branch => visitor.visit_enum(StrDeserializer::new(self.input.text()?)),
            Kind::Null => visitor.visit_unit(),
            _ => {
                let reader = Reader { has_alternatives: false, ..self };
                visitor.visit_enum(Branch { variant: variant.unwrap_or(of.short_name()), reader })
            }
        }
    }

    forward!(deserialize_str: deserialize_string);
    forward!(deserialize_bytes: deserialize_byte_buf deserialize_ignored_any);
    forward!(number: deserialize_f32 deserialize_f64 deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64);
    forward!(number: deserialize_i128 deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128);
    serde::forward_to_deserialize_any!(bool char unit unit_struct tuple_struct map struct identifier);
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
        self.input.empty_items += usize::from(self.input.bytes.len() == before);
        if self.input.empty_items > MAX_EMPTY_ITEMS {
            return Err(Mismatch::new(format_args!("there are more than {MAX_EMPTY_ITEMS} empty items")));
        }
        Ok(Some(item))
    }
}

impl<'de> MapAccess<'de> for Items<'_, '_> {
    type Error = Mismatch;

    fn next_key_seed<K: DeserializeSeed<'de>>(&mut self, seed: K) -> Result<Option<K::Value>> {
        static KEY: Type = Type { name: String::new(), kind: Kind::String, logical: None };
        if self.advance()? {
            seed.deserialize(self.input.value(&KEY, self.depth)?).map(Some)
        } else {
            Ok(None)
        }
    }

    fn next_value_seed<V: DeserializeSeed<'de>>(&mut self, seed: V) -> Result<V::Value> {
        seed.deserialize(self.input.value(self.of, self.depth)?)
    }
}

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
        let field = self.left.next().ok_or_else(|| Mismatch::new("the record has no further field"))?;
        let types = self.input.types;
        let value =
            self.input.value(&types[field.of], self.depth).and_then(|reader| seed.deserialize(reader));
        value.map_err(|mismatch| mismatch.in_field(&field.name))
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
        self.reader.deserialize_ignored_any(IgnoredAny).map(drop)
    }

    fn newtype_variant_seed<T: DeserializeSeed<'de>>(self, seed: T) -> Result<T::Value> {
        seed.deserialize(self.reader)
    }

    fn tuple_variant<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value> {
        self.reader.deserialize_seq(visitor)
    }

    fn struct_variant<V: Visitor<'de>>(self, _: &'static [&'static str], visitor: V) -> Result<V::Value> {
        self.reader.deserialize_any(visitor)
    }
}
