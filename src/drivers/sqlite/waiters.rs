//! Knows when each empty queue will have a message, and wakes its sources then. Belongs to the worker thread.
//!
//! A job that makes a message available must call [`Waiters::wake_at`], because [`Waiters::poll`] notices only the
//! commits of other connections. Times are milliseconds since the Unix epoch.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use rusqlite::Connection;
use tokio::sync::Notify;

use super::clock::TOLERANCE_MS;
use super::errors::Outcome;
use super::keyed;

const NEVER: i64 = i64::MAX;

/// Walks through the messages of a queue in their order. Reads only the index and the leases.
const HEAD: &str = "
SELECT due_at, ends_at FROM windlass_messages INDEXED BY windlass_messages_due LEFT JOIN windlass_leases USING (number)
WHERE queue = ?1 ORDER BY due_at, number";

/// Returns the time from which a fetch finds a message, or reports that the queue is missing.
fn next_ready(connection: &Connection, queue: &str, now: i64) -> Outcome<i64> {
    let mut next = keyed::next_due(connection, queue)?.unwrap_or(NEVER);
    let mut head = connection.prepare_cached(HEAD)?;
    let mut rows = head.query([queue])?;
    // A leased message returns when its lease ends. The first one without a lease ends the search, because no later one
    // is due before it.
    while let Some(row) = rows.next()? {
        let due_at: i64 = row.get(0)?;
        match row.get::<_, Option<i64>>(1)? {
            Some(ends_at) if ends_at > now => next = next.min(ends_at.max(due_at)),
            _ => return Ok(next.min(due_at)),
        }
    }
    let exists =
        connection.prepare_cached("SELECT 1 FROM windlass_queues WHERE name = ?1")?.exists([queue])?;
    Ok(if exists { next } else { now })
}

struct Waiting {
    ready_at: i64,
    sources: Vec<Weak<Notify>>,
}

/// The sources whose last fetch found nothing. Each is woken once, and may be woken too early.
pub(super) struct Waiters {
    queues: HashMap<String, Waiting>,
    /// No queue has an earlier `ready_at`.
    earliest: i64,
    /// The `data_version` at the last poll. Each commit of another connection changes it.
    version: Option<i64>,
    /// The time of the last [`wake`](Self::wake), which reveals a clock that was set back.
    woken_at: i64,
}

impl Waiters {
    pub(super) fn new() -> Self {
        Self { queues: HashMap::new(), earliest: NEVER, version: None, woken_at: 0 }
    }

    /// Registers a source whose fetch has found nothing, to be woken when its queue may have a message.
    pub(super) fn add(
        &mut self,
        connection: &Connection,
        queue: &str,
        source: &Arc<Notify>,
        now: i64,
    ) -> Outcome<()> {
        let (ready_at, source) = (next_ready(connection, queue, now)?, Arc::downgrade(source));
        let waiting =
            self.queues.entry(queue.to_owned()).or_insert(Waiting { ready_at, sources: Vec::new() });
        if !waiting.sources.iter().any(|known| known.ptr_eq(&source)) {
            waiting.sources.push(source);
        }
        self.wake_at(queue, ready_at);
        Ok(())
    }

    /// Notes that this connection has made a message ready, or will at this time.
    pub(super) fn wake_at(&mut self, queue: &str, ready_at: i64) {
        if let Some(waiting) = self.queues.get_mut(queue) {
            waiting.ready_at = waiting.ready_at.min(ready_at);
            self.earliest = self.earliest.min(ready_at);
        }
    }

    /// Wakes the sources whose time has come.
    pub(super) fn wake(&mut self, now: i64) {
        // After a step of the clock, each fetch repairs the times of its queue.
        if std::mem::replace(&mut self.woken_at, now) > now + TOLERANCE_MS {
            self.wake_all();
        } else if self.earliest <= now {
            self.wake_until(now);
        }
    }

    fn wake_until(&mut self, time: i64) {
        for (_, waiting) in self.queues.extract_if(|_, waiting| waiting.ready_at <= time) {
            waiting.sources.iter().filter_map(Weak::upgrade).for_each(|source| source.notify_one());
        }
        self.earliest = self.queues.values().map(|waiting| waiting.ready_at).min().unwrap_or(NEVER);
    }

    pub(super) fn wake_all(&mut self) {
        self.wake_until(NEVER);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    /// Looks at each queue again, if another connection has committed since the last poll. Forgets dropped sources.
    pub(super) fn poll(&mut self, connection: &Connection, now: i64) -> Outcome<()> {
        self.queues.retain(|_, waiting| {
            waiting.sources.retain(|source| source.strong_count() > 0);
            !waiting.sources.is_empty()
        });
        let version =
            Some(connection.prepare_cached("PRAGMA data_version")?.query_row([], |row| row.get(0))?);
        if version != self.version {
            for (queue, waiting) in &mut self.queues {
                waiting.ready_at = waiting.ready_at.min(next_ready(connection, queue, now)?);
                self.earliest = self.earliest.min(waiting.ready_at);
            }
            self.version = version;
        }
        Ok(())
    }

    /// Returns the time until the next wake-up.
    pub(super) fn idle_time(&self, now: i64) -> Duration {
        Duration::from_millis(self.earliest.saturating_sub(now).max(0).unsigned_abs())
    }
}
