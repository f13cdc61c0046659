//! Finds the field at which a JSON payload is invalid, and leaves out the names that are part of its data.
//!
//! The keys of a map, and the fields that a type does not know, can be private. serde_path_to_error reports them like any
//! field, so this file also records which names the type declares.

use std::cell::RefCell;
use std::collections::HashSet;
use std::fmt::{self, Write};

use serde::de::{
    DeserializeOwned, DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess, VariantAccess,
    Visitor,
};
use serde_path_to_error::{Path, Segment, Track};

use crate::error::text::shorten;

/// The number of characters of a path that an error shows.
const LONGEST_PATH: usize = 200;

type Names = RefCell<HashSet<&'static str>>;

/// Decodes an invalid body again, so valid ones do not pay for it. Returns a path such as `items[2].prices.*`, or `None` if the
/// error is in no field.
pub(super) fn find_field<T: DeserializeOwned>(json: &[u8]) -> Option<String> {
    let (mut track, declared) = (Track::new(), Names::default());
    let mut json = serde_json::Deserializer::from_slice(json);
    let tracking = serde_path_to_error::Deserializer::new(&mut json, &mut track);
    T::deserialize(NameRecorder(tracking, &declared)).err()?;
    describe(&track.path(), &declared.borrow())
}

fn describe(path: &Path, declared: &HashSet<&str>) -> Option<String> {
    let (mut text, mut has_place) = (String::new(), false);
    for segment in path {
        let dot = if text.is_empty() { "" } else { "." };
        match segment {
            Segment::Seq { index } => _ = write!(text, "[{index}]"),
            Segment::Map { key: name } | Segment::Enum { variant: name } if declared.contains(&**name) => {
                _ = write!(text, "{dot}{name}");
            }
            _ => {
                _ = write!(text, "{dot}*");
                continue;
            }
        }
        has_place = true;
    }
    has_place.then(|| shorten(&text, LONGEST_PATH))
}

/// Stands between a type and its deserializer, in each of serde's roles, and records the declared
/// fields and variants.
struct NameRecorder<'a, X>(X, &'a Names);

/// Implements methods of `Deserializer` whose last argument is the visitor.
macro_rules! pass_requests {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, D::Error> {
            self.0.$method($($argument,)* NameRecorder(visitor, self.1))
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for NameRecorder<'_, D> {
    type Error = D::Error;

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.1.borrow_mut().extend(fields);
        self.0.deserialize_struct(name, fields, NameRecorder(visitor, self.1))
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, D::Error> {
        self.1.borrow_mut().extend(variants);
        self.0.deserialize_enum(name, variants, NameRecorder(visitor, self.1))
    }

    pass_requests! {
        deserialize_any() deserialize_ignored_any() deserialize_identifier() deserialize_option() deserialize_unit()
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_f32() deserialize_f64() deserialize_bool() deserialize_char()
        deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
        deserialize_seq() deserialize_map() deserialize_tuple(length: usize)
        deserialize_unit_struct(name: &'static str) deserialize_newtype_struct(name: &'static str)
        deserialize_tuple_struct(name: &'static str, length: usize)
    }
}

/// Implements methods of `Visitor` for values that contain no others.
macro_rules! pass_values {
    ($($method:ident($($value:ident: $type:ty)?))*) => {$(
        fn $method<E: Error>(self $(, $value: $type)?) -> Result<V::Value, E> {
            self.0.$method($($value)?)
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for NameRecorder<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    pass_values! {
        visit_none() visit_unit() visit_bool(value: bool) visit_char(value: char)
        visit_i8(value: i8) visit_i16(value: i16) visit_i32(value: i32) visit_i64(value: i64) visit_i128(value: i128)
        visit_u8(value: u8) visit_u16(value: u16) visit_u32(value: u32) visit_u64(value: u64) visit_u128(value: u128)
        visit_f32(value: f32) visit_f64(value: f64)
        visit_str(value: &str) visit_borrowed_str(value: &'de str) visit_string(value: String)
        visit_bytes(value: &[u8]) visit_borrowed_bytes(value: &'de [u8]) visit_byte_buf(value: Vec<u8>)
    }

    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(NameRecorder(inner, self.1))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.0.visit_newtype_struct(NameRecorder(inner, self.1))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(NameRecorder(elements, self.1))
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(NameRecorder(entries, self.1))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, variants: A) -> Result<V::Value, A::Error> {
        self.0.visit_enum(NameRecorder(variants, self.1))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for NameRecorder<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(NameRecorder(deserializer, self.1))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for NameRecorder<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.0.next_element_seed(NameRecorder(seed, self.1))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for NameRecorder<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error> {
        self.0.next_key_seed(NameRecorder(seed, self.1))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(NameRecorder(seed, self.1))
    }
}

impl<'a, 'de, A: EnumAccess<'de>> EnumAccess<'de> for NameRecorder<'a, A> {
    type Error = A::Error;
    type Variant = NameRecorder<'a, A::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error> {
        let (name, variant) = self.0.variant_seed(seed)?;
        Ok((name, NameRecorder(variant, self.1)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for NameRecorder<'_, A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.0.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.0.newtype_variant_seed(NameRecorder(seed, self.1))
    }

    fn tuple_variant<V: Visitor<'de>>(self, length: usize, visitor: V) -> Result<V::Value, A::Error> {
        self.0.tuple_variant(length, NameRecorder(visitor, self.1))
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        self.1.borrow_mut().extend(fields);
        self.0.struct_variant(fields, NameRecorder(visitor, self.1))
    }
}
