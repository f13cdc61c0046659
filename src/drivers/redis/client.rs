//! The connection to Redis, for the drivers that keep their queues there.

pub(super) mod connection;
pub(super) mod errors;
pub(super) mod listener;
pub(super) mod lua;
pub(super) mod options;
pub(super) mod sender;
pub(super) mod servers;
pub(super) mod session;
pub(super) mod startup;

const LOG: &str = "windlass::redis";
