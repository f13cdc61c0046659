//! Turns a serde type into a [`Value`], without a schema. `writer.rs` needs the whole tree to try the branches of a union.

use std::cell::Cell;
use std::collections::BTreeMap;

use serde::ser::{self, Serialize};
use uuid::Uuid;

use super::mismatch::Mismatch;
use super::value::{Origin, Value};

type Result<T = Value> = std::result::Result<T, Mismatch>;
type Name = &'static str;

pub(super) fn to_value<T: Serialize + ?Sized>(payload: &T) -> Result {
    payload.serialize(Serializer::default())
}

/// The serializer of one value.
#[derive(Default)]
struct Serializer {
    /// True if the type has asked whether to write text or bytes. A `Uuid` asks, and a `String` with its text does not.
    has_binary_form: Cell<bool>,
}

macro_rules! scalars {
    ($($method:ident($of:ty) => $variant:ident,)+) => {$(
        fn $method(self, value: $of) -> Result {
            Ok(Value::$variant(value.into()))
        }
    )+};
}

impl ser::Serializer for Serializer {
    type Ok = Value;
    type Error = Mismatch;
    type SerializeSeq = Items;
    type SerializeTuple = Items;
    type SerializeTupleStruct = Items;
    type SerializeTupleVariant = Items;
    type SerializeMap = Entries;
    type SerializeStruct = Entries;
    type SerializeStructVariant = Entries;

    scalars! {
        serialize_bool(bool) => Bool,
        serialize_i8(i8) => Integer,
        serialize_i16(i16) => Integer,
        serialize_i32(i32) => Integer,
        serialize_i64(i64) => Integer,
        serialize_i128(i128) => Integer,
        serialize_u8(u8) => Byte,
        serialize_u16(u16) => Integer,
        serialize_u32(u32) => Integer,
        serialize_u64(u64) => Integer,
        serialize_f32(f32) => F32,
        serialize_f64(f64) => F64,
        serialize_char(char) => Text,
        serialize_bytes(&[u8]) => Bytes,
    }

    fn is_human_readable(&self) -> bool {
        self.has_binary_form.set(true);
        true
    }

    fn serialize_u128(self, number: u128) -> Result {
        let number = number
            .try_into()
            .map_err(|_| Mismatch::new("a `u128` is too large for Avro; serialize it as a string"))?;
        Ok(Value::Integer(number))
    }

    fn serialize_str(self, text: &str) -> Result {
        if self.has_binary_form.get()
            && let Ok(uuid) = Uuid::try_parse(text)
            && uuid.to_string() == text
        {
            return Ok(Value::Uuid(uuid));
        }
        Ok(Value::Text(text.into()))
    }

    fn serialize_none(self) -> Result {
        Ok(Value::Null)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result {
        Ok(Value::Some(to_value(value)?.into()))
    }

    fn serialize_unit(self) -> Result {
        Ok(Value::Null)
    }

    fn serialize_unit_struct(self, name: Name) -> Result {
        Ok(Value::Named(name, Value::Empty.into()))
    }

    fn serialize_unit_variant(self, of: Name, _: u32, name: Name) -> Result {
        Ok(Value::UnitVariant { of, name })
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: Name, value: &T) -> Result {
        Ok(Value::Named(name, to_value(value)?.into()))
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: Name,
        _: u32,
        name: Name,
        value: &T,
    ) -> Result {
        Ok(Value::Variant(name, to_value(value)?.into()))
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Items> {
        Ok(Items::default())
    }

    fn serialize_tuple(self, _: usize) -> Result<Items> {
        Ok(Items::default())
    }

    fn serialize_tuple_struct(self, name: Name, _: usize) -> Result<Items> {
        Ok(Items { name, items: Vec::new() })
    }

    fn serialize_tuple_variant(self, _: Name, _: u32, name: Name, _: usize) -> Result<Items> {
        Ok(Items { name, items: Vec::new() })
    }

    fn serialize_map(self, length: Option<usize>) -> Result<Entries> {
        Ok(Entries::new("", if length.is_some() { Origin::Map } else { Origin::Flattened }))
    }

    fn serialize_struct(self, name: Name, _: usize) -> Result<Entries> {
        Ok(Entries::new(name, Origin::Struct))
    }

    fn serialize_struct_variant(self, _: Name, _: u32, name: Name, _: usize) -> Result<Entries> {
        Ok(Entries::new(name, Origin::Struct))
    }
}

/// Collects a sequence or a tuple. `name` is that of its struct or variant, or empty.
#[derive(Default)]
struct Items {
    name: Name,
    items: Vec<Value>,
}

macro_rules! sequences {
    ($($kind:ident::$method:ident => $end:expr,)+) => {$(
        impl ser::$kind for Items {
            type Ok = Value;
            type Error = Mismatch;

            fn $method<T: Serialize + ?Sized>(&mut self, item: &T) -> Result<()> {
                self.items.push(to_value(item)?);
                Ok(())
            }

            fn end(self) -> Result {
                Ok($end(self.name, Value::Seq(self.items).into()))
            }
        }
    )+};
}

sequences! {
    SerializeSeq::serialize_element => |_, items| items,
    SerializeTuple::serialize_element => |_, items| items,
    SerializeTupleStruct::serialize_field => Value::Named,
    SerializeTupleVariant::serialize_field => Value::Variant,
}

/// Collects a map or a struct. `name` is that of the struct or the variant, or empty.
struct Entries {
    name: Name,
    origin: Origin,
    entries: BTreeMap<String, Value>,
    /// The key whose value comes next.
    key: String,
}

impl Entries {
    fn new(name: Name, origin: Origin) -> Self {
        Self { name, origin, entries: BTreeMap::new(), key: String::new() }
    }

    fn insert<T: Serialize + ?Sized>(&mut self, key: String, value: &T) -> Result<()> {
        if self.entries.contains_key(&key) {
            return Err(Mismatch::new("the payload has this field twice; rename one of the two fields")
                .in_entry(&key, self.origin));
        }
        let value = to_value(value).map_err(|mismatch| mismatch.in_entry(&key, self.origin))?;
        self.entries.insert(key, value);
        Ok(())
    }
}

impl ser::SerializeMap for Entries {
    type Ok = Value;
    type Error = Mismatch;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<()> {
        self.key = match to_value(key)?.content() {
            Value::Text(key) => key.clone(),
            Value::Uuid(key) => key.to_string(),
            Value::Bool(key) => key.to_string(),
            Value::Byte(key) => key.to_string(),
            Value::Integer(key) => key.to_string(),
            Value::UnitVariant { name, .. } => (*name).into(),
            key => {
                let key = key.describe();
                return Err(Mismatch::new(format_args!("{key} cannot be the key of a map; use a string")));
            }
        };
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        let key = std::mem::take(&mut self.key);
        self.insert(key, value)
    }

    fn end(self) -> Result {
        Ok(Value::Map(self.entries, self.origin))
    }
}

macro_rules! structs {
    ($($kind:ident => $end:path,)+) => {$(
        impl ser::$kind for Entries {
            type Ok = Value;
            type Error = Mismatch;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, key: Name, value: &T) -> Result<()> {
                self.insert(key.into(), value)
            }

            fn skip_field(&mut self, key: Name) -> Result<()> {
                self.entries.entry(key.into()).or_insert(Value::Skipped);
                Ok(())
            }

            fn end(self) -> Result {
                Ok($end(self.name, Value::Map(self.entries, self.origin).into()))
            }
        }
    )+};
}

structs! {
    SerializeStruct => Value::Named,
    SerializeStructVariant => Value::Variant,
}
