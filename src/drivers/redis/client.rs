//! The connection to Redis, for the drivers that keep their queues there.

mod argument_limit;
pub(super) mod connection;
mod digest;
pub(super) mod errors;
pub(super) mod listener;
pub(super) mod lua;
pub(super) mod options;
mod order;
mod progress;
mod replicas;
mod search;
pub(super) mod sender;
mod sentinels;
pub(super) mod servers;
pub(super) mod session;
pub(super) mod startup;

const LOG: &str = "windlass::redis";
