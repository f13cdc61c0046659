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

use rusqlite::Connection;

use super::LOG;
use super::errors::{Failure, Outcome};
use super::turns::pause;
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Chain, Escaped};

/// The size above which the log is copied. SQLite cuts it back to this size when it starts again.
const LIMIT: u64 = 8 << 20;

/// The time for which a checkpoint waits for readers, if they have kept the log from starting again.
const PATIENCE: Duration = Duration::from_millis(40);

/// The longest time between two checkpoints while the log is too long, and transactions go on.
const INTERVAL: Duration = Duration::from_secs(1);

/// The size from which a warning names the cause. It is repeated each time that the size has doubled.
const ALARMING: u64 = 8 * LIMIT;

pub(super) fn path_of(database: &Path) -> PathBuf {
    let mut path = database.as_os_str().to_owned();
    path.push("-wal");
    path.into()
}

/// Returns true if the checkpoints of other connections can lose commits in this version of SQLite.
pub(super) fn has_reset_race(version: i32) -> bool {
    !matches!(version, 3_044_006..3_045_000 | 3_050_007..3_051_000 | 3_051_003..)
}

pub(super) struct Wal {
    connection: Connection,
    path: PathBuf,
    /// The size and the time at the last checkpoint, unless the log has started again since then.
    last: Option<(u64, Instant)>,
    warn_at: u64,
}

impl Wal {
    pub(super) fn new(writer: &Connection, connection: Connection, path: &Path) -> Outcome<Self> {
        writer
            .execute_batch(&format!("PRAGMA wal_autocheckpoint = 0; PRAGMA journal_size_limit = {LIMIT}"))?;
        Ok(Self { connection, path: path.to_owned(), last: None, warn_at: ALARMING })
    }

    /// Returns the size of the log, if it needs a checkpoint. A log that starts again needs no new space on a full disk.
    pub(super) fn size_if_due(&mut self, is_disk_full: bool) -> Option<u64> {
        let size = self.path.metadata().ok()?.len();
        if self.last.take_if(|(earlier, _)| size < *earlier).is_some() {
            self.warn_at = ALARMING;
        }
        let is_new = |(earlier, at): (u64, Instant)| {
            size > earlier + earlier / 4 || after(at, INTERVAL) <= SystemClock.now()
        };
        (is_disk_full || size > LIMIT && self.last.is_none_or(is_new)).then_some(size)
    }

    /// Copies the log into the file. The caller holds the write lock.
    pub(super) fn checkpoint(&mut self, size: u64) -> Outcome<()> {
        let is_repeated = self.last.replace((size, SystemClock.now())).is_some();
        let end = after(SystemClock.now(), if is_repeated { PATIENCE } else { Duration::ZERO });
        while !self.copy()? {
            if SystemClock.now() >= end {
                if is_repeated && size >= self.warn_at {
                    self.warn_at = 2 * size;
                    tracing::warn!(
                        target: LOG, file = %Escaped(self.path.display()), megabytes = size >> 20,
                        "the write-ahead log grows, because another connection keeps a transaction open; end it",
                    );
                }
                return Ok(());
            }
            pause(PATIENCE / 20);
        }
        // Readers that began before the copy was complete still use the log. Later ones read only the file.
        if is_repeated {
            pause(PATIENCE / 2);
        }
        Ok(())
    }

    /// Returns true if the whole log is copied.
    fn copy(&self) -> Outcome<bool> {
        let counts = |row: &rusqlite::Row<'_>| <(i64, i64, i64)>::try_from(row);
        let (busy, frames, copied) =
            self.connection.query_row("PRAGMA wal_checkpoint(PASSIVE)", [], counts)?;
        Ok(busy == 0 && frames == copied)
    }

    pub(super) fn note_failure(&mut self, size: u64, failure: Failure) {
        // After `Busy`, the next transaction tries again.
        if !matches!(failure, Failure::Busy) && size > LIMIT && size >= self.warn_at / 8 {
            self.warn_at = 16 * size;
            let error = failure.explain("checkpoint", &self.path);
            tracing::warn!(target: LOG, error = %Escaped(Chain(&error)), "cannot shorten the write-ahead log");
        }
    }
}

#[test]
fn only_versions_without_the_fix_have_the_race() {
    let versions = [3_044_005, 3_044_006, 3_046_000, 3_050_006, 3_050_007, 3_051_002, 3_051_003, 3_053_000];
    assert_eq!(versions.map(has_reset_race), [true, false, true, true, false, true, false, false]);
}
