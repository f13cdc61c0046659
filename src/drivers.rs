//! One module for each broker, and the parts that they share. No driver imports another.
//!
//! The modules are public at the top of the crate. So each log names its target, such as `windlass::redis`.
//! `contract` describes the shape of a driver.
//!
//! # Our code beside a library
//!
//! Each stays only while its reason holds. Check the reason again when you update the library.
//!
//! | our code | library | reason |
//! |---|---|---|
//! | the links of AMQP 1.0 | fe2o3-amqp 0.18.4, whose frames and login we use | Its receiver fails if a message crosses a lower credit, as when a busy source pauses. It does not report deliveries that the broker takes back. It also refuses two links with one name, which the management node of RabbitMQ needs. |
//! | the repair of AMQP frames | lapin 4.13.1 | It ends the connection if a name or a property is not UTF-8, if headers are deeply nested, or if two closes of a channel cross. One such message would stop its queue for good. It also logs each expected refusal as an error. |
//! | the routing in a Redis cluster | redis 1.8.5 and 2.0.0-rc.2 | Its client for clusters repeats a command after a lost connection, which duplicates a publish. It redirects each command by itself, so a moving slot reorders publishes. It also opens its own sockets, so it cannot pin a certificate. |
//!
//! `nats/wire.rs`, `codec/confluent/client.rs` and `codec/confluent/avro.rs` have the reasons for three more.

// The shared parts.
pub(crate) mod connecting;
pub(crate) mod contract;
#[cfg(any(feature = "nats", feature = "postgres", feature = "redis", feature = "sqlite"))]
mod exclusive;
#[cfg(feature = "json")]
pub(crate) mod exports;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
#[cfg(any(feature = "bullmq", feature = "kafka"))]
mod memo;
#[cfg(any(feature = "postgres", feature = "sqlite"))]
mod progress;
mod publishing;
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
mod rabbitmq_rules;
#[cfg(any(feature = "bullmq", feature = "redis"))]
mod redis_client;
mod retention;
#[cfg(any(feature = "kafka", feature = "sqlite"))]
mod thread_logs;

// The drivers.
#[cfg(feature = "amqp10")]
pub mod amqp10;
#[cfg(feature = "bullmq")]
pub mod bullmq;
#[cfg(feature = "kafka")]
pub mod kafka;
pub mod memory;
#[cfg(feature = "nats")]
pub mod nats;
#[cfg(feature = "postgres")]
pub mod postgres;
#[cfg(feature = "rabbitmq")]
pub mod rabbitmq;
#[cfg(feature = "redis")]
pub mod redis;
#[cfg(feature = "sqlite")]
pub mod sqlite;
#[cfg(feature = "sqs")]
pub mod sqs;
