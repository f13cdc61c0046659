//! Describes a parser for fuzzing, and compares the messages that it returns.

use crate::message::{HeaderValue, Headers, Message};

/// A parser with its check and its inputs.
#[derive(Debug, Clone, Copy)]
pub struct Parser {
    /// Parses any bytes, and panics if a property does not hold. Returns `None` if the parser refuses them.
    pub check: fn(&[u8]) -> Option<()>,
    /// Returns inputs that the parser accepts. Fuzzing starts from them.
    pub samples: fn() -> Vec<Vec<u8>>,
    /// Returns inputs that mutations hardly reach: false lengths, deep nesting, and very many small parts.
    pub extremes: fn() -> Vec<Vec<u8>>,
}

impl Parser {
    /// Returns the most memory that a check may use. One byte can become a value in a tree, of which a check has several
    /// copies. The fixed part is for buffers, of which lz4 has the largest.
    pub fn memory_limit(input: &[u8]) -> u64 {
        (16 << 20) + 1_024 * input.len() as u64
    }
}

/// Returns the parts as one input.
macro_rules! join {
    ($($part:expr),+ $(,)?) => {
        [$(AsRef::<[u8]>::as_ref(&$part)),+].concat()
    };
}
pub(crate) use join;

/// Returns `count` numbered parts as one text.
pub(crate) fn numbered(count: usize, part: impl Fn(usize) -> String) -> String {
    (0..count).map(part).collect()
}

/// Returns the lines of an input, for a parser that takes several fields.
#[cfg(any(feature = "bullmq", feature = "kafka"))]
pub(crate) fn fields(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    input.split(|byte| *byte == b'\n')
}

/// Stored properties with each type of header.
pub(crate) const PROPERTIES: &str = concat!(
    r#"{"content_type":"text/plain","content_encoding":"lz4","correlation_id":"r-7","headers":{"a":null,"b":[true,-1,1.5],"#,
    r#""c":{"d":"é\n"},"e":{"$bytes":"AP8="},"f":{"$timestamp":1700000000},"g":18446744073709551615}}"#
);

/// Panics unless a message that was written and read back has its id, its body, its properties and its headers.
#[track_caller]
pub(crate) fn assert_same(found: &Message, written: &Message) {
    assert_eq!((found.id(), found.body()), (written.id(), written.body()));
    assert_eq!(found.content_type(), written.content_type());
    assert_eq!(found.content_encoding(), written.content_encoding());
    assert_eq!(found.correlation_id(), written.correlation_id());
    let (found, written) = (found.headers(), written.headers());
    assert!(has_same_headers(found, written), "wrote {written:?}, and read {found:?}");
}

fn has_same_headers(first: &Headers, second: &Headers) -> bool {
    first.names().eq(second.names()) && first.iter().zip(second.iter()).all(|(a, b)| is_same(a.1, b.1))
}

/// Allows for the differences that [`HeaderValue`] documents: the width of a number, and the type of bytes.
fn is_same(first: &HeaderValue, second: &HeaderValue) -> bool {
    use HeaderValue::{Bytes, F32, F64, List, RawText, Table};
    match (first, second) {
        (List(a), List(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_same(a, b)),
        (Table(a), Table(b)) => has_same_headers(a, b),
        (Bytes(a) | RawText(a), Bytes(b) | RawText(b)) => a == b,
        (F32(a), F32(b)) => a == b || a.is_nan() && b.is_nan(),
        // Without its feature `float_roundtrip`, serde_json can change the last bits.
        (F64(a), F64(b)) => a.to_bits().abs_diff(b.to_bits()) <= 4 || a.is_nan() && b.is_nan(),
        _ => first == second || first.as_i64().is_some_and(|number| second.as_i64() == Some(number)),
    }
}

/// Returns the value of a step that cannot fail if the properties hold.
#[track_caller]
pub(crate) fn must<T, E: std::fmt::Debug>(step: &str, result: Result<T, E>) -> T {
    match result {
        Ok(value) => value,
        Err(error) => panic!("cannot {step}: {error:?}"),
    }
}
