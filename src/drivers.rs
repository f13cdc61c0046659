//! One module for each broker, and the parts that they share. No driver imports another.
//!
//! The modules are public at the top of the crate. So each log names its target, such as `windlass::redis`.
//! `contract` describes the shape of a driver.

// Each driver shows its page of the manual, which also links to items of optional features.
#![cfg_attr(
    not(all(
        feature = "cli",
        feature = "conformance",
        feature = "crash-test",
        feature = "kafka",
        feature = "metrics",
        feature = "schedule"
    )),
    allow(rustdoc::broken_intra_doc_links)
)]

// The shared parts.
mod calls;
pub(crate) mod connecting;
pub(crate) mod contract;
#[cfg(any(feature = "bullmq", feature = "kafka", feature = "nats", feature = "redis", feature = "sqlite"))]
mod escaping;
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
