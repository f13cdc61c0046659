//! Deletes, expedites and leases waiting messages by their numbers, for the tools. No source is involved.
//!
//! In the statements, `?1` is the number of a message, `?2` its queue, and `?3` the current time.

use super::database::{Call, Database};
use super::transaction::Access;
use crate::broker::backend::{Change, Hold, StorageKey};
use crate::error::Result;

const DELETE: &str = "
DELETE FROM windlass_messages WHERE number = ?1 AND queue = ?2
AND NOT EXISTS (SELECT 1 FROM windlass_leases WHERE number = ?1 AND ends_at > ?3)";

/// Ends the delay of a message. If that waits for its key, a trigger in `keyed/schema.sql` parks it again.
const RUN_NOW: &str =
    "UPDATE windlass_messages SET due_at = ?3, delay = 0 WHERE number = ?1 AND queue = ?2 AND due_at > ?3";

/// Leases a message for `?4` ms from the time `?3`, unless it is leased. A `delivery` of `NULL` belongs to no source.
const TAKE: &str = "
INSERT OR REPLACE INTO windlass_leases (number, delivery, ends_at, unsettled)
SELECT number, NULL, ?3 + ?4, coalesce(unsettled, 0) FROM windlass_messages LEFT JOIN windlass_leases USING (number)
WHERE number = ?1 AND queue = ?2 AND coalesce(ends_at, 0) <= ?3";

const RELEASE: &str = "UPDATE windlass_leases SET ends_at = 0 WHERE number = ?1 AND delivery IS NULL";
const DELETE_HELD: &str = "DELETE FROM windlass_messages WHERE number = ?1";

/// Returns the number of changed messages.
pub(super) async fn apply(
    database: &Database,
    queue: &str,
    change: Change,
    keys: &[StorageKey],
) -> Result<u64> {
    let (operation, statement) = match change {
        Change::Delete => ("delete messages", DELETE),
        Change::RunNow => ("run messages now", RUN_NOW),
    };
    let (queue, numbers) = (queue.to_owned(), Vec::from_iter(keys.iter().filter_map(StorageKey::number)));
    let changed = database.run(Call::new(operation, Access::Durable), move |transaction| {
        transaction.check_queue(operation, &queue)?;
        let now = transaction.now;
        // Wakes the sources after a deletion, too, because that can let the next message of a key through.
        transaction.waiters.wake_at(&queue, now);
        numbers.iter().map(|number| Ok(transaction.execute(statement, (number, &queue, now))? as u64)).sum()
    });
    changed.await
}

/// Takes one step in the redrive of a dead letter, which is leased while its copy is published. Returns false if the
/// step has changed no row.
pub(super) async fn hold(database: &Database, queue: &str, step: Hold, key: &StorageKey) -> Result<bool> {
    let (queue, number) = (queue.to_owned(), key.number());
    let changed = database.run(Call::new("redrive", Access::Durable), move |transaction| match step {
        Hold::Take => transaction.execute(TAKE, (number, &queue, transaction.now, Hold::MILLIS)),
        Hold::Release => transaction.execute(RELEASE, (number,)),
        Hold::Delete => transaction.execute(DELETE_HELD, (number,)),
    });
    Ok(changed.await? > 0)
}
