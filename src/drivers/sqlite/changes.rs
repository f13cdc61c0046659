//! Deletes waiting messages and ends their delays, without a lease.

use super::database::{Call, Database};
use super::jobs::Access;
use crate::broker::{Change, Key};
use crate::error::Result;

const DELETE: &str = "
DELETE FROM windlass_messages WHERE number = ?1 AND queue = ?2
AND NOT EXISTS (SELECT 1 FROM windlass_leases WHERE number = ?1 AND ends_at > ?3)";

const RUN_NOW: &str =
    "UPDATE windlass_messages SET due_at = ?3, delay = 0 WHERE number = ?1 AND queue = ?2 AND due_at > ?3";

pub(super) async fn apply(database: &Database, queue: &str, change: Change, keys: &[Key]) -> Result<u64> {
    let (operation, statement) = match change {
        Change::Delete => ("delete messages", DELETE),
        Change::RunNow => ("run messages now", RUN_NOW),
    };
    let (queue, numbers) = (queue.to_owned(), Vec::from_iter(keys.iter().filter_map(Key::number)));
    let changed = database.run(Call::new(operation, Access::Durable), move |transaction| {
        transaction.check_queue(operation, &queue)?;
        let now = transaction.now;
        if change == Change::RunNow {
            transaction.waiters.expect(&queue, now);
        }
        numbers.iter().map(|number| Ok(transaction.execute(statement, (number, &queue, now))? as u64)).sum()
    });
    changed.await
}
