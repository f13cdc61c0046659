//! Consumes over AMQP 0-9-1: the driver of one queue, with its channel, its prefetch and its acks.

mod acks;
mod consumer_mode;
pub(super) mod driver;
mod failing_marker;
mod log_growth;
mod planner;
mod requeues;
mod retry_marker;
mod subscription;
