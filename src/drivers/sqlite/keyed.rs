//! Creates, converts and counts keyed queues, and promotes their messages. `keyed/schema.sql` has the design.
//!
//! A message with a key is *parked* until its key has a free slot: its times are [`PARKING`] too large, so no fetch
//! sees it. The column `turn` is 0 for a message that has such a slot (it "has its turn"), 1 for one in the *line* of
//! those that wait, and 2 for a delayed one that has not joined the line yet.
//!
//! Triggers add a row to `windlass_notes` for each change to a key. Each fetch calls [`promote`], which reads these
//! notes and unparks the next messages of their keys.
//!
//! A *conversion* changes the limit of an existing queue. It parks or unparks the backlog in steps of 2,000 messages, and
//! keeps its *bookmark* in the column `converting`. Fetches deliver nothing until it has ended.
//!
//! In the statements, `?1` is the queue unless their comment says otherwise. `schema::expand` fills in `{KEY}` and
//! `{PARKING}`. The index `windlass_messages_turn` is partial, and SQLite uses it only if a statement repeats its
//! condition, so keep each `turn < 2` that looks redundant.

use std::sync::LazyLock;
use std::time::Duration;

use rusqlite::types::Value;
use rusqlite::{Connection, OptionalExtension, Row};

use super::clock::{PARKING, TOLERANCE_MS};
use super::database::{Call, Database};
use super::errors::{Failure, Outcome};
use super::schema::{self, expand};
use super::transaction::{Access, Transaction};
use super::{priorities, queues};
use crate::broker::backend::{KeyCounts, RetryingKey};
use crate::codec::queue::{dead_letter_queue, taken};
use crate::drivers::shared::escaping;
use crate::error::Result;
use crate::source::KeyFacts;

const SETTINGS: &str = "SELECT max_per_key, converting FROM windlass_queues WHERE name = ?1";

const SET_LIMIT: &str = "UPDATE windlass_queues SET max_per_key = ?2, converting = ?3 WHERE name = ?1";

/// Returns the `?2` keys with the most messages, without those that have not joined the line.
const SIZES: &str = "
SELECT message_key, count(*) FROM windlass_messages INDEXED BY windlass_messages_turn
WHERE queue = ?1 AND turn < 2 GROUP BY message_key ORDER BY count(*) DESC, message_key LIMIT ?2";

/// Returns the real `due_at` of the oldest parked message that is due at the time `?2`. `?3` is `PARKING`.
const OLDEST_IN_LINE: &str = "
SELECT due_at - ?3 FROM windlass_messages INDEXED BY windlass_messages_due
WHERE queue = ?1 AND due_at BETWEEN ?3 AND ?2 + ?3 ORDER BY due_at LIMIT 1";

/// Returns the key whose line has waited longest behind a retry, and the real `due_at` of the first message in that line.
/// `?2` is the current time, and `?3` is `PARKING`.
const RETRYING: &str = "
SELECT line.message_key, second.due_at - ?3 FROM (
    SELECT message_key, min(number) AS number FROM windlass_messages INDEXED BY windlass_messages_turn
    WHERE queue = ?1 AND turn < 2 AND turn = 1 GROUP BY message_key
) AS line CROSS JOIN windlass_messages AS second USING (number) WHERE EXISTS (
    SELECT 1 FROM windlass_messages INDEXED BY windlass_messages_turn
    WHERE queue = ?1 AND message_key = line.message_key AND turn < 2 AND turn = 0 AND (attempt > 1 OR due_at > ?2)
) ORDER BY second.due_at LIMIT 1";

/// Inserts a message that is already parked, because the trigger that parks it for other publishers writes each row twice.
///
/// Takes the values of `INSERT` in `publisher.rs`: the queue, `due_at`, the delay, the id, the properties and the body.
pub(super) static INSERT_PARKED: LazyLock<String> = LazyLock::new(|| {
    let values =
        expand("?1, ?2 + {PARKING}, ?3 + {PARKING}, ?4, ?5, ?6, ?2 - ?3, coalesce({KEY}, ''), 1 + (?3 > 0)");
    format!(
        "INSERT INTO windlass_messages (queue, due_at, delay, id, properties, body, stored_at, message_key, turn) VALUES ({})",
        values.replace("properties", "?5")
    )
});

/// Returns the bookmark that lies 2,000 messages, of any queue, below the bookmark `?1`. `NULL` if none is left.
const NEXT_BOOKMARK: &str = "SELECT min(number) - 1 FROM (SELECT number FROM windlass_messages WHERE number <= ?1 ORDER BY number DESC LIMIT 2000)";

