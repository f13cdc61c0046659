//! The codecs on a real registry. Apicurio 2.3 has no contexts, so only the mock covers those.

use std::future::ready;
use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use windlass::ErrorKind::NotFound;
use windlass::clock::ControlledClock;
use windlass::codec::{Codec, ConfluentAvro, ConfluentJson, ConfluentProtobuf, RecordViewer, SchemaRegistry};
use windlass::live::WaitingMessages;
use windlass::memory::MemoryBroker;
use windlass::{Context, HandlerError, Message, QueueConsumer};

use crate::support::{Server, bounded, until};
use crate::{Item, assert_fails, assert_invalid, decode, framed, lamp, record, tombstone, with_key};

const API: &str = "/apis/ccompat/v6";

async fn address() -> String {
    static SERVER: OnceCell<Server> = OnceCell::const_new();
    format!("127.0.0.1:{}", SERVER.get_or_init(|| Server::start("APICURIO_SERVER", &[])).await.port())
}

async fn registry(path: &str) -> SchemaRegistry {
    SchemaRegistry::new(format!("http://{}{path}", address().await)).timeout(Duration::from_secs(60))
}

async fn avro() -> ConfluentAvro {
    ConfluentAvro::new(&registry(API).await).unwrap()
}

fn item(name: &str) -> String {
    let fields = json!([{ "name": "item", "type": "string" }, { "name": "count", "type": "int" }]);
    json!({ "type": "record", "name": name, "namespace": "shop", "fields": fields }).to_string()
}

/// Registers a schema with references, which the codecs cannot do.
async fn register(subject: &str, body: &str) {
    let request = format!(
        "POST {API}/subjects/{subject}/versions HTTP/1.0\r\nHost: localhost\r\n\
         Content-Type: application/json\r\nContent-Length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = TcpStream::connect(address().await).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut reply = String::new();
    bounded("the reply", stream.read_to_string(&mut reply)).await.unwrap();
    assert!(reply.contains(" 200 "), "{reply}");
}

#[tokio::test]
#[ignore = "needs Apicurio; see `tests/run long registry`"]
async fn a_wrong_path_postpones_a_record_and_a_missing_schema_costs_an_attempt() {
    for (path, message, text, next_attempt) in [
        ("", record("avro"), API, 1),
        ("/apis/registry/v2", record("avro with header"), API, 1),
        (API, framed(9_999, b""), "does not exist", 2),
        (API, Message::new(vec![1; 20]), "does not support", 2),
    ] {
        let codec = ConfluentAvro::new(&registry(path).await).unwrap();
        assert_fails(codec.record_name(&message).await, NotFound, text);
        let memory = MemoryBroker::with_clock(ControlledClock::new());
        let queue = memory.queue("orders");
        queue.publish(message);
        let ship = |_: Item, _: Context| ready(Ok::<_, HandlerError>(()));
        let consumer = QueueConsumer::with_codec(queue.source(), codec, ship).start().unwrap();
        until("the record is delayed", || ready(queue.stats().delayed == Some(1))).await;
        consumer.stop().await;
        let waiting = WaitingMessages::new(&memory.broker(), "orders").list().await.unwrap();
        assert_eq!(waiting[0].message.attempt(), next_attempt, "{path}: {text}");
    }
}

#[tokio::test]
#[ignore = "needs Apicurio; see `tests/run long registry`"]
async fn records_and_keys_are_read_by_name() {
    let publisher = avro().await.with_schema("cancelled", &item("OrderCancelled")).await.unwrap();
    let message = publisher.encode(&lamp()).unwrap();
    let again = publisher.with_schema("cancelled", &item("OrderCancelled")).await.unwrap();
    assert_eq!(again.encode(&lamp()).unwrap().body(), message.body());
    let codec = avro().await;
    assert_eq!(codec.record_name(&message).await.unwrap().unwrap(), "shop.OrderCancelled");
    assert_invalid(
        decode::<Item>(&codec.require_name("shop.OrderCreated"), &message).await,
        "OrderCancelled",
    );
    assert_eq!(codec.decode_key::<Item>(&with_key(tombstone(), &message)).await.unwrap(), lamp());
    assert_fails(codec.with_latest_schema("gone").await, NotFound, "the subject does not exist");
    assert_invalid(codec.with_schema("broken", "{").await, "correct the schema");
}

#[tokio::test]
#[ignore = "needs Apicurio; see `tests/run long registry`"]
async fn logical_types_survive_the_registry() {
    let schema = json!({ "type": "record", "name": "Row", "fields": [
        { "name": "at", "type": { "type": "long", "connect.name": "io.debezium.time.MicroTimestamp" } },
        { "name": "price", "type": { "type": "bytes", "logicalType": "big-decimal" } },
    ] });
    let row = json!({ "at": "2024-02-29T01:02:03.000004", "price": "12.50" });
    let message = avro().await.with_schema("rows", &schema.to_string()).await.unwrap().encode(&row).unwrap();
    let viewer = RecordViewer::new(&registry(API).await).unwrap();
    assert_eq!(viewer.body(&message).await.unwrap(), row.to_string());
}

#[tokio::test]
#[ignore = "needs Apicurio; see `tests/run long registry`"]
async fn references_are_followed() {
    avro().await.with_schema("line", &item("Line")).await.unwrap();
    let schema =
        json!({ "type": "record", "name": "Parcel", "fields": [{ "name": "line", "type": "shop.Line" }] });
    let references = json!([{ "name": "shop.Line", "subject": "line", "version": 1 }]);
    register("parcels", &json!({ "schema": schema.to_string(), "references": references }).to_string()).await;
    let parcel = json!({ "line": lamp() });
    let message = avro().await.with_latest_schema("parcels").await.unwrap().encode(&parcel).unwrap();
    assert_eq!(decode::<Value>(&avro().await, &message).await.unwrap(), parcel);
}

#[tokio::test]
#[ignore = "needs Apicurio; see `tests/run long registry`"]
async fn json_and_protobuf_are_registered_and_read() {
    let registry = registry(API).await;
    // Apicurio recognizes a JSON Schema by `$schema`.
    let schema =
        json!({ "$schema": "http://json-schema.org/draft-07/schema#", "type": "integer", "minimum": 1 });
    let json =
        ConfluentJson::new(&registry).unwrap().with_schema("counts", &schema.to_string()).await.unwrap();
    assert_invalid(json.encode(&0), "does not match");
    assert_eq!(RecordViewer::new(&registry).unwrap().body(&json.encode(&7).unwrap()).await.unwrap(), "7");

    let schema = r#"syntax = "proto3"; package shop; message Item { string item = 1; uint32 count = 2; }"#;
    let protobuf = ConfluentProtobuf::new(&registry, "shop.Item").unwrap();
    let message = protobuf.with_schema("items", schema).await.unwrap().encode(&lamp()).unwrap();
    assert_eq!(decode::<Item>(&protobuf, &message).await.unwrap(), lamp());
}
