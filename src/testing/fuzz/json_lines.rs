//! Fuzzes one line of JSON Lines.
//!
//! `check` asserts a property for any input, `samples` are valid inputs to mutate, and `extremes` test the limits.

use crate::drivers::shared::fuzzing::{Parser, assert_same, join, must, numbered};
use crate::tools::json_lines::{read, write};

pub(super) const LINE: Parser = Parser { check, samples, extremes };

/// The export of an imported message is one printable line, which is read back.
fn check(input: &[u8]) -> Option<()> {
    let message = read(input).ok()?;
    let line = write(&message);
    assert!(!line.contains(char::is_control), "{line:?}");
    let found = read(line.as_bytes());
    // The export wraps a float, which can exceed the limit of 127 levels.
    if found.as_ref().is_err_and(|error| error.to_string().contains("recursion limit")) {
        return None;
    }
    let found = must("read the line back", found);
    assert_same(&found, &message);
    assert_eq!(write(&found), line);
    Some(())
}

fn samples() -> Vec<Vec<u8>> {
    let marked = |fields| join!(r#"{"windlass_message":1,"#, fields, "}");
    vec![
        r#"{"item": "lamp", "count": [2, null]}"#.into(),
        marked(r#""id":"m","content_type":"a","content_encoding":"b","correlation_id":"c","body":"é\u007f""#),
        marked(r#""route":{"exchange":"e","key":"k"},"amqp":{"type":"t","priority":9},"body_base64":"AP8=""#),
        marked(
            r#""headers":{"a":{"$i8":-3},"b":{"$u32":7},"c":{"$f32":"1.5"},"d":{"$f64":"NaN"},"e":[1,0.5]}"#,
        ),
        marked(r#""headers":{"a":{"$decimal":[2,7]},"b":{"$timestamp":1},"c":{"$raw_text":"/w=="}}"#),
        marked(r#""headers":{"a":{"$table":{"$b":{"$bytes":"AP8="}}},"c":{"d":null}}"#),
    ]
}

fn extremes() -> Vec<Vec<u8>> {
    let header = |value: String| join!(r#"{"windlass_message":1,"headers":{"a":"#, value, "}}");
    let nested = |depth, start: &str, end: &str| start.repeat(depth) + "0.5" + &end.repeat(depth);
    vec![
        nested(100_000, "[", "]").into(),
        header(nested(100_000, "[", "]")),
        header(nested(124, "[", "]")),
        header(nested(125, "[", "]")),
        header(nested(62, r#"{"$table":{"$a":"#, "}}")),
        header(format!(r#"{{{}"a":0}}"#, numbered(20_000, |name| format!(r#""{name}":0,"#)))),
        join!("\"", "\u{7f}".repeat(100_000), "\""),
    ]
}
