//! The connection to Redis, for the drivers that keep their queues there.

mod argument_limit;
pub(crate) mod connection;
mod digest;
pub(crate) mod errors;
pub(crate) mod listener;
pub(crate) mod lua;
pub(crate) mod options;
mod order;
mod progress;
mod replicas;
mod search;
pub(crate) mod sender;
mod sentinels;
pub(crate) mod servers;
pub(crate) mod session;
pub(crate) mod startup;

const LOG: &str = "windlass::redis";
