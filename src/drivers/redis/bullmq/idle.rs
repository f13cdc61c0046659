//! Waits after an empty fetch, with few commands, until the next fetch may find something.
//!
//! A source blocks on the queue's `events` stream. BullMQ's workers pop the `marker` key instead, but popping it would take
//! the wake-up from one of them, and reading an event does not.
//!
//! While jobs are active, a source also fetches when a lock may have expired, or twice a second with more than 32 of them.

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join;
use redis::{Value, cmd};

use super::LOG;
use super::queue::Queue;
use crate::clock::{Clock, SystemClock};
use crate::drivers::redis::client::listener::{BLOCK_TIME, FALLBACK_POLL_INTERVAL, Listener};
use crate::error::{Chain, Error, Escaped, Result};

/// The time between two fetches while listening fails.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The shortest time between two rounds through the failed jobs.
const ROUND_INTERVAL: Duration = Duration::from_millis(250);

/// The state of a queue at an empty fetch.
#[derive(Clone, Default)]
pub(super) struct Forecast {
    /// The time until a delay, a lock or a rate limit ends.
    pub(super) time: Option<Duration>,
    /// The id of the latest event. `None` during a rate limit, which no event ends, and if the fetch has found jobs.
    pub(super) event: Option<String>,
    pub(super) is_paused: bool,
    /// The number of lost connections at the fetch. A further one ends the wait, because the engine learns of it only
    /// at a fetch.
    pub(super) lost_connections: u64,
}

impl Forecast {
    /// Waits until a fetch may find a job. Cancel safe.
    pub(super) async fn wait(self, queue: &Queue, listener: &Listener) {
        let Some(event) = self.event.clone() else {
            // No event announces that a rate limit was raised or removed.
            return SystemClock.sleep(self.time.unwrap_or_default().min(BLOCK_TIME)).await;
        };
        let (keys, ids) = ([queue.key("events")], [event]);
        let has_changed = || async {
            Ok(self.has_changed(queue).await? || queue.connection.lost_connections() != self.lost_connections)
        };
        let listen = async {
            if let Err(error) = listener.wait(&keys, &ids, has_changed).await {
                report(queue, &error);
                SystemClock.sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = SystemClock.sleep(self.time.unwrap_or(FALLBACK_POLL_INTERVAL)) => {}
            () = listen => {}
        }
    }

    /// Checks for changes without an event: a deleted queue, and jobs that wait, as for a higher global concurrency.
    async fn has_changed(&self, queue: &Queue) -> Result<bool> {
        if self.is_paused {
            return Ok(queue
                .run::<Option<Bytes>>("wait", cmd("HGET").arg(&queue.meta).arg("paused"))
                .await?
                .is_none());
        }
        // With a `time`, `delayed` can hold jobs that the fetch has seen, so its existence is no news. Without one, it
        // was empty.
        let states: &[&str] =
            if self.time.is_some() { &["wait", "prioritized"] } else { &["wait", "prioritized", "delayed"] };
        let (is_present, has_jobs) = try_join(exists(queue, &["meta"]), exists(queue, states)).await?;
        Ok(!is_present || has_jobs)
    }
}

/// Waits until the queue may have a failed job that is not reserved. Cancel safe.
///
/// While the set `failed` has any job, this only pauses for `ROUND_INTERVAL`, so the source polls.
pub(super) async fn wait_for_failure(queue: &Queue, listener: &Listener) {
    let lost_connections = queue.connection.lost_connections();
    SystemClock.sleep(ROUND_INTERVAL).await;
    let listen = async {
        let keys = [queue.key("events")];
        // Read before the set, so that a job which fails in between has an event after this id.
        let latest: Vec<(String, Value)> =
            queue.run("wait", cmd("XREVRANGE").arg(&keys).arg(&["+", "-", "COUNT", "1"])).await?;
        // No event announces the end of a reservation.
        if exists(queue, &["failed"]).await? {
            return Ok(());
        }
        let ids = [latest.into_iter().next().map_or_else(|| "0".to_owned(), |(id, _)| id)];
        let has_changed = || async {
            Ok(exists(queue, &["failed"]).await?
                || !exists(queue, &["meta"]).await?
                || queue.connection.lost_connections() != lost_connections)
        };
        listener.wait(&keys, &ids, has_changed).await
    };
    if let Err(error) = listen.await {
        report(queue, &error);
    }
}

/// Returns true if any of these keys of the queue exists.
async fn exists(queue: &Queue, suffixes: &[&str]) -> Result<bool> {
    let keys: Vec<_> = suffixes.iter().map(|suffix| queue.key(suffix)).collect();
    queue.run("wait", cmd("EXISTS").arg(keys)).await
}

fn report(queue: &Queue, error: &Error) {
    tracing::debug!(target: LOG, queue = queue.name, error = %Escaped(Chain(error)), "cannot wait for events; polling instead");
}
