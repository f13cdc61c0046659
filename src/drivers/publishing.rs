//! The limits, the batches and the ids of publishes, for all drivers.

#[cfg(any(feature = "postgres", feature = "sqs"))]
pub(crate) mod batcher;
#[cfg(any(feature = "nats", feature = "sqs"))]
pub(crate) mod deduplication;
pub(crate) mod size;
#[cfg(feature = "_network")]
pub(crate) mod window;
