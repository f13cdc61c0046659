//! Gives the free turns of the noted keys to their next messages.

use rusqlite::types::Value;
use rusqlite::{Connection, OptionalExtension, Row};

use super::{PARKING, Settings, conversion, oldest_in_line};
use crate::drivers::sqlite::clock::TOLERANCE_MS;
use crate::drivers::sqlite::errors::Outcome;
use crate::drivers::sqlite::priorities;
use crate::drivers::sqlite::transaction::Transaction;
use crate::source::KeyFacts;

/// The number of keys that a fetch looks at. It is twice as many as the notes that a fetch can cause.
const MAX_KEYS: usize = 2_000;

const NOTES: &str = "
SELECT due_at, number, message_key FROM windlass_notes WHERE queue = ?1 AND due_at <= ?2 ORDER BY due_at, number";

/// The parked messages with the priority `?3` that are due, in the form of notes.
const URGENT: &str = "
SELECT urgent.due_at, number, message_key FROM windlass_priorities AS urgent INDEXED BY windlass_priorities_due
CROSS JOIN windlass_messages NOT INDEXED USING (number)
WHERE urgent.queue = ?1 AND priority = ?3 AND urgent.due_at BETWEEN ?4 AND ?2 + ?4
ORDER BY urgent.due_at, urgent.number";

const DELETE_NOTES: &str = "DELETE FROM windlass_notes WHERE queue = ?1 AND (due_at, number) <= (?2, ?3)";
const FIRST_NOTE: &str = "SELECT due_at FROM windlass_notes WHERE queue = ?1 ORDER BY due_at, number LIMIT 1";

/// Only the note of a delayed message belongs in the future. Any other shows that the clock was set back.
const FOLLOW_CLOCK: &str = "
UPDATE OR REPLACE windlass_notes SET due_at = ?2 WHERE queue = ?1 AND (due_at, number) IN (
    SELECT due_at, number FROM (
        SELECT due_at, number FROM windlass_notes WHERE queue = ?1 AND due_at > ?2 + ?3 ORDER BY due_at LIMIT 32
    ) AS note WHERE NOT EXISTS (SELECT 1 FROM windlass_messages WHERE number = note.number AND turn = 2)
)";

/// The messages that have their turn, and then the line.
const LINE: &str = "
SELECT turn, due_at, number FROM windlass_messages INDEXED BY windlass_messages_turn
WHERE queue = ?1 AND message_key = CAST(?2 AS TEXT) AND turn < 2 ORDER BY turn, number";

const JOINING: &str = "
SELECT due_at, number FROM windlass_messages INDEXED BY windlass_messages_later
WHERE queue = ?1 AND message_key = CAST(?2 AS TEXT) AND turn = 2 AND due_at <= ?3 ORDER BY due_at, number";

/// At the end of the queue, so that keys take turns. A retry from before a conversion keeps its delay.
///
/// SQLite writes a whole row again, body and all, unless its size stays the same. The two times lose 10 bytes here, so the JSON
/// of a large message gains as many spaces.
const PROMOTE: &str = "
UPDATE windlass_messages SET
    turn = 0, delay = delay - ?3, due_at = max(?2, CASE WHEN delay > ?3 THEN due_at - ?3 ELSE 0 END),
    properties = CASE
        WHEN length(body) > 8000 AND delay = ?3 AND typeof(properties) = 'text' THEN properties || printf('%10s', '')
        ELSE properties
    END
WHERE number = ?1";

/// The time and the number of a message, and its key.
type Note = (i64, i64, Value);

/// Prepares a fetch. Returns the facts about the keys, and false if the fetch must wait for a conversion.
pub(in crate::drivers::sqlite) fn promote(
    transaction: &mut Transaction<'_>,
    queue: &str,
) -> Outcome<(KeyFacts, bool)> {
    let Settings { max_per_key, converting } = Settings::read(transaction.connection, queue)?;
    let is_converting = converting.is_some() && conversion::conversion_step(transaction, queue)?;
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
pub(in crate::drivers::sqlite) fn next_due(connection: &Connection, queue: &str) -> Outcome<Option<i64>> {
    Ok(match Settings::read(connection, queue)? {
        Settings { converting: Some(_), .. } => Some(0),
        Settings { max_per_key: None, .. } => None,
        _ => connection.prepare_cached(FIRST_NOTE)?.query_row([queue], |row| row.get(0)).optional()?,
    })
}
