//! Creates and deletes exchanges, queues and bindings over AMQP 0-9-1.

mod creation;
pub(super) mod declarer;
mod deletion;
pub(super) mod difference;
mod object;
mod variants;
