//! Creates and deletes exchanges, queues and bindings over AMQP 0-9-1.
//!
//! `topology` has the calls of the `Broker`, `declarer` sends declarations, and `object` has the command for one
//! object.

pub(super) mod declarer;
mod object;
mod topology;
