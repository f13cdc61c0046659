//! Records as JSON for people.

use serde_json::{Value, json};
use windlass::codec::RecordViewer;

use crate::server::Server;
use crate::{Item, assert_invalid, framed, lamp, record};

#[tokio::test]
async fn avro_and_json_are_shown_and_protobuf_is_named() {
    let viewer = RecordViewer::new(&Server::start().await.registry()).unwrap();
    let all: Value = serde_json::from_str(&viewer.body(&record("avro types")).await.unwrap()).unwrap();
    assert_eq!(
        json!([all["price"], all["day"], all["weight"], all["data"]]),
        json!(["-12.50", "1969-12-31", "inf", [0, 255]])
    );
    assert_eq!(serde_json::from_str::<Item>(&viewer.body(&record("json")).await.unwrap()).unwrap(), lamp());
    assert_invalid(viewer.body(&record("shop.Order")).await, "is Protobuf");
}

#[tokio::test]
async fn a_small_body_cannot_grow_without_a_limit() {
    let server = Server::start().await;
    let item =
        json!({ "type": "record", "name": "R", "fields": [{ "name": "a".repeat(2_000), "type": "null" }] });
    let id = server.add("own", &json!({ "type": "array", "items": item }));
    let viewer = RecordViewer::new(&server.registry()).unwrap();
    assert_invalid(viewer.body(&framed(id, b"\xfe\x7f\0")).await, "bytes when converted to JSON");
}
