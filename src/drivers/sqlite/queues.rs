//! Creates and deletes queues.

use super::database::{Call, Database};
use super::errors::{Failure, Outcome};
use super::schema;
use super::transaction::{Access, Transaction};
use crate::codec::queue::{dead_letter_queue, taken};
use crate::error::Result;

/// The number of messages that one transaction deletes, so that other writers are not blocked for long.
const BATCH: usize = 2_000;

const PURGE: &str = "
DELETE FROM windlass_messages WHERE number IN (
    SELECT number FROM windlass_messages INDEXED BY windlass_messages_due WHERE queue = ?1 LIMIT ?2
)";

const PURGE_KEYS: &str =
    "DELETE FROM windlass_keys WHERE rowid IN (SELECT rowid FROM windlass_keys WHERE queue = ?1 LIMIT ?2)";

/// Creates a queue, its dead-letter queue, and the file and its tables if they are missing.
pub(super) async fn create(database: &Database, queue: &str) -> Result<()> {
    let queues = [queue.to_owned(), dead_letter_queue(queue)];
    let created = database.run(Call::new("create queue", Access::Create), move |transaction| {
        schema::apply(transaction.connection)?;
        if transaction.has_owner(&queues[0])? {
            return Err(Failure::Rejected(taken("create queue", &queues[0])));
        }
        queues.iter().try_for_each(|queue| insert(transaction, queue))
    });
    created.await
}

pub(super) fn insert(transaction: &mut Transaction<'_>, queue: &str) -> Outcome<()> {
    delete_if_expired(transaction, queue)?;
    transaction.execute("INSERT OR IGNORE INTO windlass_queues (name) VALUES (?1)", [queue]).map(drop)
}

/// Deletes an expired exclusive queue with its messages, so that its name is free. Leaves a live queue alone.
pub(super) fn delete_if_expired(transaction: &mut Transaction<'_>, queue: &str) -> Outcome<()> {
    if transaction.has_queue(queue)? { Ok(()) } else { transaction.delete_queue(queue) }
}

pub(super) async fn delete(database: &Database, queue: &str) -> Result<()> {
    loop {
        let queue = queue.to_owned();
        let call = Call::new("delete queue", Access::Durable);
        let step = database.run_if_created(call, move |transaction| delete_step(transaction, &queue));
        if step.await? != Some(false) {
            return Ok(());
        }
    }
}

/// Deletes a batch of messages or deduplication keys, and the queue if none is left. Returns true if the queue is gone.
pub(super) fn delete_step(transaction: &mut Transaction<'_>, queue: &str) -> Outcome<bool> {
    let is_empty = transaction.execute(PURGE, (queue, BATCH as i64))? < BATCH
        && transaction.execute(PURGE_KEYS, (queue, BATCH as i64))? < BATCH;
    if is_empty {
        transaction.delete_queue(queue)?;
    }
    Ok(is_empty)
}
