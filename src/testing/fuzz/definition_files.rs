//! Fuzzes the definitions that RabbitMQ exports.
//!
//! `check` asserts a property for any input, `samples` are valid inputs to mutate, and `extremes` test the limits.

use crate::broker::topology::Definitions;
use crate::drivers::shared::fuzzing::{Parser, join, numbered};

pub(super) const FILE: Parser = Parser { check, samples, extremes };

/// The notes are printable, and the checks of `declare` give a result for any topology.
fn check(input: &[u8]) -> Option<()> {
    let Definitions { topology, skipped } = Definitions::from_json(input, Some("/")).ok()?;
    assert!(!skipped.concat().contains(char::is_control), "{skipped:?}");
    topology.check().ok()
}

fn samples() -> Vec<Vec<u8>> {
    [
        r#"{"users":[{"name":"u"}],"exchanges":[{"name":"e","vhost":"/","type":"topic","arguments":[]}]}"#,
        r#"{"queues":[{"name":"amq.gen-1"},{"name":"q","type":"quorum","arguments":{"x-max-length":5,"a":[{}]}}]}"#,
        r#"{"bindings":[{"source":"e","destination":"q","destination_type":"queue","routing_key":"é"},{"vhost":"b"}]}"#,
    ]
    .map(Vec::from)
    .into()
}

fn extremes() -> Vec<Vec<u8>> {
    let argument = |name: &str, value: &str| {
        join!(r#"{"queues":[{"name":"q","arguments":{""#, name, r#"":"#, value, "}}]}")
    };
    let nested = |depth| "[".repeat(depth) + &"]".repeat(depth);
    vec![
        argument("a", &nested(100_000)),
        argument("a", &nested(123)),
        argument(&"x-".repeat(100_000), "1"),
        join!(
            r#"{"queues":["#,
            numbered(20_000, |name| format!(r#"{{"name":"q","vhost":"{name}"}},"#)),
            "{}]}"
        ),
    ]
}