/// Parks the messages with a key whose numbers are above `?2` and up to `?3`.
///
/// The steps go from the newest message to the oldest, so that consumers of earlier versions still take the oldest ones
/// meanwhile. A message in flight is parked, too, and keeps its lease. So it waits for its turn if it returns.
const PARK: &str = "
UPDATE windlass_messages NOT INDEXED SET
    message_key = {KEY}, turn = 1 + (turn IS NULL AND stored_at IS NULL AND attempt = 1 AND delay > 0),
    stored_at = coalesce(stored_at, due_at - delay), due_at = due_at + {PARKING}, delay = delay + {PARKING}
WHERE number > ?2 AND number <= ?3 AND queue = ?1 AND coalesce(turn, 0) = 0 AND {KEY} IS NOT NULL";

/// Makes up to 2,000 messages plain again. The first statement takes those that have their turn, and makes each one due no
/// later than the first in its line, so that it stays ahead. The second one unparks the others, and must run afterwards.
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

/// The largest number of notes that one fetch reads. It is twice as many as the notes that a fetch can cause.
const MAX_KEYS: usize = 2_000;

/// Selects the notes that are due at the time `?2`.
const NOTES: &str = "
SELECT due_at, number, message_key FROM windlass_notes WHERE queue = ?1 AND due_at <= ?2 ORDER BY due_at, number";

/// Selects the parked messages with the priority `?3` that are due at the time `?2`, with the columns of a note. `?4` is
/// `PARKING`.
const URGENT: &str = "
SELECT urgent.due_at, number, message_key FROM windlass_priorities AS urgent INDEXED BY windlass_priorities_due
CROSS JOIN windlass_messages NOT INDEXED USING (number)
WHERE urgent.queue = ?1 AND priority = ?3 AND urgent.due_at BETWEEN ?4 AND ?2 + ?4
ORDER BY urgent.due_at, urgent.number";

/// Deletes the notes up to and including the one with the `due_at` `?2` and the number `?3`.
const DELETE_NOTES: &str = "DELETE FROM windlass_notes WHERE queue = ?1 AND (due_at, number) <= (?2, ?3)";

const FIRST_NOTE: &str = "SELECT due_at FROM windlass_notes WHERE queue = ?1 ORDER BY due_at, number LIMIT 1";

/// Moves notes that lie more than `?3` ms in the future to the current time `?2`, and looks at 32 of them in each run.
///
/// Only the note of a delayed message belongs in the future, so that one stays. Any other shows that the clock was set back.
const FOLLOW_CLOCK: &str = "
UPDATE OR REPLACE windlass_notes SET due_at = ?2 WHERE queue = ?1 AND (due_at, number) IN (
    SELECT due_at, number FROM (
        SELECT due_at, number FROM windlass_notes WHERE queue = ?1 AND due_at > ?2 + ?3 ORDER BY due_at LIMIT 32
    ) AS note WHERE NOT EXISTS (SELECT 1 FROM windlass_messages WHERE number = note.number AND turn = 2)
)";

/// Selects the messages of the key `?2` that have their turn, and then those in its line.
const LINE: &str = "
SELECT turn, due_at, number FROM windlass_messages INDEXED BY windlass_messages_turn
WHERE queue = ?1 AND message_key = CAST(?2 AS TEXT) AND turn < 2 ORDER BY turn, number";

/// Selects the delayed messages of the key `?2` whose delay has ended. `?3` is the current time plus `PARKING`.
const JOINING: &str = "
SELECT due_at, number FROM windlass_messages INDEXED BY windlass_messages_later
WHERE queue = ?1 AND message_key = CAST(?2 AS TEXT) AND turn = 2 AND due_at <= ?3 ORDER BY due_at, number";

/// Gives the message `?1` its turn, and unparks it. `?2` is the current time, and `?3` is `PARKING`.
///
/// The message goes to the end of the queue, so that keys alternate. A retry from before a conversion keeps its delay.
///
/// SQLite writes a whole row again, body and all, unless its size stays the same. The two times lose 10 bytes here, so the
/// JSON of a large message gains as many spaces.
const PROMOTE: &str = "
UPDATE windlass_messages SET
    turn = 0, delay = delay - ?3, due_at = max(?2, CASE WHEN delay > ?3 THEN due_at - ?3 ELSE 0 END),
    properties = CASE
        WHEN length(body) > 8000 AND delay = ?3 AND typeof(properties) = 'text' THEN properties || printf('%10s', '')
        ELSE properties
    END
WHERE number = ?1";

/// The kind of a queue.
#[derive(Clone, Copy)]
pub(super) struct Settings {
    pub(super) max_per_key: Option<u32>,
    /// The bookmark during a conversion, which starts at `i64::MAX`. `park` and `unpark` explain its other values.
    converting: Option<i64>,
}

impl Settings {
    pub(super) fn read(connection: &Connection, queue: &str) -> Outcome<Self> {
        let (max_per_key, converting) = connection
            .prepare_cached(SETTINGS)?
            .query_row([queue], |row| row.try_into())
            .optional()?
            .unwrap_or_default();
        Ok(Self { max_per_key, converting })
    }
}

