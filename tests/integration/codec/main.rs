//! Tests of Protobuf and of the codecs for Confluent's Schema Registry, with records from its serializers for Python.

#![allow(clippy::unwrap_used, clippy::expect_used)]

mod apicurio;
mod avro;
mod consumers;
mod contexts;
mod json;
mod keys;
mod lookups;
mod protobuf;
mod server;
mod settings;
#[cfg(feature = "all")]
mod tools;
mod viewer;

use std::fmt::Debug;
use std::io::Write;
use std::sync::LazyLock;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use windlass::codec::Codec;
use windlass::error::{BoxError, Chain};
use windlass::message::HeaderValue;
use windlass::{ErrorKind, Message};
use windlass_integration as support;

/// The output of `fixtures/generate.py`.
static FIXTURES: LazyLock<Value> =
    LazyLock::new(|| serde_json::from_str(include_str!("fixtures/records.json")).unwrap());

#[derive(Clone, PartialEq, Serialize, Deserialize, prost::Message)]
struct Item {
    #[prost(string, tag = "1")]
    item: String,
    #[prost(uint32, tag = "2")]
    count: u32,
}

fn lamp() -> Item {
    Item { item: "lamp".into(), count: 2 }
}

/// Returns a record of the fixtures.
fn record(name: &str) -> Message {
    let bytes = |hex: &Value| -> Vec<u8> {
        let hex = hex.as_str().unwrap();
        (0..hex.len())
            .step_by(2)
            .map(|start| u8::from_str_radix(&hex[start..start + 2], 16).unwrap())
            .collect()
    };
    let record = &FIXTURES["records"][name];
    let message = Message::new(bytes(&record["body"]));
    match record.get("__value_schema_id") {
        Some(id) => message.with_header("__value_schema_id", HeaderValue::Bytes(bytes(id).into())),
        None => message,
    }
}

fn framed(id: u32, payload: &[u8]) -> Message {
    Message::new([&[0][..], &id.to_be_bytes(), payload].concat())
}

fn tombstone() -> Message {
    Message::new("").with_header("windlass-tombstone", true)
}

fn with_key(message: Message, key: &Message) -> Message {
    message.with_header("windlass-key", HeaderValue::Bytes(key.body().clone()))
}

fn assert_tombstone(message: &Message) {
    assert_eq!((message.body(), message.headers()), (tombstone().body(), tombstone().headers()));
}

fn gzipped(message: Message) -> Message {
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(message.body()).unwrap();
    message.with_body(gzip.finish().unwrap()).with_content_encoding("gzip")
}

async fn decode<T>(codec: &impl Codec<T>, message: &Message) -> Result<T, BoxError> {
    support::bounded("decoding", codec.decode_async(message)).await
}

/// Checks that an error has this text, and would dead-letter its message at once.
#[track_caller]
fn assert_invalid<T: Debug>(result: Result<T, impl Into<BoxError>>, part: &str) {
    let error = result.map_err(Into::into).unwrap_err();
    let kind = error.downcast_ref::<windlass::Error>().map_or(ErrorKind::Invalid, windlass::Error::kind);
    assert!(kind == ErrorKind::Invalid && error.to_string().contains(part), "{}", Chain(&*error));
}

/// Checks that an error has this kind and this text.
#[track_caller]
fn assert_fails<T: Debug>(result: Result<T, impl Into<BoxError>>, kind: ErrorKind, part: &str) {
    let error = result.map_err(Into::into).unwrap_err().downcast::<windlass::Error>().unwrap();
    assert!(error.kind() == kind && error.to_string().contains(part), "{error:?}");
}
