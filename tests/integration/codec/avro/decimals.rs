//! Decimals, and other bytes that are no text.

use serde_json::{Value, json};

use super::{One, assert_round_trip, decimal, logical, read, record_of, write};
use crate::assert_invalid;

fn big() -> Value {
    record_of("R", &[("v", logical("bytes", "big-decimal"))])
}

#[tokio::test]
async fn a_big_decimal_has_its_own_scale() {
    assert_round_trip(&big(), One { v: "0.49".to_owned() }, b"\x06\x02\x31\x04").await;
    assert_round_trip(&big(), One { v: "12.50".to_owned() }, b"\x08\x04\x04\xe2\x04").await;
    assert_round_trip(&big(), One { v: 0.49 }, b"\x06\x02\x31\x04").await;
    assert_round_trip(&big(), One { v: -1 }, b"\x06\x02\xff\x00").await;
    assert_round_trip(&big(), json!({ "v": "0.49" }), b"\x06\x02\x31\x04").await;
    assert_eq!(read::<One<String>>(&big(), b"\x06\x02\x31\x03").await.unwrap().v, "4900");
}

#[tokio::test]
async fn a_malformed_big_decimal_is_neither_read_nor_written() {
    for body in [&b"\x0a12.50"[..], b"\x08\x02\x31\x04\x00", b"\x0e\x02\x31\xfe\xff\xff\xff\x0f"] {
        assert_invalid(read::<One<String>>(&big(), body).await, "decimal");
    }
    for v in [json!("lamp"), json!("1_0"), json!(b"12.50")] {
        assert_invalid(write(&big(), One { v }).await, "`big-decimal`");
    }
    assert_invalid(write(&big(), One { v: f64::NAN }).await, "`big-decimal`");
}

#[tokio::test]
async fn a_decimal_can_have_more_than_38_digits() {
    let text = "9".repeat(60);
    let body = write(&decimal(0), text.clone()).await.unwrap();
    assert_eq!(read::<String>(&decimal(0), &body).await.unwrap(), text);
    assert_invalid(read::<f64>(&decimal(0), &body).await, "use a `String`");
}

#[tokio::test]
async fn bytes_that_encode_numbers_are_no_text() {
    for schema in [
        logical("bytes", "decimal"),
        decimal(300),
        json!({ "type": "fixed", "name": "D", "size": 12, "logicalType": "duration" }),
        json!({ "type": "bytes", "connect.name": "io.debezium.data.Bits" }),
    ] {
        assert_invalid(read::<String>(&schema, b"123456789.50").await, "use a `Vec<u8>`");
        assert_invalid(write(&schema, "123456789.50".to_owned()).await, "does not fit");
        assert_round_trip(&schema, b"123456789.50".to_vec(), b"123456789.50").await;
    }
}

#[tokio::test]
async fn an_unknown_logical_type_is_not_taken_for_a_similar_one() {
    assert_invalid(read::<String>(&logical("int", "date-yyyymmdd"), &[2]).await, "invalid type");
}
