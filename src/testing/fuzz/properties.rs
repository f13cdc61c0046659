//! Fuzzes the properties that drivers store as JSON.
//!
//! `check` asserts a property for any input, `samples` are valid inputs to mutate, and `extremes` test the limits.

use crate::drivers::shared::fuzzing::{self, Parser, assert_same, join, must, numbered};
use crate::message::Message;
use crate::source::{DeadLetter, json};

pub(super) const PROPERTIES: Parser = Parser { check, samples, extremes };

/// Invalid properties lead to a dead letter. That, or else the message, can be written and read back.
fn check(input: &[u8]) -> Option<()> {
    let (bare, text) = (Message::new("body"), String::from_utf8_lossy(input));
    let message = json::received(bare.clone(), Some(&text), "orders");
    let written = must("write the properties", json::write(&message));
    assert_same(
        &must("read them back", json::read(bare.clone(), written.as_deref().unwrap_or("{}"))),
        &message,
    );
    let is_valid = json::read(bare, &text).is_ok();
    assert!(is_valid || DeadLetter::pending(&message).is_some());
    DeadLetter::of(&message);
    is_valid.then_some(())
}

fn samples() -> Vec<Vec<u8>> {
    let letter = r#"{"headers":{"windlass-cause":"a","windlass-attempts":3,"windlass-dead-lettered-at":{"$timestamp":7}}}"#;
    vec![fuzzing::PROPERTIES.into(), letter.into(), "null".into()]
}

fn extremes() -> Vec<Vec<u8>> {
    let header = |value: String| join!(r#"{"headers":{"a":"#, value, "}}");
    let nested = |depth| header("[".repeat(depth) + &"]".repeat(depth));
    vec![
        nested(125),
        nested(126),
        nested(100_000),
        header(r#"{"a":"#.repeat(100_000)),
        header("9".repeat(100_000)),
        header("1e-99999999999999999999".into()),
        join!(r#"{"headers":{"#, numbered(20_000, |name| format!(r#""{name}":0,"#)), r#""a":0}}"#),
    ]
}
