//! Waits for new stream entries with a blocking `XREAD`, on a separate connection.
//!
//! `XREAD` consumes nothing, so an idle source uses it only to learn when to fetch again.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::{Mutex, MutexGuard};
use redis::{FromRedisValue, Value, cmd};

use super::connection::Connection;
use super::lua::milliseconds;
use super::session::{REPLY_TIMEOUT, Request};
use crate::error::Result;

/// The time for which one read blocks. A check follows each one, so this is also the time between two checks.
pub(crate) const BLOCK_TIME: Duration = Duration::from_secs(5);

/// The time between two fetches of a source that listens and notices nothing.
pub(crate) const FALLBACK_POLL_INTERVAL: Duration = Duration::from_secs(300);

/// An `XREAD`. Its result is true if it has found an entry.
type Read = Shared<BoxFuture<'static, Result<bool>>>;

/// Listens to the same streams in each call.
///
/// The server stays blocked when a caller gives up, and replies to nothing else on this connection. So the next call
/// continues that read. Its ids are older, so it misses no entry.
pub(crate) struct Listener {
    connection: Arc<Connection>,
    latest: Mutex<Option<Read>>,
}

impl Listener {
    pub(crate) fn new(connection: Arc<Connection>) -> Self {
        Self { connection, latest: Mutex::default() }
    }

    /// Waits until a stream has an entry after its id, or until `has_changed` finds a change that no entry announces.
    /// All `keys` must have the same slot. Cancel safe.
    pub(crate) async fn wait<F: Future<Output = Result<bool>>>(
        &self,
        keys: &[String],
        ids: &[String],
        has_changed: impl Fn() -> F,
    ) -> Result<()> {
        while !self.read(keys, ids, BLOCK_TIME).await? && !has_changed().await? {}
        Ok(())
    }

    fn latest(&self) -> MutexGuard<'_, Option<Read>> {
        self.latest.lock()
    }

    /// Returns true if another command on this connection would have to wait.
    #[cfg(feature = "redis")]
    pub(crate) fn is_blocked(&self) -> bool {
        let latest = self.latest().clone();
        latest.as_ref().is_some_and(is_pending)
    }

    /// Returns the read that still blocks, or else a new one.
    pub(crate) fn read(&self, keys: &[String], ids: &[String], block: Duration) -> Read {
        let latest = self.latest().take();
        let read = latest.filter(is_pending).unwrap_or_else(|| {
            let (connection, keys, ids) = (Arc::clone(&self.connection), keys.to_vec(), ids.to_vec());
            let read =
                async move { Ok(read_blocking(&connection, &keys, &ids, block).await? != Some(Value::Nil)) };
            read.boxed().shared()
        });
        *self.latest() = Some(read.clone());
        read
    }

    #[cfg(feature = "bullmq")]
    pub(crate) fn close(&self) {
        self.connection.close();
        // It keeps its socket open.
        let _read = self.latest().take();
    }
}

/// Returns the reply of an `XREAD` for the next entry of each stream, or `None` if another server may have taken over.
pub(crate) async fn read_blocking<T: FromRedisValue>(
    connection: &Connection,
    keys: &[String],
    ids: &[String],
    block: Duration,
) -> Result<Option<T>> {
    let mut command = cmd("XREAD");
    command.arg("COUNT").arg(1).arg("BLOCK").arg(milliseconds(block)).arg("STREAMS").arg(keys).arg(ids);
    let request = Request { timeout: block + REPLY_TIMEOUT, ..Request::new("wait", &command) };
    let key = keys.first().map_or("", String::as_str);
    let link = connection.link(key).await?;
    // An old primary would keep the read blocked while entries arrive at the new one.
    let replaced = link.replaced.clone();
    replaced.run_until_cancelled(connection.send(link, key, request)).await.transpose()
}

fn is_pending(read: &Read) -> bool {
    read.clone().now_or_never().is_none()
}
