//! Fuzzes the outline of `.proto` files.
//!
//! `check` asserts a property for any input, `samples` are valid inputs to mutate, and `extremes` test the limits.

use crate::codec::ConfluentProtobuf;
use crate::drivers::shared::fuzzing::{Parser, join};

pub(super) const OUTLINE: Parser = Parser { check, samples, extremes };

const NAME: &str = "shop.Order.Line";

/// The indexes that a publisher writes for a message lead a consumer back to that message.
fn check(input: &[u8]) -> Option<()> {
    let (indexes, names) = ConfluentProtobuf::locate(str::from_utf8(input).ok()?, NAME).ok()?;
    assert!(names.iter().any(|name| name == NAME), "{indexes:?} mean {names:?}");
    Some(())
}

fn samples() -> Vec<Vec<u8>> {
    let files = [
        "syntax = \"proto3\";\npackage shop;\n// message A {\nmessage Order { message Line { string item = 1; } }",
        r#"package shop; /* } */ message A {} message Order { map<string, A> m = 1 [json_name = "\"{"]; message B {} message Line {} }"#,
        "message Order { optional group G = 1 {} oneof o { int32 message = 2; } enum E { X = 0; } message Line {} } package shop;",
    ];
    files.map(Vec::from).into()
}

fn extremes() -> Vec<Vec<u8>> {
    let (long, many) = ("a".repeat(500_000), "message A{}".repeat(20_000));
    vec![
        join!("message A{".repeat(100_000)),
        join!("{".repeat(500_000)),
        join!("}".repeat(500_000)),
        join!("/*".repeat(250_000)),
        join!("\"", "\\".repeat(500_001)),
        join!("message ", long, "{", many, "}"),
        join!("package ", long, ";", many),
        join!("package shop; message Order{", "map<".repeat(20_000), many, "message Line{}}"),
    ]
}
