//! The limits, the waits for a connection, the batches and the ids of publishes, for all drivers.

#[cfg(any(feature = "postgres", feature = "sqs"))]
pub(in crate::drivers) mod batcher;
#[cfg(any(feature = "nats", feature = "sqs"))]
pub(in crate::drivers) mod deduplication;
#[cfg(any(feature = "_socket", feature = "kafka"))]
pub(in crate::drivers) mod gate;
#[cfg(any(feature = "_socket", feature = "kafka"))]
pub(in crate::drivers) mod line;
#[cfg(any(feature = "_socket", feature = "kafka", feature = "postgres", feature = "sqs"))]
mod outage;
#[cfg(any(feature = "_socket", feature = "kafka", feature = "postgres", feature = "sqs"))]
pub(in crate::drivers) mod outcome;
#[cfg(any(
    feature = "bullmq",
    feature = "nats",
    feature = "postgres",
    feature = "redis",
    feature = "sqlite"
))]
pub(in crate::drivers) mod schedules;
pub(in crate::drivers) mod size;
#[cfg(any(feature = "_socket", feature = "kafka"))]
pub(in crate::drivers) mod window;