/// Adds the tables and triggers for keyed queues.
fn prepare(transaction: &Transaction<'_>, operation: &'static str, queue: &str) -> Outcome<()> {
    if transaction.has_owner(queue)? {
        return Err(Failure::Rejected(taken(operation, queue)));
    }
    transaction.connection.execute_batch(&expand(include_str!("keyed/schema.sql")))?;
    schema::apply(transaction.connection)
}

/// Creates a keyed queue and its dead-letter queue. Returns the limit that the queue has, which differs if it existed.
pub(super) async fn create(database: &Database, queue: &str, max_per_key: u32) -> Result<Option<u32>> {
    const OPERATION: &str = "create keyed queue";
    let queue = queue.to_owned();
    let created = database.run(Call::new(OPERATION, Access::Create), move |transaction| {
        schema::apply(transaction.connection)?;
        prepare(transaction, OPERATION, &queue)?;
        if !transaction.has_queue(&queue)? {
            queues::insert(transaction, &queue)?;
            transaction.execute(SET_LIMIT, (&queue, max_per_key, None::<i64>))?;
        }
        queues::insert(transaction, &dead_letter_queue(&queue))?;
        Ok(Settings::read(transaction.connection, &queue)?.max_per_key)
    });
    created.await
}

pub(super) async fn convert(database: &Database, queue: &str, max_per_key: Option<u32>) -> Result<()> {
    const CALL: Call = Call::new("convert queue", Access::Durable);
    let name = queue.to_owned();
    let begun = database.run(CALL, move |transaction| {
        transaction.check_queue(CALL.operation, &name)?;
        if Settings::read(transaction.connection, &name)?.max_per_key != max_per_key {
            prepare(transaction, CALL.operation, &name)?;
            transaction.execute(SET_LIMIT, (&name, max_per_key, i64::MAX))?;
            transaction.waiters.wake_at(&name, transaction.now);
        }
        Ok(())
    });
    begun.await?;
    loop {
        let name = queue.to_owned();
        if !database.run(CALL, move |transaction| conversion_step(transaction, &name)).await? {
            return Ok(());
        }
    }
}

pub(super) async fn max_per_key(database: &Database, queue: &str) -> Result<Option<u32>> {
    let queue = queue.to_owned();
    let call = Call::new("find queue", Access::Read);
    Ok(database
        .run(call, move |transaction| Settings::read(transaction.connection, &queue))
        .await?
        .max_per_key)
}

/// Returns the time from which the oldest message has waited for its key.
fn oldest_in_line(transaction: &Transaction<'_>, queue: &str) -> Outcome<Option<i64>> {
    Ok(transaction
        .prepare(OLDEST_IN_LINE)?
        .query_row((queue, transaction.now, PARKING), |row| row.get(0))
        .optional()?)
}

pub(super) fn count(transaction: &Transaction<'_>, queue: &str) -> Outcome<Option<KeyCounts>> {
    let Some(max_per_key) = Settings::read(transaction.connection, queue)?.max_per_key else {
        return Ok(None);
    };
    let mut sizes = transaction.prepare(SIZES)?;
    let sizes = sizes.query_map((queue, KeyCounts::BUSIEST), |row| {
        let key = row.get_ref(0)?.as_bytes()?;
        let size: i64 = row.get(1)?;
        Ok((escaping::text(key), size.unsigned_abs()))
    })?;
    let busiest = sizes.collect::<rusqlite::Result<_>>()?;
    let oldest =
        oldest_in_line(transaction, queue)?.map(|time| Duration::from_millis(transaction.now.abs_diff(time)));
    let retrying = if max_per_key == 1 && oldest.is_some() { retrying(transaction, queue)? } else { None };
    Ok(Some(KeyCounts { max_per_key, busiest, oldest, retrying }))
}

fn retrying(transaction: &Transaction<'_>, queue: &str) -> Outcome<Option<RetryingKey>> {
    let found = transaction.prepare(RETRYING)?.query_row((queue, transaction.now, PARKING), |row| {
        let key = escaping::text(row.get_ref(0)?.as_bytes()?);
        Ok(RetryingKey { key, wait: Duration::from_millis(transaction.now.abs_diff(row.get(1)?)) })
    });
    Ok(found.optional()?)
}

