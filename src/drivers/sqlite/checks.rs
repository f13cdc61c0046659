//! Finds out if a source can work, and warns about risks to the file.

use std::path::Path;

use super::errors::{Failure, Outcome};
use super::driver::Source;
use super::transaction::Transaction;
use super::{LOG, clock, wal};
use crate::engine::{Check, Findings};
use crate::error::Escaped;


pub(super) fn check(transaction: &mut Transaction<'_>, source: &Source, check: Check) -> Outcome<Findings> {
    let (Source { queue, dead_letters, .. }, mut findings) = (source, Findings::default());
    source.check_queue(transaction, check.operation)?;
    if !source.creates_dead_letters && !transaction.has_queue(dead_letters)? {
        if check.is_first {
            return Err(Failure::missing_queue(check.operation, dead_letters));
        }
        findings.warn(
            "dead-letter queue",
            format!(
                "the dead-letter queue {dead_letters:?} no longer exists, so dead-lettering will fail; \
                 create it again with `create_queue`"
            ),
        );
    }
    // A fetch looks only at the first delayed messages.
    clock::follow(transaction, queue, 1_000)?;
    clock::follow(transaction, dead_letters, 1)?;
    Ok(findings)
}

/// `is_shared` is true if the file also has the tables of an application.
pub(super) fn warn_about_file(path: &Path, is_shared: bool) {
    if is_shared && wal::has_reset_race(rusqlite::version_number()) {
        tracing::warn!(
            target: LOG, file = %Escaped(path.display()), version = rusqlite::version(),
            "this SQLite version has a bug that can lose commits when another connection checkpoints the \
             WAL; upgrade `libsqlite3-sys` to get SQLite 3.51.3 or later (for a workaround, see \
             `docs/reference/sqlite.md`)",
        );
    }
}
