//! Logical types inside `flatten`, `tag` and `untagged`, where serde reads a value before it knows its type.

use std::ffi::CString;
use std::sync::atomic::{AtomicUsize, Ordering};

use chrono::{DateTime, Utc};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, json};
use uuid::Uuid;

use super::{Flat, One, Two, assert_round_trip, decimal, logical, payloads, read, record_of};
use crate::assert_invalid;

payloads! {
    #[serde(tag = "op")]
    enum Tagged<T> { C(T) }
    #[serde(untagged)]
    enum Untagged<T> { Only(T) }
}

/// The record of [`schema`] with 1 ms and 0.49.
const BODY: &[u8] = b"\x02\x02\x31\x02C";

fn schema() -> Value {
    let op = json!({ "name": "op", "type": "string", "default": "C" });
    let mut schema = record_of("R", &[("v", logical("long", "timestamp-millis")), ("w", decimal(2))]);
    schema["fields"].as_array_mut().unwrap().push(op);
    schema
}

#[tokio::test]
async fn a_time_is_a_number_and_a_decimal_is_text() {
    let row = || Two { v: 1, w: "0.49".to_owned() };
    assert_round_trip(&schema(), Flat { inner: row() }, BODY).await;
    assert_round_trip(&schema(), Tagged::C(row()), BODY).await;
    assert_round_trip(&schema(), Untagged::Only(row()), BODY).await;
    assert_round_trip(&schema(), json!({ "v": 1, "w": "0.49", "op": "C" }), BODY).await;
}

#[tokio::test]
async fn a_binary_uuid_is_text() {
    let uuid = json!({ "type": "fixed", "name": "Id", "size": 16, "logicalType": "uuid" });
    let (schema, id) = (record_of("R", &[("v", uuid)]), Uuid::from_u128(7));
    assert_round_trip(&schema, Flat { inner: One { v: id } }, id.as_bytes()).await;
    assert_round_trip(&schema, json!({ "v": id }), id.as_bytes()).await;
}

#[tokio::test]
async fn a_time_can_be_converted_from_its_number() {
    payloads! { struct At { #[serde(with = "chrono::serde::ts_milliseconds")] v: DateTime<Utc>, w: String } }
    let at = At { v: DateTime::from_timestamp_millis(1).unwrap(), w: "0.49".into() };
    assert_round_trip(&schema(), Tagged::C(at), BODY).await;
}

#[tokio::test]
async fn another_form_is_an_error_with_the_fix_and_without_the_value() {
    let schema = schema();
    for result in [
        read::<Flat<Two<DateTime<Utc>, String>>>(&schema, BODY).await.map(drop),
        read::<Tagged<Two<i64, f64>>>(&schema, BODY).await.map(drop),
        read::<Tagged<Two<i64, Vec<u8>>>>(&schema, BODY).await.map(drop),
        read::<Untagged<Two<String, String>>>(&schema, BODY).await.map(drop),
    ] {
        let error = result.unwrap_err().to_string();
        assert!(error.ends_with("read the field in a plain struct") && !error.contains("0.49"), "{error}");
    }
    assert_round_trip(&schema, Two { v: DateTime::from_timestamp_millis(1).unwrap(), w: 0.49 }, BODY).await;
}

#[tokio::test]
async fn the_advice_is_left_out_for_a_damaged_body_and_a_plain_struct() {
    let damaged = read::<Flat<Two<i64, String>>>(&schema(), &BODY[..4]).await.unwrap_err();
    let plain = read::<Two<i64, bool>>(&schema(), BODY).await.unwrap_err();
    for error in [damaged, plain] {
        assert!(!error.to_string().contains("flatten"), "{error}");
    }
}

/// These are the exceptions that the documentation of the codec lists.
#[tokio::test]
async fn serde_treats_another_form_as_it_does_in_json() {
    payloads! {
        #[serde(untagged)]
        enum Detail { Full(Two<i64, f64>), Short(One<i64>) }
    }
    assert_eq!(read::<Flat<Option<One<String>>>>(&schema(), BODY).await.unwrap().inner, None);
    assert_eq!(read::<Detail>(&schema(), BODY).await.unwrap(), Detail::Short(One { v: 1 }));
    // Like `Bytes`, a `CString` accepts a text in place of bytes.
    let bytes = read::<Flat<Two<i64, CString>>>(&schema(), BODY).await.unwrap().inner.w;
    assert_eq!(bytes.as_bytes(), b"0.49");
}

#[tokio::test]
async fn a_record_is_read_once_even_if_it_does_not_fit() {
    static READS: AtomicUsize = AtomicUsize::new(0);

    #[derive(Debug, Serialize)]
    struct Counted;

    impl<'de> Deserialize<'de> for Counted {
        fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
            READS.fetch_add(1, Ordering::Relaxed);
            Flat::<One<bool>>::deserialize(deserializer).map(|_| Self)
        }
    }
    assert_invalid(read::<Counted>(&schema(), BODY).await, "expected a boolean");
    assert_eq!(READS.load(Ordering::Relaxed), 1);
}
