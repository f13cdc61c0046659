//! Runs async handlers for messages from RabbitMQ, Kafka, NATS, PostgreSQL, Redis, BullMQ, Amazon SQS or a SQLite file, with
//! the same code.
//!
//! A message is deleted when its handler succeeds, retried when it fails, and dead-lettered when retries do not help.
//! If your program crashes, stops or loses its connection, no message is lost. A message can arrive twice, so handlers
//! must [tolerate that](guide::once).
//!
//! ```no_run
//! # #[cfg(feature = "json")]
//! # mod example {
//! use windlass::{Context, HandlerError, QueueConsumer};
//!
//! #[derive(serde::Deserialize)]
//! struct Order {
//!     item: String,
//!     count: u32,
//! }
//!
//! async fn ship(order: Order, context: Context) -> Result<(), HandlerError> {
//!     if order.count == 0 {
//!         return Err(HandlerError::terminal("nothing to ship")); // dead-lettered at once
//!     }
//!     println!("{} x {} (attempt {})", order.count, order.item, context.attempt());
//!     Ok(()) // deleted from the queue
//! }
//!
//! #[tokio::main]
//! async fn main() -> windlass::Result<()> {
//!     let broker = windlass::open("sqlite://queue.db").await?; // or amqp://, kafka://, nats://, postgres://, redis://, …
//!     broker.create_queue("orders").await?;
//!     broker.publish("orders", r#"{"item": "lamp", "count": 2}"#).await?;
//!
//!     let source = broker.source("orders").await?;
//!     // Runs until Ctrl-C or SIGTERM.
//!     QueueConsumer::new(source, ship).max_concurrent(16).run(windlass::shutdown_signal()).await?;
//!     Ok(())
//! }
//! # }
//! # fn main() {}
//! ```
//!
//! Start with the [concepts](guide::concepts). [`guide`] lists all pages of the manual.
//!
//! # Modules
//!
//! | module | for |
//! |---|---|
//! | [`consumer`] | running handlers: limits, batches, retries, pauses, shutdown, events |
//! | [`handler`] | writing handlers, and policies around them |
//! | `router` | several kinds of message in one queue |
//! | [`deliveries`] | a plain loop instead of a handler |
//! | [`inbox`], `outbox` | each effect once: recognizing duplicates, and publishing with a transaction |
//! | [`dead_letters`] | counting, listing, redriving and purging dead letters |
//! | [`live`] | listing and repairing the messages that wait in a queue |
//! | [`overview`], [`transfer`], `json_lines`, `dashboard` | counting all queues, their metrics, moving messages, files of messages, and a view in the browser |
//! | [`broker`] | publishing, creating and binding queues |
//! | [`connection`] | settings, certificates, credentials and connection events |
//! | [`message`], [`error`] | messages with their headers, and errors |
//! | [`queue`], [`codec`] | typed queues and their payloads |
//! | [`memory`], [`clock`] | tests without a broker and without sleeps |
//! | [`crash_test`] | finding out if a handler survives duplicates and crashes |
//! | [`source`] | receiving and settling messages without a consumer, and writing your own source |
//! | [`engine`] | writing a driver for another broker |
//! | `rabbitmq`, `amqp10`, `kafka`, `nats`, `postgres`, `sqlite`, `redis`, `bullmq`, `sqs` | the settings and limits of each broker |
//! | `admin` | creating the queues of a service on RabbitMQ before it connects |
//!
//! # Features
//!
//! | feature | default | for |
//! |---|---|---|
//! | `json` | yes | JSON payloads: [`QueueConsumer::new`], `Router` and `json_lines` |
//! | `gzip`, `zstd`, `lz4` | no | [compressed](codec#compression) payloads; `gzip` includes deflate |
//! | `protobuf` | no | Protobuf payloads, with prost: `codec::Protobuf` |
//! | `confluent-avro`, `confluent-json`, `confluent-protobuf` | no | payloads whose schemas are in Confluent's Schema Registry: `codec::SchemaRegistry` |
//! | `rabbitmq`, `amqp10`, `kafka`, `nats`, `postgres`, `sqlite`, `redis`, `bullmq`, `sqs` | no | the broker in the module of the same name |
//! | `tower` | no | a `tower::Service` as a handler: `handler::service` |
//! | `metrics` | no | metrics of consumers: `metrics::recorder` |
//! | `otel` | no | trace contexts of OpenTelemetry in message headers |
//! | `admin` | no | creating the queues and the user of a service on RabbitMQ: `admin` |
//! | `serde` | yes | settings and options from a configuration file |
//! | `schemars` | no | their JSON schemas; `schema` also turns on `rabbitmq` |
//! | `dashboard` | no | queues and dead letters in a browser, as a router for axum: `dashboard` |
//! | `cli` | no | the program `windlass`, for queues and dead letters |
//! | `conformance` | no | tests for your own source or driver: `conformance` |

#![cfg_attr(docsrs, feature(doc_cfg))]
#![cfg_attr(not(feature = "kafka"), forbid(unsafe_code))]

#[cfg(feature = "admin")]
pub mod admin;
pub mod backoff;
pub mod broker;
pub mod clock;
pub mod codec;
#[cfg(feature = "conformance")]
pub mod conformance;
pub mod connection;
pub mod consumer;
pub mod crash_test;
pub mod deliveries;
mod drivers;
pub mod engine;
pub mod error;
#[cfg(feature = "metrics")]
mod exporters;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
#[cfg(all(any(doc, doctest), feature = "json"))]
pub mod guide;
pub mod handler;
pub mod inbox;
pub mod message;
#[cfg(feature = "metrics")]
pub mod metrics;
mod network;
mod open;
mod operations;
#[cfg(any(feature = "json", feature = "postgres", feature = "sqlite"))]
pub mod outbox;
mod precompiled;
pub mod queue;
mod renamed;
#[cfg(feature = "json")]
pub mod router;
pub mod source;

pub use broker::Broker;
pub use consumer::{BatchConsumer, ConsumerHandle, Consumers, QueueConsumer, run, shutdown_signal};
pub use deliveries::MessageSourceExt;
#[cfg(feature = "amqp10")]
pub use drivers::amqp10;
#[cfg(feature = "bullmq")]
pub use drivers::bullmq;
#[cfg(feature = "kafka")]
pub use drivers::kafka;
pub use drivers::memory;
#[cfg(feature = "nats")]
pub use drivers::nats;
#[cfg(feature = "postgres")]
pub use drivers::postgres;
#[cfg(feature = "rabbitmq")]
pub use drivers::rabbitmq;
#[cfg(feature = "redis")]
pub use drivers::redis;
#[cfg(feature = "sqlite")]
pub use drivers::sqlite;
#[cfg(feature = "sqs")]
pub use drivers::sqs;
pub use error::{Error, ErrorKind, Result};
pub use handler::{BatchContext, Context, HandlerError};
pub use message::Message;
pub use open::{ConnectRequest, Connector, open, register_scheme};
#[cfg(feature = "dashboard")]
pub use operations::dashboard;
#[cfg(feature = "json")]
pub use operations::json_lines;
pub use operations::{dead_letters, live, overview, transfer};
pub use queue::{Queue, Topic};
#[doc(hidden)]
#[allow(deprecated)]
pub use renamed::{NackReason, QueueFamily};
#[cfg(feature = "json")]
pub use router::Router;
pub use source::MessageSource;

/// Runs the code of the README as a test.
#[cfg(all(doctest, feature = "json"))]
#[doc = include_str!("../README.md")]
#[derive(Debug)]
pub struct Readme;
