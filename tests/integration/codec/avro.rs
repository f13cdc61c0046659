//! Avro and serde.

mod buffered;
mod conversions;
mod debezium;
mod decimals;
mod names;
mod unions;

use std::collections::BTreeMap;
use std::fmt::Debug;

use proptest::prelude::*;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use windlass::Message;
use windlass::codec::{Codec, ConfluentAvro};
use windlass::error::BoxError;

use crate::server::Server;
use crate::{Item, assert_invalid, assert_tombstone, decode, framed, gzipped, lamp, record, tombstone};

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
enum Color {
    Green,
    Red,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Digits {
    last: String,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
enum Payment {
    Cash { last: String },
    Card(Digits),
    Long(u64),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Loose {
    Text(String),
    Number(i64),
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct Id(String);

#[derive(Debug, PartialEq, Serialize, Deserialize)]
struct AllTypes {
    id: Id,
    flag: bool,
    big: i64,
    ratio: f32,
    weight: Option<f64>,
    data: Vec<u8>,
    hash: [u8; 2],
    color: Color,
    shade: Option<Color>,
    #[serde(skip_serializing_if = "Option::is_none")]
    nothing: Option<String>,
    stock: BTreeMap<String, i16>,
    payments: Vec<Option<Payment>>,
    loose: Loose,
    price: String,
    tax: f64,
    day: String,
    time: String,
    at: String,
    never: Option<String>,
    millis: i64,
    local: String,
}

fn all_types() -> AllTypes {
    AllTypes {
        id: Id("00000000-0000-0000-0000-000000000007".into()),
        flag: true,
        big: i64::MIN,
        ratio: 0.5,
        weight: Some(f64::INFINITY),
        data: vec![0, 255],
        hash: *b"ab",
        color: Color::Green,
        shade: Some(Color::Red),
        nothing: None,
        stock: [("a".into(), 1), ("b".into(), -2)].into(),
        payments: vec![
            Some(Payment::Cash { last: "1".into() }),
            Some(Payment::Card(Digits { last: "2".into() })),
            Some(Payment::Long(7)),
            None,
        ],
        loose: Loose::Number(5),
        price: "-12.50".into(),
        tax: 1.28,
        day: "1969-12-31".into(),
        time: "12:30:01.5".into(),
        at: "2024-02-29T01:02:03.000004Z".into(),
        never: Some("9999-12-31T23:59:59Z".into()),
        millis: 1_000,
        local: "2024-02-29T01:02:03".into(),
    }
}

async fn publisher(server: &Server, schema: Value) -> ConfluentAvro {
    server.avro().with_schema("own", &schema.to_string()).await.unwrap()
}

/// Returns the body for a payload, without the schema id.
async fn write<T: Serialize + DeserializeOwned>(schema: &Value, payload: T) -> Result<Vec<u8>, BoxError> {
    let codec = publisher(&Server::start().await, schema.clone()).await;
    Ok(codec.encode(&payload)?.body()[5..].to_vec())
}

async fn read<T: Serialize + DeserializeOwned>(schema: &Value, body: &[u8]) -> Result<T, BoxError> {
    let server = Server::start().await;
    decode(&server.avro(), &framed(server.add("own", schema), body)).await
}

async fn assert_round_trip<T>(schema: &Value, payload: T, body: &[u8])
where
    T: Serialize + DeserializeOwned + PartialEq + Debug,
{
    assert_eq!(read::<T>(schema, body).await.unwrap(), payload, "{schema}");
    assert_eq!(write(schema, payload).await.unwrap(), body, "{schema}");
}

/// Returns the schema of a record.
fn record_of(name: &str, fields: &[(&str, Value)]) -> Value {
    let fields: Vec<_> = fields.iter().map(|(name, of)| json!({ "name": name, "type": of })).collect();
    json!({ "type": "record", "name": name, "fields": fields })
}

/// Derives the traits of a payload for each type.
macro_rules! payloads {
    ($($item:item)+) => {
        $(#[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)] $item)+
    };
}
use payloads;

payloads! {
    struct One<T> { v: T }
    struct Two<V, W> { v: V, w: W }
    struct Flat<T> { #[serde(flatten)] inner: T }
}

fn logical(of: &str, name: &str) -> Value {
    json!({ "type": of, "logicalType": name })
}

fn decimal(scale: u32) -> Value {
    json!({ "type": "bytes", "logicalType": "decimal", "precision": 64, "scale": scale })
}

#[tokio::test]
async fn all_types_are_read_and_written_as_python_does() {
    let codec = Server::start().await.avro().with_latest_schema("types-value").await.unwrap();
    assert_eq!(decode::<AllTypes>(&codec, &record("avro types")).await.unwrap(), all_types());
    assert_eq!(codec.encode(&all_types()).unwrap().body(), record("avro types").body());

    let loose: Value = codec.decode(&record("avro types")).unwrap();
    assert_eq!(
        [&loose["price"], &loose["data"], &loose["day"]],
        [&json!("-12.50"), &json!([0, 255]), &json!(-1)]
    );
}

#[tokio::test]
async fn fields_of_all_types_can_be_skipped() {
    #[derive(Serialize, Deserialize)]
    struct Last {
        local: i64,
    }
    let last: Last = decode(&Server::start().await.avro(), &record("avro types")).await.unwrap();
    assert_eq!(last.local, 1_709_168_523_000);
}

#[tokio::test]
async fn a_record_is_read_with_its_id_in_a_header_and_when_compressed() {
    let codec = Server::start().await.avro();
    for message in ["avro", "avro with header"].map(record) {
        assert_eq!(decode::<Item>(&codec, &message).await.unwrap(), lamp());
        assert_eq!(decode::<Item>(&codec, &gzipped(message)).await.unwrap(), lamp());
    }
    let wrong = record("avro").with_header("__value_schema_id", "7");
    assert_invalid(
        decode::<Item>(&codec, &wrong).await,
        "the header `__value_schema_id` is not a valid Confluent Schema Registry id",
    );
}

#[tokio::test]
async fn old_and_new_types_read_old_and_new_records() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct New {
        #[serde(alias = "item")]
        product: Option<String>,
        count: f64,
        note: Option<String>,
        #[serde(default)]
        tags: Vec<String>,
    }
    let codec = Server::start().await.avro();
    assert_eq!(decode::<Item>(&codec, &record("avro 2")).await.unwrap(), lamp());
    let old = New { product: Some("lamp".into()), count: 2.0, note: None, tags: Vec::new() };
    assert_eq!(decode::<New>(&codec, &record("avro")).await.unwrap(), old);
    let new = New { note: Some("gift".into()), tags: vec!["a".into(), "b".into()], ..old };
    assert_eq!(decode::<New>(&codec, &record("avro 2")).await.unwrap(), new);
    assert_invalid(decode::<Digits>(&codec, &record("avro")).await, "schema 1: missing field `last`");
}

#[tokio::test]
async fn an_unknown_symbol_or_branch_needs_a_variant_for_others() {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Old {
        #[serde(other)]
        Other,
    }
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct Partial<T> {
        color: T,
        payments: Vec<Option<T>>,
    }
    let codec = Server::start().await.avro();
    let old: Partial<Old> = decode(&codec, &record("avro types")).await.unwrap();
    assert_eq!((old.color, old.payments.iter().flatten().count()), (Old::Other, 3));
    assert_invalid(
        decode::<Partial<Color>>(&codec, &record("avro types")).await,
        "at `payments`: unknown variant, expected",
    );
}

#[tokio::test]
async fn a_published_record_gets_the_defaults_of_the_schema() {
    let codec = Server::start().await.avro().with_latest_schema("orders-value").await.unwrap();
    assert_eq!(codec.encode(&lamp()).unwrap().body(), record("avro 2 with defaults").body());
}

#[tokio::test]
async fn a_payload_that_does_not_fit_is_not_published() {
    let server = Server::start().await;
    assert_invalid(server.avro().encode(&lamp()), "call `with_schema` or `with_latest_schema`");
    let codec = server.avro().with_latest_schema("orders-value").await.unwrap();
    for (payload, text) in [
        (json!({ "item": "lamp" }), "at `count`: this field is missing from the payload"),
        (json!({ "item": "lamp", "count": 1, "size": 1 }), "at `*`: this field is not in the schema"),
        (json!({ "item": "lamp", "count": u64::MAX }), "at `count`: the number does not fit the type `long`"),
        (
            json!({ "item": "lamp", "count": 1, "note": 1 }),
            "the number fits none of the types `null`, `string`",
        ),
    ] {
        assert_invalid(codec.encode(&payload), text);
    }
    assert_invalid(
        publisher(&server, json!("int")).await.encode(&(1_i64 << 31)),
        "does not fit the type `int`",
    );
}

#[tokio::test]
async fn a_decimal_keeps_all_digits_or_is_refused() {
    let decimal = json!({ "type": "bytes", "logicalType": "decimal", "precision": 38, "scale": 2 });
    let codec = publisher(&Server::start().await, json!([decimal])).await;
    let largest = format!("{}.99", "9".repeat(36));
    for text in ["0.00", "-0.01", "1.27", "1.28", "-1.28", "-1.29", &largest, &format!("-{largest}")] {
        assert_eq!(decode::<String>(&codec, &codec.encode(&text.to_owned()).unwrap()).await.unwrap(), text);
    }
    assert_eq!(decode::<String>(&codec, &codec.encode(&3).unwrap()).await.unwrap(), "3.00");
    for text in ["0.001", "", "-", ".-1", "1e3", &format!("1{largest}")] {
        assert_invalid(codec.encode(&text.to_owned()), "`decimal(38, 2)`");
    }
}

#[tokio::test]
async fn a_time_with_an_offset_and_a_binary_uuid_are_converted() {
    let server = Server::start().await;
    let codec = publisher(&server, json!({ "type": "long", "logicalType": "timestamp-millis" })).await;
    let message = codec.encode(&"1970-01-01T00:59:59.9985+01:00".to_owned()).unwrap();
    assert_eq!(decode::<i64>(&codec, &message).await.unwrap(), -2);
    assert_eq!(decode::<String>(&codec, &message).await.unwrap(), "1969-12-31T23:59:59.998Z");
    assert_invalid(decode::<String>(&codec, &codec.encode(&i64::MAX).unwrap()).await, "out of range");

    let codec =
        publisher(&server, json!({ "type": "fixed", "name": "Id", "size": 16, "logicalType": "uuid" })).await;
    let message = codec.encode(&all_types().id).unwrap();
    assert_eq!(message.body()[5..], 7_u128.to_be_bytes());
    assert_eq!(decode::<Id>(&codec, &message).await.unwrap(), all_types().id);
}

#[tokio::test]
async fn a_union_prefers_the_branch_that_needs_no_conversion() {
    let codec =
        publisher(&Server::start().await, json!(["float", "double", "bytes", "long", "string"])).await;
    let branch = |payload: Value| codec.encode(&payload).unwrap().body()[5] / 2;
    assert_eq!([json!(0.1), json!([1]), json!(1), json!("a")].map(branch), [1, 2, 3, 4]);
}

#[tokio::test]
async fn references_are_followed_in_both_directions() {
    let server = Server::start().await;
    let codec = server.avro().with_latest_schema("parcels-value").await.unwrap();
    let parcel = json!({ "inner": { "line": lamp() } });
    assert_eq!(decode::<Value>(&codec, &record("avro references")).await.unwrap(), parcel);
    assert_eq!(codec.encode(&parcel).unwrap().body(), record("avro references").body());
    assert_eq!(server.state().requests[2], "GET /subjects/shop%2Fline/versions/1?deleted=true");
}

#[tokio::test]
async fn a_schema_of_only_bytes_has_no_length() {
    let codec = Server::start().await.avro().with_latest_schema("blobs-value").await.unwrap();
    assert_eq!(decode::<Vec<u8>>(&codec, &record("avro bytes")).await.unwrap(), b"raw");
    assert_eq!(codec.encode(&b"raw".to_vec()).unwrap().body(), record("avro bytes").body());
}

#[tokio::test]
async fn a_tombstone_is_none() {
    let codec = Server::start().await.avro();
    assert_eq!(decode::<Option<Item>>(&codec, &tombstone()).await.unwrap(), None);
    assert_eq!(decode::<Option<Item>>(&codec, &record("avro")).await.unwrap(), Some(lamp()));
    assert_invalid(decode::<Item>(&codec, &tombstone()).await, "change the handler to take an `Option`");
    assert_tombstone(&codec.encode(&None::<Item>).unwrap());
}

#[tokio::test]
async fn an_array_can_come_in_blocks_with_sizes() {
    let server = Server::start().await;
    let id = server.add("own", &json!({ "type": "array", "items": "int" }));
    let message = framed(id, &[3, 4, 2, 4, 2, 6, 0]);
    assert_eq!(decode::<Vec<u8>>(&server.avro(), &message).await.unwrap(), [1, 2, 3]);
    assert_invalid(decode::<[u8; 2]>(&server.avro(), &message).await, "more items");
}

#[tokio::test]
async fn hostile_bodies_are_invalid_and_allocate_little() {
    const HUGE: &[u8] = b"\xfe\xff\xff\xff\x03";
    let list =
        json!({ "type": "record", "name": "List", "fields": [{ "name": "next", "type": ["null", "List"] }] });
    let server = Server::start().await;
    let codec = server.avro();
    for (schema, payload, text) in [
        (json!("string"), HUGE, "only 0 are left"),
        (json!("string"), b"\x01", "a length is out of range"),
        (json!("long"), &[0xff; 11], "too long"),
        (json!("long"), b"\x02\x02", "1 extra bytes after the value"),
        (json!(["null"]), HUGE, "the union index 536870911 is out of range"),
        (json!({ "type": "fixed", "name": "F", "size": 1_u64 << 31 }), b"", "only 0 are left"),
        (json!({ "type": "array", "items": "long" }), HUGE, "incomplete"),
        (json!({ "type": "array", "items": "null" }), HUGE, "empty items"),
        (json!({ "type": "map", "values": "null" }), HUGE, "incomplete"),
        (list, &[2; 100_000], "nested more than 100 levels"),
    ] {
        let message = framed(server.add("own", &schema), payload);
        assert_invalid(decode::<Value>(&codec, &message).await, text);
        let used =
            allocation_counter::measure(|| assert_invalid(Codec::<Value>::decode(&codec, &message), text));
        assert!(used.bytes_max < 10_000_000, "{schema}: {used:?}");
    }
    let requests = server.requests();
    for body in [&b""[..], b"{}", b"\0\0\0", b"\0\xff\0\0\0\0", b"\x01short"] {
        assert_invalid(
            decode::<Item>(&codec, &Message::new(body)).await,
            "does not start with a Confluent Schema Registry id",
        );
    }
    assert_eq!(server.requests(), requests);
}

#[tokio::test]
async fn a_damaged_record_is_read_or_invalid() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Skipped {
        #[serde(skip_serializing)]
        #[allow(dead_code)]
        payments: IgnoredAny,
    }
    let codec = Server::start().await.avro();
    let body = record("avro types").body().clone();
    decode::<AllTypes>(&codec, &Message::new(body.clone())).await.unwrap();
    for end in 5..body.len() {
        assert_invalid(
            Codec::<Skipped>::decode(&codec, &Message::new(body.slice(..end))),
            "failed to decode Avro",
        );
    }
    let changes = prop::collection::vec((5..body.len(), any::<u8>()), 1..4);
    proptest!(ProptestConfig { cases: 2_000, ..crate::support::seeded() }, |(changes in changes)| {
        let mut body = body.to_vec();
        changes.into_iter().for_each(|(position, byte)| body[position] = byte);
        if let Err(error) = Codec::<AllTypes>::decode(&codec, &Message::new(body)) {
            prop_assert!(error.to_string().starts_with("failed to decode Avro with schema 3"));
        }
    });
}

#[tokio::test]
async fn empty_records_cannot_multiply_without_a_limit() {
    let schema = (1..=20).fold(record_of("R0", &[]), |inner, level| {
        record_of(&format!("R{level}"), &[("a", inner), ("b", json!(format!("R{}", level - 1)))])
    });
    assert_invalid(read::<Digits>(&schema, b"").await, "empty items");
}

#[tokio::test]
async fn the_text_of_decimals_cannot_grow_without_a_limit() {
    let decimal = json!({ "type": "bytes", "logicalType": "decimal", "precision": 255, "scale": 255 });
    // 2¹⁹ items. Each has 2 bytes, and 257 as text.
    let body = [&b"\x80\x80\x40"[..], &b"\x02\x01".repeat(1 << 19), b"\0"].concat();
    let decoded = read::<Value>(&json!({ "type": "array", "items": decimal }), &body).await;
    assert_invalid(decoded.map(drop), "more than 128 MiB");
}
