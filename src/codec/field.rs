//! Finds one field of a JSON body, without decoding the others.

use std::borrow::Cow;
use std::fmt;

use serde::de::{Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::value::RawValue;

use crate::codec::json_error;
use crate::error::BoxError;

/// Returns the content of a string, and the JSON of any other value.
pub(crate) fn text(value: &RawValue) -> serde_json::Result<String> {
    if value.get().starts_with('"') { serde_json::from_str(value.get()) } else { Ok(value.get().to_owned()) }
}

/// Returns the value at `path`, unless it is null.
///
/// Dots lead into objects, unless a field has them in its name. A number is an index in an array.
pub(crate) fn find<'a>(json: &'a [u8], path: &str) -> Result<Option<&'a RawValue>, BoxError> {
    let (first, rest) = path.split_once('.').unwrap_or((path, ""));
    let inner = match index(first) {
        Some(index) if json.trim_ascii_start().starts_with(b"[") => element(json, index)?,
        _ => match fields(json, [path, first])? {
            [Some(whole), _] => return Ok(Some(whole)),
            [None, inner] => inner,
        },
    };
    let next_is_index = || rest.split('.').next().and_then(index).is_some();
    match inner.map(|inner| inner.get().as_bytes()) {
        _ if first == path => Ok(inner),
        Some(object @ [b'{', ..]) => find(object, rest),
        Some(array @ [b'[', ..]) if next_is_index() => find(array, rest),
        _ => Ok(None),
    }
}

fn index(step: &str) -> Option<usize> {
    step.parse().ok()
}

fn element(json: &[u8], index: usize) -> Result<Option<&RawValue>, BoxError> {
    let found = serde_json::Deserializer::from_slice(json).deserialize_seq(Element(index));
    found.map_err(invalid)
}

fn invalid(error: serde_json::Error) -> BoxError {
    format!("invalid JSON: {}", json_error(&error)).into()
}

struct Element(usize);

impl<'de> Visitor<'de> for Element {
    type Value = Option<&'de RawValue>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut array: A) -> Result<Self::Value, A::Error> {
        let mut found = None;
        for index in 0.. {
            match array.next_element()? {
                Some(element) if index == self.0 => found = element,
                Some(_) => {}
                None => break,
            }
        }
        Ok(found)
    }
}

/// Returns these fields of an object, unless they are null.
pub(crate) fn fields<'a, const N: usize>(
    json: &'a [u8],
    names: [&str; N],
) -> Result<[Option<&'a RawValue>; N], BoxError> {
    let found = serde_json::Deserializer::from_slice(json).deserialize_map(Fields(names));
    found.map_err(invalid)
}

struct Fields<'a, const N: usize>([&'a str; N]);

/// The name of a field. Only one with escapes is copied.
#[derive(serde::Deserialize)]
struct Name<'a>(#[serde(borrow)] Cow<'a, str>);

impl<'de, const N: usize> Visitor<'de> for Fields<'_, N> {
    type Value = [Option<&'de RawValue>; N];

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Self::Value, A::Error> {
        let mut found = [None; N];
        while let Some(Name(name)) = object.next_key()? {
            match self.0.iter().position(|wanted| *wanted == name) {
                Some(place) => found[place] = object.next_value()?,
                None => drop(object.next_value::<IgnoredAny>()?),
            }
        }
        Ok(found)
    }
}

#[test]
fn a_field_is_found_by_its_path() {
    let body =
        r#"{"t\u0079pe": "a\"b", "n": 7, "none": null, "a.b": "flat", "a": {"b": "deep", "c": {"d": true}}}"#;
    let field = |path| crate::Message::new(body).field(path).unwrap();
    for (path, expected) in [("type", "a\"b"), ("n", "7"), ("a.b", "flat"), ("a.c.d", "true")] {
        assert_eq!(field(path).as_deref(), Some(expected), "{path}");
    }
    assert_eq!(["none", "missing", "n.x", "a.x", ""].map(field), [const { None }; 5]);
    assert!(crate::Message::new("[1]").field("type").unwrap_err().to_string().contains("expected an object"));
}

#[test]
fn a_number_in_a_path_is_an_index_or_the_name_of_a_field() {
    let message = crate::Message::new(r#" [[7, null], {"0": "zero", "list": [{"a": "b"}]}]"#);
    for (path, expected) in [("0.0", "7"), ("1.0", "zero"), ("1.list.0.a", "b")] {
        assert_eq!(message.field(path).unwrap().as_deref(), Some(expected), "{path}");
    }
    for path in ["2", "0.1", "0.2", "0.0.0", "1.list.a"] {
        assert_eq!(message.field(path).unwrap(), None, "{path}");
    }
}
