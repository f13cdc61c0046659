//! A payload as a tree. It keeps the names of the Rust types, because they choose the branch of a union.

use std::collections::BTreeMap;
use std::iter;

use uuid::Uuid;

pub(super) enum Value {
    /// `None` or `()`.
    Null,
    /// The content of a unit struct.
    Empty,
    /// A field that `skip_serializing_if` has left out. serde does not pass its value.
    Skipped,
    Bool(bool),
    /// A `u8`. A sequence of them can be a string.
    Byte(u8),
    Integer(i128),
    F32(f32),
    F64(f64),
    Text(String),
    Uuid(Uuid),
    Bytes(Vec<u8>),
    Seq(Vec<Value>),
    Map(BTreeMap<String, Value>, Origin),
    Some(Box<Value>),
    /// A struct of any kind, with its content.
    Named(&'static str, Box<Value>),
    UnitVariant {
        of: &'static str,
        name: &'static str,
    },
    /// A variant with fields.
    Variant(&'static str, Box<Value>),
}

/// The kind of Rust type that has become a [`Value::Map`].
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Origin {
    Map,
    Struct,
    /// A struct with `#[serde(flatten)]`. serde passes neither its name nor its skipped fields.
    Flattened,
}

impl Value {
    /// Returns the value, and then the content of each `Some` and each struct in turn.
    pub(super) fn layers(&self) -> impl Iterator<Item = &Self> {
        iter::successors(Some(self), |value| match value {
            Self::Some(inner) | Self::Named(_, inner) => Some(inner),
            _ => None,
        })
    }

    pub(super) fn content(&self) -> &Self {
        self.layers().last().unwrap_or(self)
    }

    pub(super) fn integer(&self) -> Option<i128> {
        match *self.content() {
            Self::Byte(number) => Some(number.into()),
            Self::Integer(number) => Some(number),
            _ => None,
        }
    }

    /// Names the kind of the value. Its content stays out of errors, because it may be private.
    pub(super) fn describe(&self) -> String {
        let kind = match self {
            Self::Some(inner) | Self::Named(_, inner) => return inner.describe(),
            Self::UnitVariant { name, .. } | Self::Variant(name, _) => {
                return format!("the variant `{name}`");
            }
            Self::Null | Self::Skipped => "`None`",
            Self::Bool(_) => "the boolean",
            Self::Byte(_) | Self::Integer(_) | Self::F32(_) | Self::F64(_) => "the number",
            Self::Text(_) => "the text",
            Self::Uuid(_) => "the UUID",
            Self::Bytes(_) | Self::Seq(_) => "the sequence",
            Self::Empty | Self::Map(..) => "the struct or map",
        };
        kind.into()
    }
}
