//! Refuses new messages before the disk is full.
//!
//! Consumers write, too: each lease goes to the log, and a checkpoint can make the file grow. If messages took the last
//! bytes, no consumer could ever free them.

use std::path::Path;

use rusqlite::Connection;

use super::errors::Outcome;
use super::options::{Mode, Options};
use super::wal;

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
