//! The error for a value that does not fit its Avro type, with the path to its field.

use std::fmt;

use super::value::Origin;
use crate::codec::redacted::without_value;

#[derive(Debug)]
pub(super) struct Mismatch {
    text: String,
    /// The fields around the value, innermost first.
    path: Vec<String>,
    /// True if the value fits several branches of a union. An outer union must then not try another branch.
    pub(super) is_ambiguous: bool,
    /// True if the Rust type has refused a value, so the body itself may be valid.
    pub(super) is_refusal: bool,
}

impl Mismatch {
    pub(super) fn new(text: impl fmt::Display) -> Self {
        Self { text: text.to_string(), path: Vec::new(), is_ambiguous: false, is_refusal: false }
    }

    pub(super) fn ambiguous(text: impl fmt::Display) -> Self {
        Self { is_ambiguous: true, ..Self::new(text) }
    }

    pub(super) fn in_field(mut self, name: &str) -> Self {
        self.path.push(name.to_owned());
        self
    }

    /// Like [`in_field`](Self::in_field), but leaves out the key of a map, which is part of the payload.
    pub(super) fn in_entry(self, key: &str, origin: Origin) -> Self {
        self.in_field(if origin == Origin::Struct { key } else { "*" })
    }

    pub(super) fn with_advice(self, advice: &str) -> Self {
        Self { text: format!("{}; {advice}", self.text), ..self }
    }

    pub(super) fn depth(&self) -> usize {
        self.path.len()
    }
}

impl fmt::Display for Mismatch {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.path.is_empty() {
            let path: Vec<_> = self.path.iter().rev().map(String::as_str).collect();
            write!(f, "at `{}`: ", path.join("."))?;
        }
        f.write_str(&self.text)
    }
}

impl std::error::Error for Mismatch {}

impl serde::de::Error for Mismatch {
    fn custom<T: fmt::Display>(text: T) -> Self {
        Self { is_refusal: true, ..Self::new(without_value(&text.to_string())) }
    }
}

impl serde::ser::Error for Mismatch {
    fn custom<T: fmt::Display>(text: T) -> Self {
        Self::new(text)
    }
}
