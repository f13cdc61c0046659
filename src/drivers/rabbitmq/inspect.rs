//! Finds out over AMQP 0-9-1 what type and arguments a queue has, whether it is keyed or sorts by priority, and which
//! wait queues it has. `checks` asks the broker, and `profile` has the result.

pub(super) mod checks;
mod keyed;
mod priorities;
pub(super) mod profile;
mod wait_queues;
