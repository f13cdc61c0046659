//! The drivers that keep their queues on Redis or Valkey: Redis Streams and BullMQ, and the client that they share.

#[cfg(feature = "bullmq")]
pub mod bullmq;
mod client;
#[cfg(feature = "redis")]
pub mod streams;
