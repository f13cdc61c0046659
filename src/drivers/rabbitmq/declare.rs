//! Creates and deletes exchanges, queues and bindings over AMQP 0-9-1.

pub(super) mod declarer;
mod object;
mod topology;
