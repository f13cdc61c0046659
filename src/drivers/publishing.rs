//! The limits, the waits for a connection, the batches and the ids of publishes, for all drivers.

#[cfg(any(feature = "postgres", feature = "sqs"))]
pub(crate) mod batcher;
#[cfg(any(feature = "nats", feature = "sqs"))]
pub(crate) mod deduplication;
#[cfg(any(feature = "_socket", feature = "kafka"))]
pub(crate) mod gate;
#[cfg(any(feature = "_socket", feature = "kafka"))]
pub(crate) mod line;
#[cfg(any(feature = "_socket", feature = "kafka", feature = "postgres", feature = "sqs"))]
mod outage;
#[cfg(any(feature = "_socket", feature = "kafka", feature = "postgres", feature = "sqs"))]
pub(crate) mod outcome;
#[cfg(any(
    feature = "bullmq",
    feature = "nats",
    feature = "postgres",
    feature = "redis",
    feature = "sqlite"
))]
pub(crate) mod schedules;
pub(crate) mod size;
#[cfg(any(feature = "_socket", feature = "kafka"))]
pub(crate) mod window;
