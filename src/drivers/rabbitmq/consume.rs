//! Consumes over AMQP 0-9-1: the driver of one queue, with its channel, its prefetch and its acks.

pub(super) mod acks;
mod consumer_tag;
mod crash_marker;
pub(super) mod driver;
mod failing_marker;
mod last_deliveries;
mod log_growth;
mod ownership;
mod prefetch;
pub(super) mod requeues;
mod retry_marker;
mod subscription;
pub(super) mod topic;
