//! Finds out over AMQP 0-9-1 what type a queue has, whether it works, and which messages it holds.

pub(super) mod checks;
mod keyed;
mod priorities;
pub(super) mod profile;
mod wait_queues;
