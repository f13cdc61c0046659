//! Creates the tables, and checks their version.

use rusqlite::Connection;

use super::errors::{Failure, Outcome};
use super::{SCHEMA, keyed};
use crate::broker::Migration;

/// Released processes refuse a higher number, so additions are recognized by their presence.
pub(super) const VERSION: u32 = 1;

/// The columns that the tables of windlass 0.1.2 lack. [`SCHEMA`] describes them.
const ADD_COLUMNS: &str = "
ALTER TABLE windlass_queues ADD max_per_key INTEGER;
ALTER TABLE windlass_queues ADD converting INTEGER;
ALTER TABLE windlass_messages ADD stored_at INTEGER;
ALTER TABLE windlass_messages ADD message_key TEXT;
ALTER TABLE windlass_messages ADD turn INTEGER;";

/// Not a part of [`SCHEMA`], because it would break each retry in a file without the column.
const KEEP_STORED_AT: &str = "
CREATE TRIGGER IF NOT EXISTS windlass_message_delayed AFTER UPDATE OF due_at ON windlass_messages
WHEN new.stored_at IS NULL BEGIN
    UPDATE windlass_messages SET stored_at = old.due_at - old.delay WHERE number = new.number;
END";

/// Returns the version of the tables, or 0 if the file has none.
pub(super) fn version(connection: &Connection) -> Outcome<u32> {
    let found = connection
        .prepare_cached("SELECT coalesce(max(version), 0) FROM windlass_schema")
        .and_then(|mut select| select.query_row([], |row| row.get(0)));
    match found.map_err(Failure::from) {
        Ok(version) if version > VERSION => Err(Failure::NewerSchema(version)),
        Err(Failure::NoSchema) => Ok(0),
        found => found,
    }
}

/// Fails unless the file has tables that this version can use.
pub(super) fn check(connection: &Connection) -> Outcome<()> {
    if version(connection)? == 0 { Err(Failure::NoSchema) } else { Ok(()) }
}

/// Creates the parts that are missing. Returns the earlier version.
pub(super) fn create(connection: &Connection) -> Outcome<u32> {
    let earlier = version(connection)?;
    connection.execute_batch(SCHEMA)?;
    if is_migrated(connection)? {
        connection.execute_batch(KEEP_STORED_AT)?;
        keyed::upgrade(connection)?;
    }
    Ok(earlier)
}

pub(super) fn is_migrated(connection: &Connection) -> Outcome<bool> {
    Ok(connection
        .prepare("SELECT 1 FROM pragma_table_info('windlass_messages') WHERE name = 'turn'")?
        .exists([])?)
}

/// Adds the missing columns, which rewrites no row, and all other missing parts.
pub(super) fn migrate(connection: &Connection) -> Outcome<Migration> {
    let before = count_changes(connection)?;
    if version(connection)? > 0 && !is_migrated(connection)? {
        connection.execute_batch(ADD_COLUMNS)?;
    }
    let from = create(connection)?;
    Ok(Migration {
        from,
        to: VERSION,
        has_changed: count_changes(connection)? != before,
        remaining_steps: Vec::new(),
    })
}

fn count_changes(connection: &Connection) -> Outcome<i64> {
    Ok(connection.query_row("PRAGMA schema_version", [], |row| row.get(0))?)
}

/// Returns false for a file that was created from an earlier copy of the schema, without the table for `publish_once`.
pub(super) fn has_keys(connection: &Connection) -> Outcome<bool> {
    Ok(connection.prepare_cached("SELECT 1 FROM sqlite_master WHERE name = 'windlass_keys'")?.exists([])?)
}

/// Returns true if the file also has tables of an application.
pub(super) fn is_shared(connection: &Connection) -> Outcome<bool> {
    let select = "SELECT 1 FROM sqlite_master
        WHERE type = 'table' AND name NOT GLOB 'windlass_*' AND name NOT GLOB 'sqlite_*'";
    Ok(connection.prepare_cached(select)?.exists([])?)
}
