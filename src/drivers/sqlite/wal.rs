//! Keeps the write-ahead log short.
//!
//! The automatic checkpoints of SQLite run beside other writers. That has two faults:
//!
//! - The log starts again only if a writer finds all of it copied. With several busy writers, none ever does.
//! - Before 3.51.3, a checkpoint can miss that a writer has just started the log again. A later one then skips commits.
//!
//! So they are off. Instead, a second connection runs the checkpoint while the first one holds the write lock.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rusqlite::{Connection, Transaction, TransactionBehavior};

use super::LOG;
use super::clock::pause;
use super::errors::{Failure, Outcome};
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Chain, Escaped};

/// The size above which the log is copied. SQLite cuts it back to this size when it starts again.
pub(super) const LIMIT: u64 = 8 << 20;

/// The time for which a checkpoint waits for readers, if they have kept the log from starting again.
const READER_WAIT: Duration = Duration::from_millis(40);

/// The longest time between two checkpoints while the log is too long.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// The size from which a warning names the cause. It is repeated each time that the size has doubled.
const WARNING_SIZE: u64 = 8 * LIMIT;

pub(super) fn path_of(database: &Path) -> PathBuf {
    let mut path = database.as_os_str().to_owned();
    path.push("-wal");
    path.into()
}

/// A missing log is empty.
pub(super) fn size(log: &Path) -> u64 {
    log.metadata().map_or(0, |found| found.len())
}

/// Returns true if the checkpoints of other connections can lose commits in this version of SQLite.
pub(super) fn has_reset_race(version: i32) -> bool {
    !matches!(version, 3_044_006..3_045_000 | 3_050_007..3_051_000 | 3_051_003..)
}

/// Runs the checkpoints of one file. Its methods take the worker's main connection as `writer`, to hold the write lock.
pub(super) struct Wal {
    /// The second connection, which only runs checkpoints.
    connection: Connection,
    path: PathBuf,
    /// The size and the time at the last checkpoint, unless the log has started again since then.
    last: Option<(u64, Instant)>,
    /// The size of the log at which the next warning is due.
    warn_at: u64,
    /// True if the last checkpoint has failed, so that a series of failures causes one warning.
    has_failed: bool,
}

impl Wal {
    pub(super) fn new(writer: &Connection, connection: Connection, path: &Path) -> Outcome<Self> {
        writer
            .execute_batch(&format!("PRAGMA wal_autocheckpoint = 0; PRAGMA journal_size_limit = {LIMIT}"))?;
        Ok(Self { connection, path: path.to_owned(), last: None, warn_at: WARNING_SIZE, has_failed: false })
    }

    /// Runs a checkpoint if one is due. A log that starts again needs no new space on a full disk.
    pub(super) fn shorten(&mut self, writer: &Connection, is_disk_full: bool) {
        let size = size(&self.path);
        if self.last.take_if(|(earlier, _)| size < *earlier).is_some() {
            self.warn_at = WARNING_SIZE;
        }
        // Readers can keep the log long after a checkpoint. The next one then waits until the log has grown by a quarter,
        // or `INTERVAL` has passed.
        let is_new = |(earlier, at): (u64, Instant)| {
            size > earlier + earlier / 4 || after(at, INTERVAL) <= SystemClock.now()
        };
        if !is_disk_full && (size <= LIMIT || !self.last.is_none_or(is_new)) {
            return;
        }
        match self.restart(writer, size) {
            Ok(()) => self.has_failed = false,
            // The next call tries again.
            Err(Failure::Busy) => {}
            Err(failure) if !std::mem::replace(&mut self.has_failed, true) => {
                let error = failure.explain("checkpoint", &self.path);
                tracing::warn!(
                    target: LOG, error = %Escaped(Chain(&error)),
                    "failed to checkpoint the write-ahead log, so it may keep growing; windlass \
                     will try again"
                );
            }
            Err(failure) => {
                tracing::debug!(target: LOG, ?failure, "still cannot shorten the write-ahead log")
            }
        }
    }

    /// Copies the log into the file before its connections close.
    ///
    /// SQLite does that only for the last connection, and only if it may write. Of two processes that exit together, each
    /// can take the other for the last.
    pub(super) fn copy_before_close(&self, writer: &Connection) {
        let lock = Transaction::new_unchecked(writer, TransactionBehavior::Immediate);
        match lock.map_err(Failure::from).and_then(|_lock| self.copy()) {
            // A connection that is still in a transaction closes later.
            Ok(_) | Err(Failure::Busy) => {}
            Err(failure) => {
                let error = failure.explain("checkpoint", &self.path);
                tracing::warn!(
                    target: LOG, error = %Escaped(Chain(&error)),
                    "failed to checkpoint the write-ahead log before closing, so the latest messages may be \
                     only in the `-wal` file; keep the `-wal` file together with the database file",
                );
            }
        }
    }

    /// Runs a checkpoint under the write lock, and starts the log again if all of it was copied.
    fn restart(&mut self, writer: &Connection, size: u64) -> Outcome<()> {
        let lock = Transaction::new_unchecked(writer, TransactionBehavior::Immediate)?;
        let is_copied = self.checkpoint(size)?;
        lock.rollback()?;
        // The log starts again with the next write, so this makes one that changes no data. The write of another client
        // would not cut the log back to `LIMIT`.
        if is_copied {
            writer.execute("REPLACE INTO windlass_schema SELECT max(version) FROM windlass_schema", [])?;
        }
        Ok(())
    }

    /// Copies the log into the file. Returns false if readers prevent that. The caller holds the write lock.
    fn checkpoint(&mut self, size: u64) -> Outcome<bool> {
        let has_grown =
            self.last.replace((size, SystemClock.now())).is_some_and(|(earlier, _)| size > earlier);
        let end = after(SystemClock.now(), if has_grown { READER_WAIT } else { Duration::ZERO });
        while !self.copy()? {
            if SystemClock.now() >= end {
                if has_grown && size >= self.warn_at {
                    self.warn_at = 2 * size;
                    tracing::warn!(
                        target: LOG, file = %Escaped(self.path.display()), megabytes = size >> 20,
                        "the write-ahead log keeps growing, because another connection has a long-running \
                         transaction; end that transaction",
                    );
                }
                return Ok(false);
            }
            pause(READER_WAIT / 20);
        }
        // Readers that began before the copy was complete still use the log. Later ones read only the file.
        if has_grown {
            pause(READER_WAIT / 2);
        }
        Ok(true)
    }

    /// Returns true if the whole log is copied.
    fn copy(&self) -> Outcome<bool> {
        let counts = |row: &rusqlite::Row<'_>| <(i64, i64, i64)>::try_from(row);
        let (busy, frames, copied) =
            self.connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], counts)?;
        Ok(busy == 0 && frames == copied)
    }
}

#[test]
fn only_versions_without_the_fix_have_the_race() {
    let versions = [3_044_005, 3_044_006, 3_046_000, 3_050_006, 3_050_007, 3_051_002, 3_051_003, 3_053_000];
    assert_eq!(versions.map(has_reset_race), [true, false, true, true, false, true, false, false]);
}
