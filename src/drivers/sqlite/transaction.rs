//! The view that a job has of its transaction.

use std::time::{Duration, UNIX_EPOCH};
use std::path::Path;

use rusqlite::{CachedStatement, Connection, Params};

use super::errors::{Failure, Outcome};
use super::options::{Options, Mode};
use super::waiters::Waiters;
use super::{clock, wal};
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
            None => room(self.connection, self.options)?,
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

// JOINED: Refuses new messages before the disk is full.
// JOINED:
// JOINED: Consumers write, too: each lease goes to the log, and a checkpoint can make the file grow. If messages took the last
// JOINED: bytes, no consumer could ever free them.

/// Returns the number of bytes that new messages may have.
pub(super) fn room(connection: &Connection, Options { path, mode, .. }: &Options) -> Outcome<u64> {
    let Some(available) = available(path).filter(|_| *mode != Mode::Memory) else { return Ok(u64::MAX) };
    // Saves the questions below in the usual case.
    if available > 4 << 30 {
        return Ok(available / 4);
    }
    let count =
        |pragma| connection.prepare_cached(pragma)?.query_row([], |row| row.get::<_, u32>(0).map(u64::from));
    let unused = count("PRAGMA freelist_count")? * count("PRAGMA page_size")?;
    Ok(room_within(available + unused, wal::size(&wal::path_of(path))))
}

/// The log may grow to its limit, and all of it may then be added to the file. A new message is in both.
fn room_within(free: u64, log: u64) -> u64 {
    let largest_log = log.max(wal::LIMIT) + (1 << 20);
    free.saturating_sub(2 * largest_log - log) / 2
}

/// Returns the free bytes of the disk, if its file system reports them.
#[cfg(all(unix, not(test)))]
fn available(path: &Path) -> Option<u64> {
    let disk = rustix::fs::statvfs(path).ok().filter(|disk| disk.f_blocks > 0)?;
    Some(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// The unit tests use this fallback on every system.
#[cfg(any(test, not(unix)))]
fn available(_: &Path) -> Option<u64> {
    None
}




#[test]
fn the_log_and_its_checkpoint_keep_their_space() {
    let room = |(free, log): (u64, u64)| room_within(free << 20, log << 20) >> 20;
    assert_eq!([(18, 0), (20, 0), (10, 8), (30, 8), (30, 40)].map(room), [0, 1, 0, 10, 0]);
}
