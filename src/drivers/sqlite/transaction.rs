//! The view that a job has of its transaction, on the thread of the worker.
//!
//! Several jobs can share one [`Transaction`], which caches what they would each look up. It also has two guards that
//! writes need: [`repair_times`] for a clock that was set back, and [`Transaction::reserve`] for a disk that is nearly
//! full.

use std::path::Path;

use rusqlite::{CachedStatement, Connection, Params};

use super::clock::{TOLERANCE_MS, millis, now};
use super::errors::{Failure, Outcome};
use super::options::{Mode, Options};
use super::waiters::Waiters;
use super::{LOG, wal};

/// The longest delay that starts again after the clock was set back. This is that of the usual retries.
const SHORT_DELAY_MS: i64 = 61_000;

/// Returns a row if a message of the queue `?1` seems to be stored after the time `?2`, with a delay of up to `?3` ms. Looks
/// only at the first `?4` messages that are not due. `due_at - delay` is the time at which a message was stored.
const FROM_THE_FUTURE: &str = "
SELECT 1 FROM (
    SELECT due_at, delay FROM windlass_messages INDEXED BY windlass_messages_due WHERE queue = ?1 AND due_at > ?2
    ORDER BY due_at LIMIT ?4
) WHERE due_at - delay > ?2 AND delay <= ?3";

/// Makes all leases in the queue `?1` end by the time `?2`.
const SHORTEN_LEASES: &str = "
UPDATE windlass_leases SET ends_at = ?2 WHERE ends_at > ?2
AND (SELECT queue FROM windlass_messages WHERE windlass_messages.number = windlass_leases.number) = ?1";

/// Starts the delays of all such messages again at the time `?2`. `?1` and `?3` are as in `FROM_THE_FUTURE`.
const RESTART_DELAYS: &str = "
UPDATE windlass_messages INDEXED BY windlass_messages_due SET due_at = ?2 + delay
WHERE queue = ?1 AND due_at > ?2 AND due_at - delay > ?2 AND delay <= ?3";

const SHORTEN_OWNERSHIPS: &str =
    "UPDATE windlass_queues SET expires_at = ?1 + lease WHERE expires_at > ?1 + lease";

/// The transaction that a job needs. The order of the variants matters: a `Write` or `Durable` job can join a transaction
/// of its own or a later kind. A `Read` has its own transaction, and a `Create` is always the first job in one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Access {
    Read,
    /// A power cut may undo the commit.
    Write,
    /// The commit waits for the disk.
    Durable,
    /// Like `Durable`, and the file and its tables may be missing.
    Create,
}

pub(super) struct Transaction<'a> {
    pub(super) connection: &'a Connection,
    pub(super) waiters: &'a mut Waiters,
    options: &'a Options,
    /// The start of the current job, in milliseconds since the Unix epoch.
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

    /// Calls [`repair_times`], unless that was the last queue repaired. Must come before each change that depends on
    /// the order of a queue.
    pub(super) fn repair_times_once(&mut self, queue: &str) -> Outcome<()> {
        if self.timed_queue.as_deref() != Some(queue) {
            repair_times(self, queue, 8)?;
            self.timed_queue = Some(queue.to_owned());
        }
        Ok(())
    }

    /// Fails if new messages of this size would leave no space for their consumers.
    ///
    /// Consumers write, too: each lease goes to the log, and a checkpoint can make the file grow. If messages took the
    /// last bytes, no consumer could ever free them.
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
        self.waiters.wake_at(queue, self.now);
        self.execute("DELETE FROM windlass_queues WHERE name = ?1", [queue]).map(drop)
    }
}

/// Returns the number of bytes that new messages may have.
fn room(connection: &Connection, Options { path, mode, .. }: &Options) -> Outcome<u64> {
    let Some(available) = available(path).filter(|_| *mode != Mode::Memory) else { return Ok(u64::MAX) };
    // Saves the queries below in the usual case.
    if available > 4 << 30 {
        return Ok(available / 4);
    }
    let count =
        |pragma| connection.prepare_cached(pragma)?.query_row([], |row| row.get::<_, u32>(0).map(u64::from));
    let unused = count("PRAGMA freelist_count")? * count("PRAGMA page_size")?;
    Ok(room_within(available + unused, wal::size(&wal::path_of(path))))
}

/// Returns the bytes that new messages may have, from the `free` bytes on the disk and the current size of the `log`.
///
/// Keeps space for the log to grow to its limit, and for a checkpoint to add all of it to the file. The rest is halved,
/// because a new message is in both the log and the file.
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

/// Repairs the times of a queue if one of its next `depth` delayed messages shows that the clock was set back, as on a
/// machine that starts without the time.
///
/// Rows from before that step seem to come from the future. Their messages would wait until the clock has caught up,
/// and newer ones would overtake them. So their times start again. Long delays stay, because the new time may be the
/// wrong one, and they would then end far too early.
pub(super) fn repair_times(transaction: &mut Transaction<'_>, queue: &str, depth: u32) -> Outcome<()> {
    let now = transaction.now;
    if transaction.prepare(FROM_THE_FUTURE)?.exists((queue, now + TOLERANCE_MS, SHORT_DELAY_MS, depth))? {
        transaction.execute(SHORTEN_LEASES, (queue, now + millis(transaction.options.lease)))?;
        let messages = transaction.execute(RESTART_DELAYS, (queue, now, SHORT_DELAY_MS))?;
        transaction.waiters.wake_at(queue, now);
        tracing::warn!(
            target: LOG, queue, messages,
            "the system clock was set back, so retries and delayed messages may be delivered late; nothing \
             is lost, and no action is needed"
        );
    }
    Ok(())
}

/// Lets the exclusive queues of crashed owners end within their lease, even if the clock was set back.
pub(super) fn repair_owner_times(transaction: &Transaction<'_>) -> Outcome<()> {
    transaction.execute(SHORTEN_OWNERSHIPS, [transaction.now]).map(drop)
}

#[test]
fn the_log_and_its_checkpoint_keep_their_space() {
    let room = |(free, log): (u64, u64)| room_within(free << 20, log << 20) >> 20;
    assert_eq!([(18, 0), (20, 0), (10, 8), (30, 8), (30, 40)].map(room), [0, 1, 0, 10, 0]);
}
