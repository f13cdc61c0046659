//! The parts that drivers share.

// Each driver uses only some of them.
#![cfg_attr(not(feature = "cli"), allow(dead_code, unused_imports, unused_macros))]

#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
pub(crate) mod amqp;
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
pub(crate) mod amqp_url;
pub(crate) mod backend;
#[cfg(any(feature = "postgres", feature = "sqs"))]
pub(crate) mod batcher;
#[cfg(any(feature = "nats", feature = "sqs"))]
pub(crate) mod deduplication;
pub(crate) mod dialer;
pub(crate) mod driver;
pub(crate) mod endpoint;
pub(crate) mod exclusive;
pub(crate) mod facts;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
#[cfg(any(feature = "kafka", feature = "sqlite"))]
pub(crate) mod logs;
#[cfg(any(feature = "bullmq", feature = "kafka"))]
pub(crate) mod memo;
#[cfg(any(feature = "amqp10", feature = "rabbitmq"))]
pub(crate) mod pushed;
#[cfg(feature = "_network")]
pub(crate) mod reconnect;
#[cfg(any(feature = "bullmq", feature = "redis"))]
pub(crate) mod redis;
pub(crate) mod retention;
pub(crate) mod size;
#[cfg(feature = "_network")]
pub(crate) mod socket;
#[cfg(feature = "_network")]
pub(crate) mod tls;
pub(crate) mod url;
#[cfg(feature = "_network")]
pub(crate) mod window;
