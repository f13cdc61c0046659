//! Contexts of a registry, in which the same id or subject stands for different schemas.

use serde_json::{Value, json};
use windlass::codec::{Codec, ConfluentAvro, ConfluentJson, ConfluentProtobuf};

use crate::server::Server;
use crate::{Item, assert_invalid, decode, framed, lamp, record};

/// Returns the fields of schema 1 in the opposite order.
fn swapped() -> Value {
    let fields = json!([{ "name": "count", "type": "int" }, { "name": "item", "type": "string" }]);
    json!({ "type": "record", "name": "Order", "fields": fields })
}

#[tokio::test]
async fn a_codec_writes_and_reads_in_the_context_of_its_subject() {
    let server = Server::start().await;
    let default = server.avro();
    assert_eq!(decode::<Item>(&default, &record("avro")).await.unwrap(), lamp());
    let registered = default.with_schema(":.staging:pay-value", &swapped().to_string()).await.unwrap();
    for codec in [registered, default.with_latest_schema(":.staging:pay-value").await.unwrap()] {
        let message = codec.encode(&lamp()).unwrap();
        assert_eq!(message.body(), framed(1, b"\x04\x08lamp").body());
        assert_eq!(decode::<Item>(&codec, &message).await.unwrap(), lamp());
    }
    assert_eq!(server.state().requests[3], "GET /schemas/ids/1?subject=%3A.staging%3Apay-value");
    assert_eq!(decode::<Item>(&default, &record("avro")).await.unwrap(), lamp());
}

#[tokio::test]
async fn json_and_protobuf_use_the_context_of_their_subject() {
    let registry = Server::start().await.registry();
    let json = ConfluentJson::new(&registry).unwrap();
    let json = json.with_schema(":.staging:json", r#"{"minimum": 1}"#).await.unwrap();
    assert_invalid(json.encode(&0), "does not match schema 1");
    let protobuf = ConfluentProtobuf::new(&registry, "Item").unwrap();
    let protobuf = protobuf.with_schema(":.staging:proto", "message Item {}").await.unwrap();
    assert_eq!(decode::<Item>(&protobuf, &protobuf.encode(&lamp()).unwrap()).await.unwrap(), lamp());
}

#[tokio::test]
async fn a_reference_is_in_the_context_of_the_schema_that_has_it() {
    let server = Server::start().await;
    server.add(":.staging:orders-value", &swapped());
    for (subject, target) in [(":.staging:inner", "orders-value"), ("outer", ":.staging:inner")] {
        let references = json!([{ "name": "Order", "subject": target, "version": 1 }]);
        let id = server.state().add(subject, json!({ "schema": "\"Order\"", "references": references }));
        let codec = server.avro().with_latest_schema(subject).await.unwrap();
        let message = framed(id, b"\x04\x08lamp");
        assert_eq!(codec.encode(&lamp()).unwrap().body(), message.body());
        assert_eq!(decode::<Item>(&codec, &message).await.unwrap(), lamp());
    }
}

#[tokio::test]
async fn a_consumer_names_its_context_without_a_subject() {
    let server = Server::start().await;
    let message = framed(server.add(":.staging:orders-value", &swapped()), b"\x04\x08lamp");
    for name in [".staging", "staging"] {
        let codec = ConfluentAvro::new(&server.registry().context(name)).unwrap();
        assert_eq!(decode::<Item>(&codec, &message).await.unwrap(), lamp());
        let codec = codec.with_latest_schema("orders-value").await.unwrap();
        assert_eq!(codec.encode(&lamp()).unwrap().body(), message.body());
    }
}
