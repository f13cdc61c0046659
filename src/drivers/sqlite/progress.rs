//! Writes and reads the counters of settled messages, from which the tools learn if a queue makes progress.

use std::sync::{Arc, Weak};
use std::time::Duration;

use rusqlite::OptionalExtension;

use super::database::{Call, Database};
use super::errors::Outcome;
use super::transaction::{Access, Transaction};
use crate::broker::backend::{Retries, Totals};
use crate::drivers::shared::progress::{ProgressWriter, Settlements};
use crate::error::Result;

/// Adds `?2` settlements, `?3` retries and `?4` dead letters to the counters of the queue `?1`, at the time `?5`. Changes no
/// row if the queue is missing.
const ADD: &str = "
INSERT OR REPLACE INTO windlass_progress
SELECT name, coalesce(settled, 0) + ?2, coalesce(retried, 0) + ?3, coalesce(dead_lettered, 0) + ?4, ?5
FROM windlass_queues LEFT JOIN windlass_progress ON queue = name WHERE name = ?1";

/// Returns the counters of the queue `?1`, the last message number of the whole file, and the milliseconds from the last
/// update to the time `?2`.
const READ: &str = "
SELECT settled, retried, dead_lettered, (SELECT seq FROM sqlite_sequence WHERE name = 'windlass_messages'), max(0, ?2 - updated_at)
FROM windlass_progress WHERE queue = ?1";

pub(super) fn writer(database: &Arc<Database>, queue: &str) -> ProgressWriter {
    // A strong reference would keep the file open after the program has dropped its last handle.
    let database = Arc::downgrade(database);
    let name = Arc::<str>::from(queue);
    ProgressWriter::new(queue, move |settlements| add(Weak::clone(&database), Arc::clone(&name), settlements))
}

async fn add(
    database: Weak<Database>,
    queue: Arc<str>,
    Settlements { settled, retried, dead_lettered }: Settlements,
) -> Result<bool> {
    let Some(database) = database.upgrade() else { return Ok(false) };
    let added = database.run(Call::for_source("count settlements", Access::Write), move |transaction| {
        Ok(transaction.execute(ADD, (&*queue, settled, retried, dead_lettered, transaction.now))? > 0)
    });
    added.await
}

/// Returns `None` until a source of this version has received a message, because earlier ones count nothing.
pub(super) fn read(transaction: &Transaction<'_>, queue: &str) -> Outcome<Option<Totals>> {
    let row = transaction
        .prepare(READ)?
        .query_row((queue, transaction.now), |row| <(i64, i64, i64, Option<i64>, i64)>::try_from(row));
    Ok(row.optional()?.map(|(settled, retried, dead_lettered, published, quiet)| Totals {
        is_partial: true,
        dead_lettered: Some(dead_lettered.unsigned_abs()),
        published: published.map(i64::unsigned_abs),
        quiet_for: Some(Duration::from_millis(quiet.unsigned_abs())),
        ..Totals::new(settled.unsigned_abs(), Retries::Counted(retried.unsigned_abs()))
    }))
}
