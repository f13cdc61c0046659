//! Deletes the dead letters that exceed the retention limits for their age and their number.

use super::clock::millis;
use super::errors::Outcome;
use super::transaction::Transaction;
use crate::drivers::shared::retention::trimmer::{Trim, Trimmed};

/// Deletes up to `?4` messages that have no lease at the time `?2`, and were dead-lettered before `?3`. Looks only at the oldest ones.
///
/// `due_at` does not show when a message was dead-lettered, because a redrive moves the dead letters that it keeps, and the clock can step.
const TOO_OLD: &str = r#"
DELETE FROM windlass_messages WHERE number IN (
    SELECT number FROM (
        SELECT number, due_at, CASE WHEN json_valid(properties)
            THEN json_extract(properties, '$.headers."windlass-dead-lettered-at"."$timestamp"') END AS died_at
        FROM windlass_messages INDEXED BY windlass_messages_due LEFT JOIN windlass_leases USING (number)
        WHERE queue = ?1 AND coalesce(ends_at, 0) <= ?2 ORDER BY due_at, number LIMIT 2 * ?4
    ) WHERE CASE typeof(died_at) WHEN 'integer' THEN died_at * 1000 ELSE due_at END < ?3 LIMIT ?4
)"#;

/// Deletes up to `?4` messages that have no lease at the time `?2`, and are not among the newest `?3`.
const TOO_MANY: &str = "
DELETE FROM windlass_messages WHERE number IN (
    SELECT message.number FROM (
        SELECT due_at, number FROM windlass_messages INDEXED BY windlass_messages_due WHERE queue = ?1
        ORDER BY due_at DESC, number DESC LIMIT 1 OFFSET ?3
    ) AS last
    CROSS JOIN windlass_messages AS message INDEXED BY windlass_messages_due
    LEFT JOIN windlass_leases AS lease ON lease.number = message.number
    WHERE queue = ?1 AND coalesce(ends_at, 0) <= ?2
        AND message.due_at <= last.due_at AND (message.due_at < last.due_at OR message.number <= last.number)
    ORDER BY message.due_at, message.number LIMIT ?4
)";

/// Deletes up to `batch` messages of the dead-letter queue `queue`: first those that are too old, then the oldest
/// beyond the largest number.
pub(super) fn trim(
    transaction: &Transaction<'_>,
    queue: &str,
    Trim { limits, batch }: Trim,
) -> Outcome<Trimmed> {
    let delete = |statement, limit: Option<i64>, batch: u64| match limit {
        Some(limit) => transaction.execute(statement, (queue, transaction.now, limit, batch.cast_signed())),
        None => Ok(0),
    };
    let too_old =
        delete(TOO_OLD, limits.max_age.map(|age| transaction.now - millis(age)), batch.into())? as u64;
    let too_many = delete(TOO_MANY, limits.max_messages.map(i64::from), u64::from(batch) - too_old)? as u64;
    Ok(Trimmed { too_old, too_many })
}
