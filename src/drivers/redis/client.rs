//! The Redis client that the Streams and BullMQ drivers share, on top of the `redis` crate's multiplexed connection.
//!
//! From the bottom up: a [`session`] is one socket, [`servers`] opens sessions to the right server, and a
//! [`connection`] routes commands to them and reconnects. [`sender`] publishes on a connection, and [`listener`] blocks
//! on one.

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
