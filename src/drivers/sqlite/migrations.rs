//! Lists the migrations, and applies those that a file lacks.
//!
//! Processes of 0.1.4 refuse a higher number in `windlass_schema`, and add parts without recording them. So a migration is
//! recognized by something that it creates. The first one is [`SCHEMA`], which runs each time and adds only what is missing.

use rusqlite::Connection;

use super::errors::Outcome;
use super::{SCHEMA, keyed};

/// A change to the schema.
pub(super) struct Step {
    script: &'static str,
    /// The name of a table, an index or a trigger that the script creates, or of a column as `table.column`.
    adds: &'static str,
    /// The table without which it does not apply. Only a file that has had a keyed queue has `windlass_notes`.
    needs: &'static str,
    /// False if the driver also runs without it, so that a file that cannot be written still opens.
    pub(super) is_required: bool,
}

macro_rules! migrations {
    ($($file:literal, adds: $adds:literal, needs: $needs:literal, is_required: $is_required:literal;)+) => {
        const STEPS: &[Step] = &[$(Step {
            script: include_str!(concat!("migrations/", $file, ".sql")),
            adds: $adds,
            needs: $needs,
            is_required: $is_required,
        }),+];
    };
}

migrations! {
    "2_keyed_columns", adds: "windlass_messages.turn", needs: "windlass_messages", is_required: true;
    "3_stored_at", adds: "windlass_message_delayed", needs: "windlass_messages", is_required: false;
    "4_latest_only", adds: "windlass_latest_moved", needs: "windlass_notes", is_required: false;
    "5_delayed_latest_only", adds: "windlass_latest_delayed_parked", needs: "windlass_notes", is_required: false;
    "6_priorities", adds: "windlass_publish.priority", needs: "windlass_messages", is_required: false;
}

/// Returns true if the file has a table, an index or a trigger with this name, or a column `table.column`.
pub(super) fn has(connection: &Connection, name: &str) -> Outcome<bool> {
    Ok(match name.split_once('.') {
        Some(column) => {
            connection.prepare("SELECT 1 FROM pragma_table_info(?1) WHERE name = ?2")?.exists(column)?
        }
        None => connection.prepare_cached("SELECT 1 FROM sqlite_master WHERE name = ?1")?.exists([name])?,
    })
}

impl Step {
    fn is_pending(&self, connection: &Connection) -> Outcome<bool> {
        Ok(has(connection, self.needs)? && !has(connection, self.adds)?)
    }
}

pub(super) fn pending(connection: &Connection) -> Outcome<Vec<&'static Step>> {
    STEPS
        .iter()
        .filter_map(|step| step.is_pending(connection).map(|is| is.then_some(step)).transpose())
        .collect()
}

/// Creates the tables, or brings them up to date. The caller's transaction makes that atomic, and keeps other processes out.
pub(super) fn apply(connection: &Connection) -> Outcome<()> {
    connection.execute_batch(SCHEMA)?;
    for step in STEPS {
        if step.is_pending(connection)? {
            connection.execute_batch(&keyed::expand(step.script).replace("{SCHEMA}", SCHEMA))?;
        }
    }
    Ok(())
}
