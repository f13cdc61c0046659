//! Deletes the dead letters that exceed the limits.

use rusqlite::OptionalExtension;

use super::errors::Outcome;
use super::transaction::{Transaction, millis};
use crate::drivers::common::retention::{Trim, Trimmed};

/// Finds the newest message that is not among the newest `?2`.
const FIRST_SURPLUS: &str = "
SELECT due_at, number FROM windlass_messages INDEXED BY windlass_messages_due WHERE queue = ?1
ORDER BY due_at DESC, number DESC LIMIT 1 OFFSET ?2";

/// Deletes up to `?5` messages up to the position `?2`, `?3` that have no lease at the time `?4`.
const DELETE: &str = "
DELETE FROM windlass_messages WHERE number IN (
    SELECT number FROM windlass_messages INDEXED BY windlass_messages_due LEFT JOIN windlass_leases USING (number)
    WHERE queue = ?1 AND due_at <= ?2 AND (due_at < ?2 OR number <= ?3) AND coalesce(ends_at, 0) <= ?4
    ORDER BY due_at, number LIMIT ?5
)";

/// The `due_at` of a dead letter is the time of its death.
pub(super) fn trim(
    transaction: &Transaction<'_>,
    queue: &str,
    Trim { limits, batch }: Trim,
) -> Outcome<Trimmed> {
    let mut left = i64::from(batch);
    let mut delete_up_to = |position: Option<(i64, i64)>| -> Outcome<u64> {
        let Some((due_at, number)) = position else { return Ok(0) };
        let deleted = transaction.execute(DELETE, (queue, due_at, number, transaction.now, left))?;
        left -= deleted as i64;
        Ok(deleted as u64)
    };
    let too_old = delete_up_to(limits.max_age.map(|age| (transaction.now - millis(age), i64::MAX)))?;
    let mut select = transaction.prepare(FIRST_SURPLUS)?;
    let surplus =
        limits.max_messages.map(|kept| select.query_row((queue, kept), |row| row.try_into()).optional());
    Ok(Trimmed { too_old, too_many: delete_up_to(surplus.transpose()?.flatten())? })
}
