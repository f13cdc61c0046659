//! Publishes over AMQP 0-9-1, and matches confirms, returned messages and replies to their publishes.

mod channel_table;
pub(super) mod lanes;
mod pool;
pub(super) mod publisher;
mod replies;
mod returns;
