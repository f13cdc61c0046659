//! JSON with a JSON Schema.

use serde_json::json;
use windlass::Message;
use windlass::codec::{Codec, ConfluentJson};

use crate::server::Server;
use crate::{Item, assert_invalid, assert_tombstone, decode, framed, gzipped, lamp, record, tombstone};

fn codec(server: &Server) -> ConfluentJson {
    ConfluentJson::new(&server.registry()).unwrap()
}

#[tokio::test]
async fn records_are_read_without_the_registry() {
    let server = Server::start().await;
    let codec = codec(&server);
    for message in [record("json"), gzipped(record("json")), record("json with header")] {
        assert_eq!(decode::<Item>(&codec, &message).await.unwrap(), lamp());
    }
    assert_invalid(
        decode::<Item>(&codec, &framed(9, br#"{"count": -1}"#)).await,
        "schema 9: count: invalid value: integer, expected",
    );
    assert_invalid(decode::<Item>(&codec, &Message::new("{}")).await, "use a codec such as `Json`");
    assert_eq!(server.requests(), 0);
}

#[tokio::test]
async fn a_payload_is_validated_with_references_and_written_as_python_does() {
    let codec = codec(&Server::start().await).with_latest_schema("json-value").await.unwrap();
    assert_eq!(codec.encode(&lamp()).unwrap().body(), record("json").body());
    assert_invalid(
        codec.encode(&Item { count: 0, ..lamp() }),
        "does not match schema 9: at '/count': the value violates `",
    );
}

#[tokio::test]
async fn a_reference_is_relative_to_the_id_of_the_schema() {
    let server = Server::start().await;
    let schema = json!({ "$id": "https://shop.invalid/v1/counts.json", "items": { "$ref": "count.json" } });
    let references = json!([{ "name": "count.json", "subject": "count", "version": 1 }]);
    server
        .state()
        .add("own", json!({ "schemaType": "JSON", "schema": schema.to_string(), "references": references }));
    let codec = codec(&server).with_latest_schema("own").await.unwrap();
    assert_eq!(codec.encode(&[1]).unwrap().body()[5..], *b"[1]");
    assert_invalid(codec.encode(&[0]), "at '/0'");
}

#[tokio::test]
async fn a_schema_cannot_name_a_file() {
    let file = concat!("file://", env!("CARGO_MANIFEST_DIR"), "/codec/fixtures/records.json");
    let schema = json!({ "$ref": file }).to_string();
    assert_invalid(
        codec(&Server::start().await).with_schema("own", &schema).await,
        "the schema cannot be used",
    );
}

#[tokio::test]
async fn a_tombstone_is_none() {
    let codec = codec(&Server::start().await);
    assert_eq!(decode::<Option<Item>>(&codec, &tombstone()).await.unwrap(), None);
    assert_invalid(decode::<Item>(&codec, &tombstone()).await, "change the handler to take an `Option`");
    assert_tombstone(&codec.encode(&None::<Item>).unwrap());
}
