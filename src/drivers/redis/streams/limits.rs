//! Stores shared rate limits, each in the key `windlass:limit:<name>` and three others of the same hash slot.
//!
//! `limit/reserve.lua` and `limit/pause.lua` do the arithmetic on the server, by its clock, so that all processes
//! agree. "Slot" also names a reserved time for a call here, as in [`Reservation`].

use std::sync::Arc;

use redis::cmd;

use super::names::Stream;
use super::scripts;
use crate::broker::backend::{Grant, Pause, Reservation};
use crate::drivers::redis::client::connection::Connection;
use crate::error::Result;

pub(super) struct Limits {
    /// A slot is valid only briefly, so its request must not wait behind a publish.
    pub(super) connection: Arc<Connection>,
    in_cluster: bool,
}

impl Limits {
    pub(super) fn new(connection: Arc<Connection>, in_cluster: bool) -> Self {
        Self { connection, in_cluster }
    }

    /// Returns the keys of the last slot, the pause, the last interval and the burst.
    fn keys(&self, name: &str) -> [String; 4] {
        let Stream { key, prefix, .. } = Stream::at(&format!("windlass:limit:{name}"), self.in_cluster);
        [key, format!("{prefix}.pause"), format!("{prefix}.interval"), format!("{prefix}.burst")]
    }

    pub(super) async fn reserve(&self, name: &str, request: Reservation) -> Result<Grant> {
        let keys = self.keys(name);
        // A request without a burst must not refill that of another process.
        let keys = if request.extra > 0 { &keys[..] } else { &keys[..3] };
        let mut script = cmd("EVAL");
        script.arg(&*scripts::LIMIT_RESERVE).arg(keys.len()).arg(keys);
        script.arg(request.calls).arg(request.interval).arg(request.extra);
        script.arg(request.refund.length).arg(request.refund.end).arg(Reservation::HORIZON);
        let reply = self.connection.run(Reservation::OPERATION, &keys[0], &script).await;
        let (now, first, spaced, at_once, paused_until, last_interval) =
            reply.map_err(|error| error.with_context("key", keys.join(" ")))?;
        Ok(Grant { now, first, spaced, at_once, paused_until, last_interval })
    }

    pub(super) async fn pause(&self, name: &str, request: Pause) -> Result<i64> {
        // Consumers can read the pause only if both keys have one slot.
        let [slot_key, key, ..] = self.keys(name);
        let mut script = cmd("EVAL");
        script.arg(&*scripts::LIMIT_PAUSE).arg(2).arg(&key).arg(slot_key);
        match request {
            Pause::Read => script.arg("read"),
            Pause::Extend(length) => script.arg("extend").arg(length),
            Pause::End => script.arg("end"),
        };
        let left = self.connection.run(Reservation::OPERATION, &key, &script).await;
        left.map_err(|error| error.with_context("key", &key))
    }
}
