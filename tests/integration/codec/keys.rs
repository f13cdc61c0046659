//! The keys of Kafka records.

use windlass::codec::{ConfluentJson, ConfluentProtobuf};
use windlass::{ErrorKind, Message};

use crate::server::Server;
use crate::{Item, assert_fails, assert_invalid, framed, lamp, record, tombstone, with_key};

/// Returns a tombstone whose key is a record of the fixtures.
fn deletion(name: &str) -> Message {
    let key = record(name);
    let message = with_key(tombstone(), &key).with_content_encoding("gzip");
    match key.headers().get("__value_schema_id") {
        Some(id) => message.with_header("__key_schema_id", id.clone()),
        None => message,
    }
}

#[tokio::test]
async fn the_key_of_a_tombstone_is_decoded_in_each_format() {
    let server = Server::start().await;
    let avro = server.avro().require_name("only.ForBodies");
    let json = ConfluentJson::new(&server.registry()).unwrap();
    let protobuf = ConfluentProtobuf::new(&server.registry(), "shop.Order").unwrap();
    for place in ["", " with header"] {
        assert_eq!(avro.decode_key::<Item>(&deletion(&format!("avro{place}"))).await.unwrap(), lamp());
        assert_eq!(json.decode_key::<Item>(&deletion(&format!("json{place}"))).unwrap(), lamp());
        assert_eq!(
            protobuf.decode_key::<Item>(&deletion(&format!("shop.Order{place}"))).await.unwrap(),
            lamp()
        );
    }
    // The Kafka driver passes a key as text if it is valid UTF-8.
    let as_text = tombstone().with_header("windlass-key", "\0\0\0\0\x01\x08lamp\x04");
    assert_eq!(avro.decode_key::<Item>(&as_text).await.unwrap(), lamp());
}

#[tokio::test]
async fn a_key_that_cannot_be_decoded_names_the_cause() {
    let codec = Server::start().await.avro();
    assert_invalid(codec.decode_key::<Item>(&record("avro")).await, "has no key");
    let plain = with_key(tombstone(), &Message::new("customer-7"));
    assert_invalid(
        codec.decode_key::<Item>(&plain).await,
        "the key does not start with a Confluent Schema Registry id",
    );
    let long = with_key(tombstone(), &Message::new(42_i64.to_be_bytes().to_vec()));
    assert_invalid(codec.decode_key::<Item>(&long).await, "looks like a plain number");
    let unknown = with_key(tombstone(), &framed(77, b""));
    assert_fails(codec.decode_key::<Item>(&unknown).await, ErrorKind::NotFound, "schema 77");
}
