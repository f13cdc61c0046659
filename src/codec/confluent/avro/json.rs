//! Turns a body into JSON for people. A `serde_json::Value` would sort the fields, drop NaN, and have no size limit.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use super::mismatch::Mismatch;
use super::reader::{Input, Times};
use super::types::Types;

/// The limit for the text. Each item of an array repeats the names of its fields, so a small body can grow a lot.
const MAX_BYTES: usize = 8 << 20;

pub(super) fn transcode(types: &Types, bytes: &[u8]) -> Result<String, Mismatch> {
    let mut json = Json(String::new());
    Input::new(types, bytes, Times::Text).read(&mut json)?;
    Ok(json.0)
}

struct Json(String);

impl Json {
    fn scalar<E>(&mut self, value: impl Into<Value>) -> Result<(), E> {
        self.0 += &value.into().to_string();
        Ok(())
    }

    fn close(&mut self, bracket: char) {
        if self.0.ends_with(',') {
            self.0.pop();
        }
        self.0.push(bracket);
    }
}

impl<'de> DeserializeSeed<'de> for &mut Json {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(&mut *self)?;
        if self.0.len() > MAX_BYTES {
            return Err(Error::custom(format_args!(
                "the record exceeds {MAX_BYTES} bytes when converted to JSON; read it with a codec in your \
                 own code"
            )));
        }
        Ok(())
    }
}

impl<'de> Visitor<'de> for &mut Json {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an Avro value")
    }

    fn visit_unit<E: Error>(self) -> Result<(), E> {
        self.scalar(())
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<(), E> {
        self.scalar(value)
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<(), E> {
        self.scalar(number)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<(), E> {
        self.scalar(number)
    }

    fn visit_f32<E: Error>(self, number: f32) -> Result<(), E> {
        // A cast would show 0.1 as 0.10000000149011612.
        self.visit_f64(number.to_string().parse().map_err(E::custom)?)
    }

    fn visit_f64<E: Error>(self, number: f64) -> Result<(), E> {
        if number.is_finite() { self.scalar(number) } else { self.scalar(number.to_string()) }
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<(), E> {
        self.scalar(text)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        self.0.push('[');
        while items.next_element_seed(&mut *self)?.is_some() {
            self.0.push(',');
        }
        self.close(']');
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<(), A::Error> {
        self.0.push('{');
        while entries.next_key_seed(&mut *self)?.is_some() {
            self.0.push(':');
            entries.next_value_seed(&mut *self)?;
            self.0.push(',');
        }
        self.close('}');
        Ok(())
    }
}
