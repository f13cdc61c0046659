//! Fuzzes Avro. The first line of an input is a schema, and the rest is a body.
//!
//! `check` asserts a property for any input, `samples` are valid inputs to mutate, and `extremes` test the limits.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde::de::IgnoredAny;

use crate::codec::ConfluentAvro;
use crate::drivers::shared::fuzzing::{Parser, join, numbered};

pub(super) const RECORD: Parser = Parser { check, samples, extremes };

/// Has a field for each conversion of the reader.
#[derive(Deserialize)]
#[allow(dead_code)] // the fields are only parsed
struct Typed {
    text: Option<String>,
    float: Option<f32>,
    integer: Option<u64>,
    bytes: Option<Vec<u8>>,
    keys: Option<BTreeMap<i8, Choice>>,
    untagged: Option<Untagged>,
}

#[derive(Deserialize)]
#[allow(dead_code)]
enum Choice {
    Null,
    Long(i64),
    A,
}

#[derive(Deserialize)]
#[allow(dead_code)]
#[serde(untagged)]
enum Untagged {
    Text(String),
}

/// A body that a type can read is also valid for a consumer that skips all of it.
fn check(input: &[u8]) -> Option<()> {
    let mut parts = input.splitn(2, |byte| *byte == b'\n');
    let (schema, body) = (str::from_utf8(parts.next()?).ok()?, parts.next()?);
    let typed = ConfluentAvro::read_with::<Typed>(schema, body);
    let skipped = ConfluentAvro::read_with::<IgnoredAny>(schema, body);
    assert!(typed.is_err() || skipped.is_ok(), "{skipped:?}");
    skipped.ok().map(drop)
}

fn record(name: &str, fields: &[(&str, &str)]) -> String {
    let fields: Vec<_> =
        fields.iter().map(|(name, of)| format!(r#"{{"name":"{name}","type":{of}}}"#)).collect();
    format!(r#"{{"type":"record","name":"{name}","fields":[{}]}}"#, fields.join(","))
}

fn samples() -> Vec<Vec<u8>> {
    let decimal = r#"{"type":"bytes","logicalType":"decimal","precision":9,"scale":2}"#;
    let timestamp = r#"{"type":"long","logicalType":"timestamp-micros"}"#;
    let uuid = r#"{"type":"fixed","name":"U","size":16,"logicalType":"uuid"}"#;
    let choices = r#"{"type":"map","values":["null","long",{"type":"enum","name":"E","symbols":["A","B"],"default":"A"}]}"#;
    let sample = |fields: &[(&str, &str)], body: &[u8]| join!(record("shop.R", fields), "\n", body);
    vec![
        sample(
            &[("text", decimal), ("float", decimal), ("integer", r#""int""#)],
            b"\x02\xff\x04\x01\x00\x0e",
        ),
        sample(
            &[("text", timestamp), ("untagged", r#"{"type":"int","logicalType":"date"}"#)],
            b"\xff\xff\xff\x01\x02",
        ),
        sample(
            &[("text", uuid), ("bytes", r#""string""#), ("float", r#""double""#)],
            &join!([7; 16], b"\x02a", [0; 8]),
        ),
        sample(&[("keys", choices)], b"\x06\x021\x00\x022\x02\x02\x023\x04\x02\x00"),
        sample(
            &[("flags", r#"{"type":"array","items":"boolean"}"#), ("next", r#"["null","R"]"#)],
            b"\x01\x02\x01\0\x02\0\0",
        ),
    ]
}

fn extremes() -> Vec<Vec<u8>> {
    const HUGE: &[u8] = b"\xfe\xff\xff\xff\xff\xff\xff\xff\x7f";
    let array = |of: &str| format!(r#"{{"type":"array","items":{of}}}"#);
    // Each record has two of the one before, so the last has 2^60 fields without a byte.
    let doubled = numbered(60, |level| {
        let inner = format!(r#""R{level}""#);
        format!(",{}", record(&format!("R{}", level + 1), &[("a", &inner), ("b", &inner)]))
    });
    let fixed = numbered(10_000, |number| format!(r#",{{"type":"fixed","name":"F{number}","size":0}}"#));
    let nulls = numbered(5_000, |_| r#","null""#.into());
    vec![
        join!("\"string\"\n", HUGE),
        join!(array(r#""null""#), "\n", HUGE),
        join!(array(&record("R", &[])), "\n", HUGE),
        join!(array(&format!(r#"["null"{nulls}]"#)), "\n", HUGE, [0; 500_000]),
        join!(record("R", &[("next", r#"["null","R"]"#)]), "\n", [2; 100_000]),
        join!(record("R", &[("next", r#""R""#)]), "\n"),
        join!("[", record("R0", &[]), doubled, "]\n", [120]),
        join!(
            record(&format!("{}.R", "a".repeat(500_000)), &[("a", &format!(r#"["null"{fixed}]"#))]),
            "\n\0"
        ),
        join!("[".repeat(100_000), "\n"),
    ]
}
