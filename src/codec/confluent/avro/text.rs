//! Reads a string as another type: the key of a map as an integer or a boolean, and a text as its bytes.

use serde::de::value::StrDeserializer;
use serde::de::{Deserializer, Error, IntoDeserializer, Unexpected, Visitor};

use super::mismatch::Mismatch;

type Result<T> = std::result::Result<T, Mismatch>;

pub(super) struct Key<'a>(pub(super) &'a str);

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
pub(super) struct Byte(pub(super) u8);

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
