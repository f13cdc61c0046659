//! Finds the *urgent* messages: those with a priority above 0, which `windlass_priorities` lists.
//!
//! They are read one priority (or *level*) at a time, so that the index skips those that are not due. The others are in
//! `windlass_messages_due` alone, so a queue without priorities pays one lookup for each fetch.

use super::errors::{Failure, Outcome};
use super::schema::{self, FIX};
use super::transaction::Transaction;
use crate::error::{Error, ErrorKind};

/// Selects the ready messages of the queue `?1` at the time `?2` with the priority `?3`, like
/// [`select_ready`](super::message::select_ready).
macro_rules! select_urgent {
    ($condition:literal) => {
        concat!(
            "SELECT number, urgent.due_at, attempt, unsettled, id, properties, body, ends_at
            FROM windlass_priorities AS urgent INDEXED BY windlass_priorities_due
            CROSS JOIN windlass_messages NOT INDEXED USING (number) LEFT JOIN windlass_leases USING (number)
            WHERE urgent.queue = ?1 AND priority = ?3 AND coalesce(ends_at, 0) <= ?2 AND ",
            $condition,
            " ORDER BY urgent.due_at, urgent.number"
        )
    };
}
pub(super) use select_urgent;

const NEXT_LEVEL: &str = "
SELECT max(priority) FROM windlass_priorities INDEXED BY windlass_priorities_due WHERE queue = ?1 AND priority < ?2";

const ADD: &str = "
INSERT INTO windlass_priorities (number, queue, priority, due_at)
SELECT number, queue, ?1, due_at FROM windlass_messages WHERE number = last_insert_rowid()";

/// Returns false for a file of an earlier release that could not be migrated.
pub(super) fn are_stored(transaction: &Transaction<'_>) -> Outcome<bool> {
    schema::has(transaction.connection, "windlass_priorities")
}

/// Returns the refusal of a priority, for a file that does not [store](are_stored) them.
pub(super) fn unsupported() -> Failure {
    let text = format!("the database schema is too old for priorities; {FIX}");
    Failure::Rejected(Error::new(ErrorKind::Unsupported, "publish").with_message(text))
}

/// Lets the message that was just inserted go before those with a lower priority.
pub(super) fn add(transaction: &Transaction<'_>, priority: u8) -> Outcome<()> {
    transaction.execute(ADD, [priority]).map(drop)
}

/// Returns the highest priority of the messages in a queue, whether or not they are ready. `None` if none is above 0.
pub(super) fn highest(transaction: &Transaction<'_>, queue: &str) -> Outcome<Option<i64>> {
    if are_stored(transaction)? { next_below(transaction, queue, i64::MAX) } else { Ok(None) }
}

/// Like [`highest`], for the messages below a priority.
pub(super) fn next_below(transaction: &Transaction<'_>, queue: &str, priority: i64) -> Outcome<Option<i64>> {
    Ok(transaction.prepare(NEXT_LEVEL)?.query_row((queue, priority), |row| row.get(0))?)
}
