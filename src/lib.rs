//! Runs async handlers for messages from RabbitMQ, Kafka, NATS, PostgreSQL, Redis, BullMQ, Amazon SQS or a SQLite file, with
//! the same code.
//!
//! A message is deleted when its handler succeeds, retried when it fails, and dead-lettered when retries do not help.
//! If your program crashes, stops or loses its connection, its unfinished messages stay with the broker. A message can arrive
//! twice, so handlers must [be idempotent](guide::idempotency).
//!
//! ```no_run
//! # #[cfg(feature = "json")]
//! # mod example {
//! use windlass::{Context, HandlerError, Message, QueueConsumer};
//!
//! // Payloads are JSON. A message that does not match this type is dead-lettered.
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct Order {
//!     id: u64,
//!     item: String,
//! }
//!
//! async fn ship(order: Order, context: Context) -> Result<(), HandlerError> {
//!     if order.item.is_empty() {
//!         return Err(HandlerError::terminal("nothing to ship")); // dead-lettered at once
//!     }
//!     // After any other error, the message is retried, and in the end dead-lettered.
//!     tokio::fs::write(format!("label-{}.txt", order.id), &order.item).await?;
//!     println!("shipped a {} (attempt {})", order.item, context.attempt());
//!     Ok(()) // deleted from the queue
//! }
//!
//! #[tokio::main]
//! async fn main() -> anyhow::Result<()> {
//!     tracing_subscriber::fmt().with_env_filter("info,lapin=off").init(); // retries, dead letters, outages
//!
//!     // Or amqp://, kafka://, nats://, postgres://, redis://, bullmq:// or sqs://
//!     let broker = windlass::open("sqlite://queue.db").await?;
//!     broker.create_queue("orders").await?; // and "orders.dlq", for its dead letters
//!     broker.publish("orders", Message::json(&Order { id: 7, item: "lamp".into() })?).await?;
//!
//!     let source = broker.source("orders").await?;
//!     QueueConsumer::new(source, ship)
//!         .max_concurrent(16)
//!         .run(windlass::shutdown_signal()) // until Ctrl-C or SIGTERM
//!         .await?;
//!     Ok(())
//! }
//! # }
//! # fn main() {}
//! ```
//!
//! # Where to start
//!
//! The [manual](guide) begins with the [concepts](guide::concepts) and [a first consumer](guide::first_consumer). Most
//! services need only these types:
//!
//! - [`open`] or a [`Connector`] connects to a [`Broker`], which creates queues and publishes each [`Message`].
//! - A [`QueueConsumer`] runs your handler for the messages of a [`MessageSource`], and a [`ConsumerHandle`] controls it.
//! - A handler gets its payload and a [`Context`], and fails with a [`HandlerError`].
//!
//! # Modules by task
//!
//! | to | use |
//! |---|---|
//! | connect and publish | [`connection`], [`broker`], [`message`], [`error`] |
//! | declare exchanges, queues and bindings on RabbitMQ | [`topology`] |
//! | encode typed payloads | [`queue`], [`codec`] |
//! | handle messages | [`consumer`], [`handler`], [`router`], [`backoff`] |
//! | publish on a schedule, or in your own transaction | [`schedule`], [`transaction`] |
//! | write your own loop | [`deliveries`], [`source`] |
//! | make each effect happen once | [`inbox`], [`outbox`] |
//! | test without a server | [`memory`], [`clock`], [`crash_test`] |
//! | monitor consumers and queues | [`metrics`], [`overview`], [`dashboard`] |
//! | repair and export messages | [`dead_letters`], [`live`], [`json_lines`] |
//! | use what only one broker has | [`rabbitmq`], [`amqp10`], [`admin`], [`kafka`], [`nats`], [`postgres`], [`sqlite`], [`redis`], [`bullmq`], [`sqs`] |
//! | add a broker | [`source`], [`engine`], [`conformance`] |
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
//! | `schedule` | no | cron and interval schedules: `Schedule` |
//! | `sqlx` | no | publishing in a [transaction] of sqlx 0.9 |
//! | `tower` | no | a `tower::Service` as a handler: `handler::service` |
//! | `metrics` | no | consumer metrics: `metrics::recorder` |
//! | `opentelemetry` | no | OpenTelemetry trace contexts in message headers: `trace_context_layer!` |
//! | `admin` | no | creating the queues and the user of a service on RabbitMQ: `admin` |
//! | `serde` | yes | settings and options from a configuration file |
//! | `schemars` | no | their JSON schemas |
//! | `dashboard` | no | queues and dead letters in a browser, as an axum router: `dashboard` |
//! | `cli` | no | the [CLI](guide::on_call); add `kafka` to use it with Kafka |
//! | `crash-test` | no | tests of your service with duplicates and crashes: [`crash_test`] |
//! | `conformance` | no | tests for your own source or driver: `conformance` |
//!
// A module whose feature is disabled has no page, so its link leads to the table of features.
#![cfg_attr(not(feature = "admin"), doc = " [`admin`]: #features")]
#![cfg_attr(not(feature = "amqp10"), doc = " [`amqp10`]: #features")]
#![cfg_attr(not(feature = "bullmq"), doc = " [`bullmq`]: #features")]
#![cfg_attr(not(feature = "conformance"), doc = " [`conformance`]: #features")]
#![cfg_attr(not(feature = "dashboard"), doc = " [`dashboard`]: #features")]
#![cfg_attr(not(feature = "kafka"), doc = " [`kafka`]: #features")]
#![cfg_attr(not(feature = "metrics"), doc = " [`metrics`]: #features")]
#![cfg_attr(not(feature = "nats"), doc = " [`nats`]: #features")]
#![cfg_attr(not(feature = "postgres"), doc = " [`postgres`]: #features")]
#![cfg_attr(not(feature = "rabbitmq"), doc = " [`rabbitmq`]: #features")]
#![cfg_attr(not(feature = "redis"), doc = " [`redis`]: #features")]
#![cfg_attr(not(feature = "schedule"), doc = " [`schedule`]: #features")]
#![cfg_attr(not(feature = "sqlite"), doc = " [`sqlite`]: #features")]
#![cfg_attr(not(feature = "sqs"), doc = " [`sqs`]: #features")]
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
#[cfg_attr(not(feature = "crash-test"), path = "crash_test/disabled.rs")]
pub mod crash_test;
#[cfg(test)]
mod defaults_page;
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
#[cfg(feature = "json")]
pub mod router;
#[cfg(feature = "schedule")]
pub mod schedule;
pub mod source;
#[doc(hidden)]
pub mod text;
pub mod topology;
#[cfg(any(feature = "json", feature = "postgres", feature = "sqlite"))]
pub mod transaction;
mod warnings;

#[doc(inline)]
pub use broker::Broker;
#[doc(inline)]
pub use consumer::{BatchConsumer, ConsumerHandle, Consumers, QueueConsumer, run, shutdown_signal};
#[doc(inline)]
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
#[doc(inline)]
pub use error::{Error, ErrorKind, Result};
#[doc(inline)]
pub use handler::{BatchContext, Context, Handler, HandlerError};
#[doc(inline)]
pub use message::Message;
pub use open::{ConnectRequest, Connector, open, register_scheme};
#[cfg(feature = "dashboard")]
pub use operations::dashboard;
#[cfg(feature = "json")]
pub use operations::json_lines;
// Only for the CLI, which is a separate crate.
#[doc(hidden)]
pub use operations::transfer;
pub use operations::{dead_letters, live, overview};
#[doc(inline)]
pub use queue::{Queue, Topic};
#[cfg(feature = "json")]
#[doc(inline)]
pub use router::Router;
#[cfg(feature = "schedule")]
#[doc(inline)]
pub use schedule::Schedule;
#[doc(inline)]
pub use source::MessageSource;
