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

// The layers, from the top. Each imports only from those above it: `docs/reference/design.md` describes them.
pub mod error;

pub mod clock;

mod precompiled;

pub mod message;

mod network;

pub mod codec;

pub mod source;

pub mod broker;

pub mod handler;

#[cfg(feature = "schedule")]
pub mod schedule;

pub mod consumer;

pub mod transaction;

pub mod engine;

mod drivers;

mod tools;

mod testing;

// The modules that users find at the top of the crate. rustdoc hides those of a public layer in that layer. Only rustdoc may,
// because editors and the hints of the compiler would also leave out their re-exports.
#[doc(inline)]
pub use broker::topology;
#[doc(inline)]
pub use clock::backoff;
#[doc(inline)]
pub use codec::queue;
#[doc(inline)]
pub use consumer::deliveries;
#[cfg(feature = "kafka")]
pub use drivers::kafka;
pub use drivers::memory;
#[cfg(feature = "nats")]
pub use drivers::nats;
#[cfg(feature = "postgres")]
pub use drivers::postgres;
#[cfg(feature = "admin")]
pub use drivers::rabbitmq::admin;
#[cfg(feature = "amqp10")]
pub use drivers::rabbitmq::amqp10;
#[cfg(feature = "rabbitmq")]
pub use drivers::rabbitmq::amqp091 as rabbitmq;
#[cfg(feature = "bullmq")]
pub use drivers::redis::bullmq;
#[cfg(feature = "redis")]
pub use drivers::redis::streams as redis;
#[cfg(feature = "sqlite")]
pub use drivers::sqlite;
#[cfg(feature = "sqs")]
pub use drivers::sqs;
#[cfg(feature = "json")]
#[doc(inline)]
pub use handler::router;
pub use network::connection;
#[cfg(feature = "conformance")]
pub use testing::conformance;
pub use testing::crash_test;
#[cfg(any(test, fuzzing))]
pub use testing::fuzz;
#[cfg(all(any(doc, doctest), feature = "json"))]
pub use testing::guide;
#[cfg(feature = "dashboard")]
pub use tools::dashboard;
#[cfg(feature = "json")]
pub use tools::json_lines;
#[cfg(feature = "metrics")]
pub use tools::metrics;
pub use tools::{dead_letters, live, overview};
#[doc(inline)]
pub use transaction::inbox;
#[cfg(any(feature = "json", feature = "postgres", feature = "sqlite"))]
#[doc(inline)]
pub use transaction::outbox;

// Only for the CLI, which is a separate crate.
#[doc(hidden)]
pub use error::text;
#[doc(hidden)]
pub use tools::transfer;

// The names that most programs use.
#[doc(inline)]
pub use broker::Broker;
#[doc(inline)]
pub use codec::queue::{Queue, Topic};
#[doc(inline)]
pub use consumer::deliveries::MessageSourceExt;
#[doc(inline)]
pub use consumer::{BatchConsumer, ConsumerHandle, Consumers, QueueConsumer, run, shutdown_signal};
pub use drivers::open::{ConnectRequest, Connector, open, register_scheme};
#[doc(inline)]
pub use error::{Error, ErrorKind, Result};
#[cfg(feature = "json")]
#[doc(inline)]
pub use handler::router::Router;
#[doc(inline)]
pub use handler::{BatchContext, Context, Handler, HandlerError};
#[doc(inline)]
pub use message::Message;
#[cfg(feature = "schedule")]
#[doc(inline)]
pub use schedule::Schedule;
#[doc(inline)]
pub use source::MessageSource;
