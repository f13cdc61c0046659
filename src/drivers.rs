//! One folder for each broker, the parts that they share, and `open`, which picks a driver by its URL.
//!
//! No driver imports another one, except that the memory broker imitates RabbitMQ with its `facts`. `shared` describes the
//! shape of a driver. The drivers are public at the top of the crate, so each log names its target, such as `windlass::redis`.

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

#[cfg(feature = "json")]
pub(crate) mod exports;
pub(crate) mod open;
pub(crate) mod shared;

#[cfg(feature = "kafka")]
pub mod kafka;
pub mod memory;
#[cfg(feature = "nats")]
pub mod nats;
#[cfg(feature = "postgres")]
pub mod postgres;
pub(crate) mod rabbitmq;
#[cfg(any(feature = "bullmq", feature = "redis"))]
pub(crate) mod redis;
#[cfg(feature = "sqlite")]
pub mod sqlite;
#[cfg(feature = "sqs")]
pub mod sqs;
