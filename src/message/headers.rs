//! The headers of a message, and the types of their values.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;

/// The headers of a message, sorted by name.
#[derive(Clone, Default)]
pub struct Headers {
    values: BTreeMap<String, HeaderValue>,
    /// The [`length_bit`] of each name that was ever set. windlass looks for several headers in each message, and this rules
    /// out most of them without a search.
    lengths: u64,
}

#[inline]
fn length_bit(name: &str) -> u64 {
    1 << (name.len() % 64)
}

/// The value of a header.
///
/// The variants are the field types of AMQP 0-9-1, so that a retried message keeps its exact headers on RabbitMQ. All other
/// servers and SQLite store numbers as JSON. There, an integer comes back as `I64`, and a float as `F64`.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
#[allow(missing_docs)]
pub enum HeaderValue {
    Null,
    Bool(bool),
    I8(i8),
    U8(u8),
    I16(i16),
    U16(u16),
    I32(i32),
    U32(u32),
    I64(i64),
    F32(f32),
    F64(f64),
    /// `value` divided by 10 to the power of `scale`.
    Decimal {
        scale: u8,
        value: u32,
    },
    /// Seconds since the Unix epoch.
    Timestamp(u64),
    Text(String),
    /// A string that is not valid UTF-8.
    RawText(Bytes),
    Bytes(Bytes),
    List(Vec<HeaderValue>),
    Table(Headers),
}

impl Headers {
    /// Creates an empty set.
    pub fn new() -> Self {
        Self::default()
    }

    /// Returns the value of a header.
    #[inline]
    pub fn get(&self, name: &str) -> Option<&HeaderValue> {
        if self.lengths & length_bit(name) == 0 { None } else { self.values.get(name) }
    }

    /// Sets a header. Returns its previous value.
    pub fn insert(&mut self, name: impl Into<String>, value: impl Into<HeaderValue>) -> Option<HeaderValue> {
        let name = name.into();
        self.lengths |= length_bit(&name);
        self.values.insert(name, value.into())
    }

    /// Removes a header. Returns its value.
    pub fn remove(&mut self, name: &str) -> Option<HeaderValue> {
        self.values.remove(name)
    }

    /// Returns the number of headers.
    pub fn len(&self) -> usize {
        self.values.len()
    }

    /// Returns true if there are no headers.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    /// Returns the approximate size in memory.
    pub(super) fn size(&self) -> usize {
        self.iter().map(|(name, value)| name.len() + value.size()).sum()
    }

    /// Returns the names in order.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.values.keys().map(String::as_str)
    }

    /// Returns names and values, sorted by name.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &HeaderValue)> {
        self.values.iter().map(|(name, value)| (name.as_str(), value))
    }
}

impl<'a> IntoIterator for &'a Headers {
    type Item = (&'a str, &'a HeaderValue);
    type IntoIter = Box<dyn Iterator<Item = Self::Item> + Send + 'a>;

    fn into_iter(self) -> Self::IntoIter {
        Box::new(self.iter())
    }
}

impl<N: Into<String>, V: Into<HeaderValue>> FromIterator<(N, V)> for Headers {
    fn from_iter<I: IntoIterator<Item = (N, V)>>(headers: I) -> Self {
        let values: BTreeMap<String, _> =
            headers.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
        let lengths = values.keys().fold(0, |lengths, name| lengths | length_bit(name));
        Self { values, lengths }
    }
}

impl PartialEq for Headers {
    fn eq(&self, other: &Self) -> bool {
        self.values == other.values
    }
}

impl fmt::Debug for Headers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Headers").field(&self.values).finish()
    }
}

impl HeaderValue {
    fn size(&self) -> usize {
        let content = match self {
            Self::Text(text) => text.len(),
            Self::RawText(bytes) | Self::Bytes(bytes) => bytes.len(),
            Self::List(values) => values.iter().map(Self::size).sum(),
            Self::Table(headers) => headers.size(),
            _ => 0,
        };
        size_of::<Self>() + content
    }

