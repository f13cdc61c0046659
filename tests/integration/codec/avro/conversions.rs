//! Values whose Rust type differs from their Avro type, and defaults.

use std::collections::BTreeMap;

use chrono::{DateTime, NaiveDateTime, Utc};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{Flat, assert_round_trip, logical, payloads, read, record_of, write};
use crate::assert_invalid;

fn with_default(of: Value, default: Value) -> Value {
    json!({ "type": "record", "name": "R", "fields": [{ "name": "v", "type": of, "default": default }] })
}

#[tokio::test]
async fn a_skipped_field_never_becomes_another_value() {
    payloads! {
        struct Note { #[serde(skip_serializing_if = "Option::is_none")] v: Option<String> }
        struct Tags { #[serde(skip_serializing_if = "Vec::is_empty")] v: Vec<String> }
    }
    let nullable = with_default(json!(["string", "null"]), json!("x"));
    assert_round_trip(&nullable, Note { v: None }, &[2]).await;
    assert_invalid(write(&nullable, Flat { inner: Note { v: None } }).await, "skip_serializing_if");
    let required = with_default(json!("string"), json!("x"));
    assert_invalid(write(&required, Note { v: None }).await, "skip_serializing_if");
    assert_round_trip(&record_of("R", &[]), Note { v: None }, &[]).await;

    let tags = |default| with_default(json!({ "type": "array", "items": "string" }), default);
    assert_round_trip(&tags(json!([])), Tags { v: Vec::new() }, &[0]).await;
    assert_invalid(write(&tags(json!(["new"])), Tags { v: Vec::new() }).await, "skip_serializing_if");
}

#[tokio::test]
async fn a_number_that_a_float_cannot_hold_is_not_written() {
    for number in [json!(1e300), json!(1e-300), json!(20_000_001)] {
        assert_invalid(write(&json!("float"), number).await, "does not fit the type `float`");
    }
    assert_invalid(write(&json!("double"), i64::MAX).await, "does not fit the type `double`");
    assert_eq!(write(&json!("float"), 0.1).await.unwrap(), 0.1_f32.to_le_bytes());
    assert_eq!(write(&json!(["float", "double"]), 20_000_001).await.unwrap()[0], 2);
}

#[tokio::test]
async fn a_number_that_a_float_cannot_hold_is_not_read() {
    assert_invalid(read::<f32>(&json!("double"), &1e300_f64.to_le_bytes()).await, "does not fit an `f32`");
    assert_eq!(read::<f32>(&json!("double"), &0.1_f64.to_le_bytes()).await.unwrap(), 0.1);
    let long = json!("long");
    assert_invalid(read::<f32>(&long, &write(&long, 20_000_001).await.unwrap()).await, "an `f32`");
    assert_invalid(read::<f64>(&long, &write(&long, i64::MAX).await.unwrap()).await, "an `f64`");
}

#[tokio::test]
async fn a_uuid_has_16_bytes_and_its_text_has_36() {
    let id = Uuid::from_u128(7);
    assert_round_trip(&json!({ "type": "fixed", "name": "Id", "size": 16 }), id, id.as_bytes()).await;
    assert_round_trip(&json!("bytes"), id, id.as_bytes()).await;
    assert_round_trip(&json!("bytes"), id.to_string(), id.to_string().as_bytes()).await;
    assert_round_trip(&json!(["bytes", "string"]), id, format!("\x02\x48{id}").as_bytes()).await;
}

#[tokio::test]
async fn a_time_of_another_kind_is_named_without_its_value() {
    let date = read::<DateTime<Utc>>(&logical("int", "date"), &[0]).await;
    assert_invalid(date, "the `date` does not fit");
    let timestamp = read::<NaiveDateTime>(&logical("long", "timestamp-micros"), &[0]).await;
    assert_invalid(timestamp, "the `timestamp-micros` does not fit");
}

#[tokio::test]
async fn no_part_of_a_time_is_dropped() {
    for (schema, text) in [
        (logical("int", "date"), "2024-02-29T01:02:03"),
        (logical("int", "time-millis"), "2024-02-29T01:02:03"),
        (logical("long", "local-timestamp-millis"), "2024-02-29T01:02:03-05:30"),
    ] {
        assert_invalid(write(&schema, text.to_owned()).await, "does not fit");
    }
}

#[tokio::test]
async fn the_keys_of_a_map_can_be_integers_or_booleans() {
    let schema = json!({ "type": "map", "values": "int" });
    assert_round_trip(&schema, BTreeMap::from([(-1, 1)]), b"\x02\x04-1\x02\0").await;
    assert_round_trip(&schema, BTreeMap::from([(true, 1)]), b"\x02\x08true\x02\0").await;
    assert_invalid(read::<BTreeMap<u8, u8>>(&schema, b"\x02\x0401\x02\0").await, "expected u8");
}

#[tokio::test]
async fn a_string_can_be_bytes_but_no_other_numbers() {
    assert_round_trip(&json!("string"), b"a".to_vec(), b"\x02a").await;
    assert_invalid(write(&json!("string"), vec![0xff_u8]).await, "does not fit");
    assert_invalid(write(&json!("string"), vec![97_i64]).await, "does not fit");
    assert_invalid(read::<Vec<i64>>(&json!("string"), b"\x02a").await, "invalid type");
    assert_invalid(read::<i64>(&json!("string"), b"\x02a").await, "invalid type: string, expected i64");
    assert_invalid(read::<u8>(&json!("long"), &[1]).await, "invalid value: integer, expected u8");
}

#[tokio::test]
async fn a_default_can_be_nan_or_infinite() {
    for (text, number) in [("NaN", f64::NAN), ("-Infinity", f64::NEG_INFINITY)] {
        let body = write(&with_default(json!("double"), json!(text)), json!({})).await;
        assert_eq!(body.unwrap(), number.to_le_bytes());
    }
}

#[tokio::test]
async fn an_unknown_symbol_needs_a_variant_for_others_even_if_the_schema_has_a_default() {
    payloads! {
        enum Closed { A, B }
        enum Open { A, #[serde(other)] Other }
    }
    let symbols = json!({ "type": "enum", "name": "E", "symbols": ["A", "B", "C"], "default": "A" });
    assert_eq!(read::<Closed>(&symbols, &[2]).await.unwrap(), Closed::B);
    assert_invalid(read::<Closed>(&symbols, &[4]).await, "mark one with `#[serde(other)]`");
    assert_eq!(read::<Open>(&symbols, &[4]).await.unwrap(), Open::Other);
    assert_invalid(write(&symbols, Open::Other).await, "does not fit");
}
