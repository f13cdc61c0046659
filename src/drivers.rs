//! One module for each broker, and the parts that they share. No driver imports another.
//!
//! The modules are public at the top of the crate. So each log names its target, such as `windlass::redis`.

pub(crate) mod common;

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
