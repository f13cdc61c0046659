//! Waits after an empty fetch, with few commands, until the next fetch may find something.
//!
//! While its group has messages in flight, a source also fetches when a lease may have expired, or once a second with
//! more than 32 of them.

use std::future::pending;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{try_join, try_join_all};
use redis::cmd;
use redis::streams::StreamInfoGroup;

use super::connections::Connections;
use super::queue::Queue;
use super::{LOG, scripts};
use crate::clock::{Clock, SystemClock, after, earliest};
use crate::drivers::redis::client::listener::Listener;
use crate::error::{Chain, Escaped, Result};

/// The time between two fetches while listening fails.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The longest time for which a fetch waits on the server.
const LONG_POLL: Duration = Duration::from_secs(1);

/// The time by which the server can exceed the timeout of a blocked command, with its default `hz`.
const TIMER_RESOLUTION: Duration = Duration::from_millis(100);

/// The time for which an outlook can stand in for a fetch.
const FRESHNESS: Duration = Duration::from_millis(2);

/// The name of a group, its number of pending entries, and its last delivered entry.
type Progress = (Bytes, usize, String);

/// The result of `outlook.lua`.
pub(super) type ForecastReply =
    ([String; 3], [Option<String>; 2], Vec<Progress>, Option<u64>, Option<u64>, usize);

/// The state of a queue at a fetch that has left no ready message.
pub(super) struct Forecast {
    /// The last known entries of the stream, the retries and the signal.
    ids: [String; 3],
    /// The lowest scores of the delayed messages for all groups, and for this group.
    scores: [Option<String>; 2],
    /// The groups whose acks allow trimming.
    readers: Vec<Progress>,
    taken_at: Instant,
    /// The first end of a delay, or of a lease among the retries.
    due: Option<Instant>,
    /// The first end of a lease in the stream.
    lease_end: Option<Instant>,
    /// The number of consumers in the group.
    consumers: usize,
    /// The engine learns of a further one only at a fetch.
    lost_connections: u64,
}

impl Forecast {
    pub(super) fn new(
        (ids, scores, readers, due, lease_end, consumers): ForecastReply,
        queue: &Queue,
    ) -> Self {
        let (now, lost_connections) = (SystemClock.now(), queue.connection.lost_connections());
        let time = |left: Option<u64>| left.map(|left| after(now, Duration::from_millis(left)));
        let (due, lease_end) = (time(due), time(lease_end));
        Self { ids, scores, readers, taken_at: now, due, lease_end, consumers, lost_connections }
    }

    /// Returns true if another fetch would most likely see the same.
    pub(super) fn is_fresh(&self) -> bool {
        SystemClock.now() < after(self.taken_at, FRESHNESS)
    }

    /// Returns the last entry of the stream that the group has received.
    pub(super) fn last_delivered(&self) -> &str {
        &self.ids[0]
    }

    /// Returns the time for which the next fetch can wait on the server, without being late for a delay or a lease.
    pub(super) fn long_poll_time(&self, queue: &Queue) -> Option<Duration> {
        let left = earliest(self.due, self.lease_end)
            .map_or(Duration::MAX, |end| end.saturating_duration_since(SystemClock.now()));
        // The engine counts a lease from the start of its fetch.
        let time = left.saturating_sub(TIMER_RESOLUTION).min(LONG_POLL).min(queue.lease / 8);
        (time >= TIMER_RESOLUTION).then_some(time)
    }

    /// Holds up the later commands on the connection of `listener` until a fetch may find something, for at most `time`.
    pub(super) async fn block(&self, queue: &Queue, listener: &Listener, time: Duration) {
        if let Err(error) = listener.read(&watched_keys(queue), &self.ids, time).await {
            tracing::debug!(target: LOG, queue = queue.name, error = %Escaped(Chain(&error)), "cannot wait for entries");
        }
    }

    /// Waits until a fetch may find something, or has work to do. Cancel safe.
    pub(super) async fn wait(&self, queue: &Queue, connections: &Connections) {
        let has_pending = AtomicBool::new(true);
        let lease_ends = async {
            sleep_until(self.lease_end).await;
            if !has_pending.load(Ordering::Relaxed) {
                pending().await
            }
        };
        let has_changed = || async {
            let (groups, has_earlier) = try_join(queue.groups("wait"), self.has_earlier_delay(queue)).await?;
            let Some(own) = groups.iter().find(|state| state.name == queue.group) else { return Ok(true) };
            has_pending.store(own.pending > 0, Ordering::Relaxed);
            Ok(has_earlier
                || own.last_delivered_id != self.ids[0]
                || own.consumers < self.consumers
                || self.allows_trimming(&groups)
                || queue.connection.lost_connections() != self.lost_connections)
        };
        let listen = async {
            if let Err(error) = connections.wait(&watched_keys(queue), &self.ids, has_changed).await {
                tracing::debug!(target: LOG, queue = queue.name, error = %Escaped(Chain(&error)), "cannot wait for entries; polling instead");
                SystemClock.sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            () = sleep_until(self.due) => {}
            () = lease_ends => {}
            () = listen => {}
        }
    }

    /// Looks for a delayed message whose sender has written no signal.
    async fn has_earlier_delay(&self, queue: &Queue) -> Result<bool> {
        let keys = [queue.stream.delayed(), queue.stream.delayed_for(&queue.group)];
        if self.scores.iter().all(Option::is_none) {
            return queue.run("wait", cmd("EXISTS").arg(&keys)).await;
        }
        let searches = keys.iter().zip(&self.scores).map(|(key, score)| async move {
            let (mut search, end) =
                (cmd("ZRANGEBYSCORE"), format!("({}", score.as_deref().unwrap_or("+inf")));
            search.arg(key).arg("-inf").arg(end).arg("LIMIT").arg(0).arg(1);
            queue.run::<Vec<Bytes>>("wait", &search).await
        });
        Ok(try_join_all(searches).await?.iter().any(|found| !found.is_empty()))
    }

    /// Returns true if a group has acked entries, or is gone.
    fn allows_trimming(&self, groups: &[StreamInfoGroup]) -> bool {
        let is_unchanged = |(name, pending, last): &Progress| {
            let state = groups.iter().find(|state| state.name == *name);
            state.is_some_and(|state| state.pending == *pending && state.last_delivered_id == *last)
        };
        !self.readers.iter().all(is_unchanged)
    }
}

/// Ends the blocked reads of all sources of a queue. `CLIENT UNBLOCK` would end only one, but is an admin command.
pub(super) async fn wake_sources(queue: &Queue) {
    if let Err(error) = queue.run::<()>("release", &queue.script(&scripts::WAKE)).await {
        tracing::debug!(target: LOG, queue = queue.name, error = %Escaped(Chain(&error)), "cannot end a long poll; waiting for its timeout");
    }
}

fn watched_keys(Queue { stream, group, .. }: &Queue) -> [String; 3] {
    [stream.key.clone(), stream.retries(group), stream.signal()]
}

async fn sleep_until(time: Option<Instant>) {
    match time {
        Some(time) => SystemClock.sleep_until(time).await,
        None => pending().await,
    }
}
