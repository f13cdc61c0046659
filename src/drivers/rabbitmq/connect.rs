//! Connects over AMQP 0-9-1: reads the settings, logs in, and keeps connections and their channels open.

pub(super) mod channel;
pub(super) mod config;
pub(super) mod connection;
pub(super) mod errors;
pub(super) mod frame_repair;
pub(super) mod login;
mod peer;
mod renewal;
pub(super) mod probes;
pub(super) mod difference;
