//! The view that a job has of its transaction.

use std::time::{Duration, UNIX_EPOCH};

use rusqlite::{CachedStatement, Connection, Params};

use super::errors::{Failure, Outcome};
use super::options::Options;
use super::waiters::Waiters;
use super::{clock, space};
use crate::clock::{Clock, LONGEST_WAIT, SystemClock};

/// Returns the time as the tables store it.
pub(super) fn now() -> i64 {
    let since_epoch = SystemClock.wall().duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_millis()).unwrap_or(i64::MAX / 2)
}

/// Converts a delay or a lease. [`now`] rounds down, so this adds a millisecond. Otherwise, the wait could end early.
pub(super) fn millis(time: Duration) -> i64 {
    let rounded = time.min(LONGEST_WAIT).as_nanos().div_ceil(1_000_000) + u128::from(!time.is_zero());
    i64::try_from(rounded).unwrap_or_default()
}

pub(super) struct Transaction<'a> {
    pub(super) connection: &'a Connection,
    pub(super) waiters: &'a mut Waiters,
    pub(super) options: &'a Options,
    /// The start of the current job.
    pub(super) now: i64,
    /// A queue that is known to exist, so that a burst of publishes looks it up once.
    known_queue: Option<String>,
    /// The last queue whose times were compared with the clock.
    timed_queue: Option<String>,
    /// The number of bytes that new messages may still have, once it is known.
    room: Option<u64>,
}

impl<'a> Transaction<'a> {
    pub(super) fn new(connection: &'a Connection, waiters: &'a mut Waiters, options: &'a Options) -> Self {
        Self { connection, waiters, options, now: now(), known_queue: None, timed_queue: None, room: None }
    }

    pub(super) fn prepare(&self, statement: &str) -> Outcome<CachedStatement<'a>> {
        Ok(self.connection.prepare_cached(statement)?)
    }

    /// Returns the number of changed rows.
    pub(super) fn execute(&self, statement: &str, values: impl Params) -> Outcome<usize> {
        Ok(self.prepare(statement)?.execute(values)?)
    }

    pub(super) fn has_queue(&mut self, queue: &str) -> Outcome<bool> {
        if self.known_queue.as_deref() != Some(queue) {
            let select =
                "SELECT 1 FROM windlass_queues WHERE name = ?1 AND (expires_at IS NULL OR expires_at > ?2)";
            if !self.prepare(select)?.exists((queue, self.now))? {
                return Ok(false);
            }
            self.known_queue = Some(queue.to_owned());
        }
        Ok(true)
    }

    /// Returns true for an exclusive queue, unless it has expired.
    pub(super) fn has_owner(&self, queue: &str) -> Outcome<bool> {
        let select = "SELECT 1 FROM windlass_queues WHERE name = ?1 AND expires_at > ?2";
        Ok(self.prepare(select)?.exists((queue, self.now))?)
    }

    pub(super) fn check_queue(&mut self, operation: &'static str, queue: &str) -> Outcome<()> {
        if self.has_queue(queue)? { Ok(()) } else { Err(Failure::missing_queue(operation, queue)) }
    }

    /// Must come before each change that depends on the order of a queue.
    pub(super) fn follow_clock(&mut self, queue: &str) -> Outcome<()> {
        if self.timed_queue.as_deref() != Some(queue) {
            clock::follow(self, queue, 8)?;
            self.timed_queue = Some(queue.to_owned());
        }
        Ok(())
    }

    /// Fails if new messages of this size would leave no space for their consumers.
    pub(super) fn reserve(&mut self, bytes: usize) -> Outcome<()> {
        let room = match self.room {
            Some(room) => room,
            None => space::room(self.connection, self.options)?,
        };
        let left = room.checked_sub(bytes as u64);
        self.room = Some(left.unwrap_or(room));
        left.map(drop)
            .ok_or_else(|| Failure::Rejected(Failure::NoRoom.explain("publish", &self.options.path)))
    }

    /// Deletes a queue with its messages, and wakes its sources so that they report it.
    pub(super) fn delete_queue(&mut self, queue: &str) -> Outcome<()> {
        self.known_queue = None;
        self.waiters.expect(queue, self.now);
        self.execute("DELETE FROM windlass_queues WHERE name = ?1", [queue]).map(drop)
    }
}
