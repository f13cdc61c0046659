//! Creates and converts keyed queues. `scripts/keyed/state.lua` has the design.

pub(super) mod browse;
pub(super) mod handover;

use std::time::Duration;

use bytes::Bytes;
use redis::cmd;

use super::idle::ForecastReply;
use super::queue::Queue;
use super::scripts;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::redis::client::errors::is_denial;
use crate::error::{Error, ErrorKind, Result};

const CONVERT: &str = "convert queue";

const CONVERT_SHARED: &str = "cannot convert a stream that has consumer groups other than `windlass` or was created \
                      by another application; create a new keyed queue, and move the messages to it";
const CONVERT_BUSY: &str = "the queue was not converted, because messages were still in flight; stop the consumers, \
                    or try again with a longer `lease_ms` in the URL";

/// The pause while a conversion waits for the messages in flight.
const CONVERT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The limit, true if messages wait for their keys, the entries as MessagePack, the lease of each, the outlook if no
/// ready message is left, and the results of the acks.
pub(super) type KeyedFetched = (u32, bool, Bytes, Vec<Bytes>, Option<ForecastReply>, Vec<bool>);

/// Names the further access rules of a keyed queue. A server may not say which command a script was denied.
pub(super) fn explain_keyed(error: Error) -> Error {
    let Some(denial) = error.message().filter(|_| is_denial(&error)) else { return error };
    let text = format!("{denial}; keyed queues also need `+hdel +hget +hset +zrange +zrangebylex`");
    error.with_message(text)
}

impl Queue {
    pub(super) async fn create_keyed(&self, max_per_key: u32) -> Result<Option<u32>> {
        self.run("create queue", self.script(&scripts::KEYED_CREATE).arg(max_per_key)).await
    }

    pub(super) async fn max_per_key(&self) -> Result<Option<u32>> {
        self.run("find queue", cmd("GET").arg(self.stream.limit())).await
    }

    /// Waits for up to one lease while a keyed queue has messages in flight, because they would be delivered again.
    pub(super) async fn convert(&self, max_per_key: Option<u32>) -> Result<()> {
        let end = after(SystemClock.now(), self.lease + CONVERT_POLL_INTERVAL);
        let script = self.script(&scripts::KEYED_CONVERT).arg(max_per_key.unwrap_or(0)).take();
        let (kind, text) = loop {
            match &*self.run::<String>(CONVERT, &script).await.map_err(explain_keyed)? {
                "done" => return Ok(()),
                "shared" => break (ErrorKind::Unsupported, CONVERT_SHARED),
                _ if SystemClock.now() >= end => break (ErrorKind::Timeout, CONVERT_BUSY),
                _ => SystemClock.sleep(CONVERT_POLL_INTERVAL).await,
            }
        };
        Err(Error::new(kind, CONVERT).with_message(text).with_context("queue", &self.name))
    }
}
