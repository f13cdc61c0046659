//! Finds out over AMQP 0-9-1 what type a queue has, whether it works, and which messages it holds.

pub(super) mod checks;
mod keyed;
pub(super) mod profile;
pub(super) mod priorities;