/// Parks or unparks a part of the backlog. Returns false if no conversion is left.
///
/// Each fetch takes a step, too, so any consumer finishes a conversion that was interrupted.
fn conversion_step(transaction: &mut Transaction<'_>, queue: &str) -> Outcome<bool> {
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

/// Parks the next messages, from the number `bookmark` downwards. Returns the next bookmark, or `None` at the end.
fn park(transaction: &Transaction<'_>, queue: &str, bookmark: i64) -> Outcome<Option<i64>> {
    let next: Option<i64> = transaction.prepare(NEXT_BOOKMARK)?.query_row([bookmark], |row| row.get(0))?;
    transaction.execute(&expand(PARK), (queue, next, bookmark))?;
    Ok(next)
}

/// Runs one statement of `UNPARK`, and returns the next bookmark, or `None` at the end. The bookmark is only a flag here:
/// it becomes 0 when no message has a turn any more, so that later steps skip the first statement.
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

/// The time and the number of a message, and its key.
type Note = (i64, i64, Value);

/// Unparks the messages whose keys have a free slot, or takes one step of a conversion. Each fetch calls this first.
/// Returns the facts about the keys, and false if the fetch must deliver nothing, because the conversion goes on.
pub(super) fn promote(transaction: &mut Transaction<'_>, queue: &str) -> Outcome<(KeyFacts, bool)> {
    let Settings { max_per_key, converting } = Settings::read(transaction.connection, queue)?;
    let is_converting = converting.is_some() && conversion_step(transaction, queue)?;
    let Some(limit) = max_per_key.filter(|_| !is_converting) else {
        return Ok((KeyFacts::of_broker(max_per_key, false), !is_converting));
    };
    while transaction.execute(FOLLOW_CLOCK, (queue, transaction.now, TOLERANCE_MS))? > 0 {}
    let mut select = transaction.prepare(NOTES)?;
    let mut notes: Vec<Note> = select
        .query_map((queue, transaction.now), read_note)?
        .take(MAX_KEYS)
        .collect::<rusqlite::Result<_>>()?;
    if let Some((due_at, number, _)) = notes.last() {
        transaction.execute(DELETE_NOTES, (queue, due_at, number))?;
    }
    // More notes may be waiting, and those of messages with a priority could be far behind.
    if notes.len() == MAX_KEYS {
        notes.extend(most_urgent(transaction, queue)?);
    }
    let mut update = transaction.prepare(PROMOTE)?;
    for (.., key) in &notes {
        for (_, number) in next_in_line(transaction, queue, key, limit as usize)? {
            update.execute((number, transaction.now, PARKING))?;
        }
    }
    Ok((KeyFacts::of_broker(max_per_key, oldest_in_line(transaction, queue)?.is_some()), true))
}

/// Returns the keys of the most urgent parked messages, which must not wait for a backlog of notes before their own.
fn most_urgent(transaction: &Transaction<'_>, queue: &str) -> Outcome<Vec<Note>> {
    let (mut notes, mut level) = (Vec::new(), priorities::highest(transaction, queue)?);
    while let Some(priority) = level.filter(|_| notes.len() < MAX_KEYS) {
        let mut select = transaction.prepare(URGENT)?;
        let found = select.query_map((queue, transaction.now, priority, PARKING), read_note)?;
        for note in found.take(MAX_KEYS - notes.len()) {
            notes.push(note?);
        }
        level = priorities::next_below(transaction, queue, priority)?;
    }
    Ok(notes)
}

/// Reads a note. Another program can store a key that is no valid UTF-8, which must not stop the queue.
fn read_note(row: &Row<'_>) -> rusqlite::Result<Note> {
    let bytes = row.get_ref(2)?.as_bytes()?;
    let key =
        str::from_utf8(bytes).map_or_else(|_| Value::Blob(bytes.into()), |text| Value::Text(text.into()));
    Ok((row.get(0)?, row.get(1)?, key))
}

/// Returns the times and the numbers of the messages that get the free turns of a key.
///
/// Numbers order the line. Times decide only where a delayed message joins it.
fn next_in_line(
    transaction: &Transaction<'_>,
    queue: &str,
    key: &Value,
    limit: usize,
) -> Outcome<Vec<(i64, i64)>> {
    let mut free = limit;
    let mut next = Vec::new();
    for row in transaction.prepare(LINE)?.query_map((queue, key), |row| row.try_into())?.take(limit) {
        match row? {
            (0_i64, _, _) => free -= 1,
            (_, due_at, number) => next.push((due_at, number)),
        }
    }
    let values = (queue, key, transaction.now + PARKING);
    for row in transaction.prepare(JOINING)?.query_map(values, |row| row.try_into())?.take(free) {
        next.push(row?);
    }
    next.sort_unstable();
    next.truncate(free);
    Ok(next)
}

/// Returns the time from which a fetch has work to do for the keys of a queue.
pub(super) fn next_due(connection: &Connection, queue: &str) -> Outcome<Option<i64>> {
    Ok(match Settings::read(connection, queue)? {
        Settings { converting: Some(_), .. } => Some(0),
        Settings { max_per_key: None, .. } => None,
        _ => connection.prepare_cached(FIRST_NOTE)?.query_row([queue], |row| row.get(0)).optional()?,
    })
}
