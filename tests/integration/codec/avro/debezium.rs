//! The types of Debezium and Kafka Connect, which a schema names in `connect.name`.

use chrono::{DateTime, NaiveDateTime, Utc};
use serde_json::{Value, json};

use super::{Two, assert_round_trip, payloads, read, record_of, write};
use crate::assert_invalid;

fn connect(of: &str, name: &str) -> Value {
    json!({ "type": of, "connect.version": 1, "connect.name": name })
}

/// Returns the schema of a `numeric` column without a scale.
fn numeric() -> Value {
    let name = "io.debezium.data.VariableScaleDecimal";
    let mut schema = record_of(name, &[("scale", json!("int")), ("value", json!("bytes"))]);
    schema["connect.name"] = name.into();
    schema
}

#[tokio::test]
async fn dates_and_times_are_text_or_numbers() {
    for (of, name, text) in [
        ("int", "io.debezium.time.Date", "1970-01-02"),
        ("int", "io.debezium.time.Time", "00:00:00.001"),
        ("long", "io.debezium.time.MicroTime", "00:00:00.000001"),
        ("long", "io.debezium.time.NanoTime", "00:00:00.000000001"),
        ("long", "io.debezium.time.Timestamp", "1970-01-01T00:00:00.001"),
        ("long", "io.debezium.time.MicroTimestamp", "1970-01-01T00:00:00.000001"),
        ("long", "io.debezium.time.NanoTimestamp", "1970-01-01T00:00:00.000000001"),
        ("int", "org.apache.kafka.connect.data.Date", "1970-01-02"),
        ("int", "org.apache.kafka.connect.data.Time", "00:00:00.001"),
        ("long", "org.apache.kafka.connect.data.Timestamp", "1970-01-01T00:00:00.001Z"),
    ] {
        assert_round_trip(&connect(of, name), text.to_owned(), &[2]).await;
        assert_round_trip(&connect(of, name), json!(1), &[2]).await;
    }
    let without_zone = read::<DateTime<Utc>>(&connect("long", "io.debezium.time.Timestamp"), &[2]).await;
    assert_invalid(without_zone, "`local-timestamp-millis`");
}

#[tokio::test]
async fn a_numeric_is_text_or_a_number() {
    let nullable = json!(["null", numeric()]);
    assert_round_trip(&nullable, Some("0.50".to_owned()), &[2, 4, 2, 50]).await;
    assert_round_trip(&nullable, Some(0.49), &[2, 4, 2, 49]).await;
    // `rust_decimal::Decimal` asks for no form, like a `Value`.
    assert_round_trip(&nullable, json!("0.50"), &[2, 4, 2, 50]).await;
    for (scale, text) in [("2", "0.49"), ("-2", "4900")] {
        let mut schema = connect("bytes", "org.apache.kafka.connect.data.Decimal");
        schema["connect.parameters"] = json!({ "scale": scale });
        assert_round_trip(&schema, text.to_owned(), &[49]).await;
        assert_round_trip(&schema, json!(text), &[49]).await;
    }
}

#[tokio::test]
async fn a_numeric_is_still_a_record_for_a_type_that_takes_one() {
    payloads! { struct Parts { scale: i32, value: Vec<u8> } }
    assert_round_trip(&numeric(), Parts { scale: 2, value: vec![49] }, &[4, 2, 49]).await;
    assert_eq!(write(&numeric(), json!({ "scale": 2, "value": [49] })).await.unwrap(), [4, 2, 49]);
}

#[tokio::test]
async fn a_change_event_is_a_struct_or_a_tagged_enum() {
    payloads! {
        struct Change<Row> { op: String, before: Option<Row>, after: Option<Row> }
        #[serde(tag = "op", rename_all = "lowercase")]
        enum Tagged { C { after: Two<i64, String> } }
    }
    let row =
        record_of("Value", &[("v", connect("long", "io.debezium.time.MicroTimestamp")), ("w", numeric())]);
    let fields =
        [("before", json!(["null", row])), ("after", json!(["null", "Value"])), ("op", json!("string"))];
    let at = DateTime::from_timestamp_micros(1).unwrap().naive_utc();
    let (schema, body) = (record_of("Envelope", &fields), [0, 2, 2, 4, 2, 49, 2, b'c']);
    let change = Change { op: "c".into(), before: None, after: Some(Two { v: at, w: 0.49 }) };
    assert_round_trip(&schema, change, &body).await;
    assert_round_trip(&schema, Tagged::C { after: Two { v: 1, w: "0.49".into() } }, &body).await;
}

#[tokio::test]
async fn infinity_is_no_date() {
    let schema = connect("long", "io.debezium.time.NanoTimestamp");
    for infinity in [i64::MAX, i64::MIN, 9_223_372_036_825_200_000, -9_223_372_036_832_400_000] {
        let body = write(&schema, infinity).await.unwrap();
        assert_invalid(read::<NaiveDateTime>(&schema, &body).await, "out of range");
    }
}
