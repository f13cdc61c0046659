//! Consumes over AMQP 0-9-1: the driver of one queue, with its channel, its prefetch and its acks.

pub(super) mod acks;
pub(super) mod driver;
mod failing_marker;
mod log_growth;
mod consumer_mode;
mod planner;
pub(super) mod requeues;
mod retry_marker;
mod subscription;
