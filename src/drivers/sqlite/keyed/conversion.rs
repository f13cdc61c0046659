//! Parks or unparks the backlog of a queue in short steps. Each fetch takes one, too, so any consumer finishes a conversion.

use super::{Settings, expand};
use crate::drivers::sqlite::errors::Outcome;
use crate::drivers::sqlite::transaction::Transaction;

const NEXT_BOOKMARK: &str = "SELECT min(number) - 1 FROM (SELECT number FROM windlass_messages WHERE number <= ?1 ORDER BY number DESC LIMIT 2000)";

/// Goes backwards, so that consumers of earlier versions still take the oldest messages meanwhile. A message in flight is
/// parked, too, and keeps its lease. So it waits for its turn if it returns.
const PARK: &str = "
UPDATE windlass_messages NOT INDEXED SET
    message_key = {KEY}, turn = 1 + (turn IS NULL AND stored_at IS NULL AND attempt = 1 AND delay > 0),
    stored_at = coalesce(stored_at, due_at - delay), due_at = due_at + {PARKING}, delay = delay + {PARKING}
WHERE number > ?2 AND number <= ?3 AND queue = ?1 AND coalesce(turn, 0) = 0 AND {KEY} IS NOT NULL";

/// For the messages that have their turn, each of which stays ahead of its line, and then for the parked ones.
const UNPARK: [&str; 2] = [
    "UPDATE windlass_messages SET message_key = NULL, turn = NULL, due_at = min(due_at, coalesce((
        SELECT due_at - {PARKING} FROM windlass_messages AS next INDEXED BY windlass_messages_turn
        WHERE queue = ?1 AND message_key = windlass_messages.message_key AND turn < 2 AND turn = 1 ORDER BY number LIMIT 1
    ), due_at)) WHERE number IN (
        SELECT number FROM windlass_messages INDEXED BY windlass_messages_due
        WHERE queue = ?1 AND due_at < {PARKING} AND turn = 0 LIMIT 2000
    )",
    "UPDATE windlass_messages SET message_key = NULL, turn = NULL, due_at = due_at - {PARKING}, delay = delay - {PARKING}
    WHERE number IN (
        SELECT number FROM windlass_messages INDEXED BY windlass_messages_due
        WHERE queue = ?1 AND due_at >= {PARKING} AND turn > 0 ORDER BY due_at LIMIT 2000
    )",
];

/// Takes one step. Returns false if no conversion is left.
pub(super) fn conversion_step(transaction: &mut Transaction<'_>, queue: &str) -> Outcome<bool> {
    let Settings { max_per_key, converting: Some(bookmark) } = Settings::read(transaction.connection, queue)?
    else {
        return Ok(false);
    };
    let next = match max_per_key {
        Some(_) => park(transaction, queue, bookmark)?,
        None => unpark(transaction, queue, bookmark)?,
    };
    transaction.execute("UPDATE windlass_queues SET converting = ?2 WHERE name = ?1", (queue, next))?;
    Ok(next.is_some())
}

fn park(transaction: &Transaction<'_>, queue: &str, bookmark: i64) -> Outcome<Option<i64>> {
    let next: Option<i64> = transaction.prepare(NEXT_BOOKMARK)?.query_row([bookmark], |row| row.get(0))?;
    transaction.execute(&expand(PARK), (queue, next, bookmark))?;
    Ok(next)
}

/// The bookmark becomes 0 when no message has a turn any more.
fn unpark(transaction: &Transaction<'_>, queue: &str, bookmark: i64) -> Outcome<Option<i64>> {
    let [active, parked] = UNPARK.map(expand);
    if bookmark > 0 && transaction.execute(&active, [queue])? > 0 {
        return Ok(Some(bookmark));
    }
    if transaction.execute(&parked, [queue])? > 0 {
        return Ok(Some(0));
    }
    transaction.execute("DELETE FROM windlass_notes WHERE queue = ?1", [queue])?;
    Ok(None)
}
