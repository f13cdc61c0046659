//! The codecs for records whose schemas are in Confluent's Schema Registry.

#[cfg(feature = "confluent-avro")]
mod avro;
#[cfg(any(feature = "confluent-avro", feature = "confluent-protobuf"))]
mod cache;
mod client;
mod frame;
#[cfg(feature = "confluent-json")]
mod json;
#[cfg(feature = "confluent-protobuf")]
mod protobuf;
mod schema;
#[cfg(any(feature = "confluent-avro", feature = "confluent-protobuf"))]
mod varint;
#[cfg(feature = "confluent-avro")]
mod viewer;

#[cfg(feature = "confluent-avro")]
pub use avro::ConfluentAvro;
pub use client::SchemaRegistry;
#[cfg(feature = "confluent-json")]
pub use json::ConfluentJson;
#[cfg(feature = "confluent-protobuf")]
pub use protobuf::ConfluentProtobuf;
#[cfg(feature = "confluent-avro")]
pub use viewer::RecordViewer;
