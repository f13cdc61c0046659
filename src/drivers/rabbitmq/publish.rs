//! Publishes over AMQP 0-9-1, and matches confirms, returned messages and replies to their publishes.
//!
//! `publisher` is the entry. A *lane* is the stream of messages to one target, with its own channel and its own window
//! of unconfirmed messages. `lanes` assigns each message to one, and `pool` and `channel_table` provide the channels.

mod channel_table;
pub(super) mod lanes;
mod pool;
pub(super) mod publisher;
mod replies;
mod returns;
