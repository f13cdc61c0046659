//! Creates and converts keyed queues. `scripts/keyed/state.lua` has the design.

pub(super) mod browse;

use std::time::Duration;

use bytes::Bytes;
use redis::cmd;

use super::idle::Reported;
use super::queue::Queue;
use super::{LOG, scripts};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::redis_client::errors::is_denial;
use crate::error::{Error, ErrorKind, Result};

const CONVERT: &str = "convert queue";

/// The pause while a conversion waits for the messages in flight.
const PAUSE: Duration = Duration::from_millis(50);

/// The limit, true if messages wait for their keys, the entries as MessagePack, the lease of each, and the outlook if there
/// are none.
pub(super) type Fetched = (u32, bool, Bytes, Vec<Bytes>, Option<Reported>);

/// Names the further access rules of a keyed queue. A server may not say which command a script was denied.
pub(super) fn explain(error: Error) -> Error {
    match is_denial(&error) {
        true => error.with_context("keyed queues also need", "+hdel +hget +hset +zrangebylex"),
        false => error,
    }
}

impl Queue {
    pub(super) async fn create_keyed(&self, max_per_key: u32) -> Result<Option<u32>> {
        self.run("create queue", self.script(&scripts::KEYED_CREATE).arg(max_per_key)).await
    }

    pub(super) async fn max_per_key(&self) -> Result<Option<u32>> {
        self.run("find queue", cmd("GET").arg(self.stream.limit())).await
    }

    /// A keyed queue first gets one lease for its messages in flight, which would otherwise be delivered again.
    pub(super) async fn convert(&self, max_per_key: Option<u32>) -> Result<()> {
        let end = after(SystemClock.now(), self.lease);
        while !self.try_convert(max_per_key, false).await? {
            if SystemClock.now() >= end {
                tracing::warn!(
                    target: LOG, queue = self.name,
                    "some messages are still in flight after a whole lease, so the conversion delivers them again"
                );
                return self.try_convert(max_per_key, true).await.map(drop);
            }
            SystemClock.sleep(PAUSE).await;
        }
        Ok(())
    }

    /// Returns false if messages in flight prevent it.
    async fn try_convert(&self, max_per_key: Option<u32>, ends_deliveries: bool) -> Result<bool> {
        let script =
            self.script(&scripts::KEYED_CONVERT).arg(max_per_key.unwrap_or(0)).arg(ends_deliveries).take();
        match &*self.run::<String>(CONVERT, &script).await.map_err(explain)? {
            "shared" => Err(Error::new(ErrorKind::Unsupported, CONVERT).with_message(format!(
                "stream {:?} has other groups than `windlass`, or belongs to another program; create a keyed queue, and \
                 move the messages to it",
                self.name
            ))),
            reply => Ok(reply == "done"),
        }
    }
}
