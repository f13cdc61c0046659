//! Connects over AMQP 0-9-1: reads the settings, logs in, and keeps connections and their channels open.

pub(super) mod channel;
pub(super) mod config;
pub(super) mod connection;
pub(super) mod count;
pub(super) mod difference;
pub(super) mod errors;
pub(super) mod frame_repair;
pub(super) mod login;
mod peer;
pub(super) mod probes;
mod renewal;

use std::time::Duration;

/// The timeout for one reply from the broker. The heartbeat notices only a broker that is silent altogether.
pub(super) const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout for each step of closing a connection.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