    /// Returns the string, if the value is one.
    pub fn as_str(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            _ => None,
        }
    }

    /// Returns any value but null as text, because brokers and producers change the types of headers.
    pub(crate) fn to_text(&self) -> Option<Cow<'_, str>> {
        Some(match self {
            Self::Null => return None,
            Self::Text(text) => text.into(),
            Self::RawText(bytes) | Self::Bytes(bytes) => {
                str::from_utf8(bytes).map_or_else(|_| bytes.escape_ascii().to_string().into(), Cow::from)
            }
            Self::Bool(value) => value.to_string().into(),
            Self::F32(number) => number.to_string().into(),
            Self::F64(number) => number.to_string().into(),
            Self::Timestamp(seconds) => seconds.to_string().into(),
            other => other.as_i64().map_or_else(|| format!("{other:?}"), |number| number.to_string()).into(),
        })
    }

    /// Returns text if the bytes are UTF-8.
    pub(crate) fn text_or_bytes(bytes: &[u8]) -> Self {
        str::from_utf8(bytes).map_or_else(|_| Bytes::copy_from_slice(bytes).into(), Self::from)
    }

    /// Returns the bytes, if the value is binary or any kind of string.
    ///
    /// Use this for binary data. A broker that stores no types, such as Redis or Kafka, delivers it as `Text` whenever it
    /// happens to be valid UTF-8.
    ///
    /// ```
    /// use windlass::message::HeaderValue;
    ///
    /// assert_eq!(HeaderValue::from("\x08\x07").as_bytes(), Some(&[8, 7][..]));
    /// assert_eq!(HeaderValue::Bytes(vec![8, 150, 1].into()).as_bytes(), Some(&[8, 150, 1][..]));
    /// ```
    pub fn as_bytes(&self) -> Option<&[u8]> {
        match self {
            Self::RawText(bytes) | Self::Bytes(bytes) => Some(bytes),
            value => value.as_str().map(str::as_bytes),
        }
    }

    /// Returns the value, if it is a boolean.
    pub fn as_bool(&self) -> Option<bool> {
        if let Self::Bool(value) = *self { Some(value) } else { None }
    }

    /// Returns the items, if the value is a list, such as RabbitMQ's `x-death`.
    #[doc(alias("as_array"))]
    pub fn as_list(&self) -> Option<&[Self]> {
        if let Self::List(items) = self { Some(items) } else { None }
    }

    /// Returns the fields, if the value is a table.
    #[doc(alias("as_field_table", "as_map", "as_object"))]
    pub fn as_table(&self) -> Option<&Headers> {
        if let Self::Table(fields) = self { Some(fields) } else { None }
    }

    /// Returns the number, if the value is an integer.
    pub fn as_i64(&self) -> Option<i64> {
        match *self {
            Self::I8(number) => Some(number.into()),
            Self::U8(number) => Some(number.into()),
            Self::I16(number) => Some(number.into()),
            Self::U16(number) => Some(number.into()),
            Self::I32(number) => Some(number.into()),
            Self::U32(number) => Some(number.into()),
            Self::I64(number) => Some(number),
            _ => None,
        }
    }
}

macro_rules! from {
    ($($from:ty => $variant:ident),+ $(,)?) => {
        $(impl From<$from> for HeaderValue {
            fn from(value: $from) -> Self {
                Self::$variant(value.into())
            }
        })+
    };
}

from! {
    bool => Bool, i8 => I8, u8 => U8, i16 => I16, u16 => U16, i32 => I32, u32 => U32, i64 => I64, f32 => F32,
    f64 => F64, &str => Text, String => Text, &String => Text, Cow<'_, str> => Text, Bytes => Bytes,
    Vec<HeaderValue> => List, Headers => Table,
}

/// No broker has an unsigned integer of 64 bits, so a number above `i64::MAX` becomes text.
impl From<u64> for HeaderValue {
    fn from(number: u64) -> Self {
        number.try_into().map_or_else(|_| Self::Text(number.to_string()), Self::I64)
    }
}

/// Like `u64`.
impl From<usize> for HeaderValue {
    fn from(number: usize) -> Self {
        (number as u64).into()
    }
}

#[test]
fn headers_are_found_and_compared_however_they_were_built() {
    let names = ["", "a", "b", "tenant", &"x".repeat(64), &"x".repeat(65)];
    let collected = Headers::from_iter(names.map(|name| (name, name)));
    let mut edited = Headers::from_iter([("removed", true)]);
    for name in names {
        assert_eq!(edited.get(name), None);
        edited.insert(name, name);
        assert_eq!([&edited, &collected].map(|headers| headers.get(name)?.as_str()), [Some(name); 2]);
    }
    edited.remove("removed");
    assert_eq!((edited.get("removed"), &edited), (None, &collected));
}
