//! Creates and migrates the tables, and makes sure at the start that the driver can run on them.
//!
//! Processes of 0.1.4 refuse a higher number in `windlass_schema`, and add parts without recording them. So a migration
//! is recognized by something that it creates. The first one is [`SCHEMA`], which runs each time and adds only what is
//! missing.

use std::time::Duration;

use rusqlite::Connection;

use super::clock::PARKING;
use super::connection::version;
use super::database::{Call, Database};
use super::errors::Outcome;
use super::options::{Mode, Options};
use super::transaction::Access;
use super::{LOG, SCHEMA, VERSION};
use crate::broker::Migration;
use crate::drivers::shared::connecting::endpoint::OldSchema;
use crate::error::{Error, ErrorKind, Escaped, Result};

const OPEN: &str = "open";

/// The wait for the write lock if the driver also runs without the migration.
const BRIEF_WAIT: Duration = Duration::from_secs(1);

pub(super) const FIX: &str = "run `windlass migrate --url <URL>` or `Connector::migrate` with write access to the file \
                   (your services can keep running)";

/// A change to the schema.
struct Step {
    script: &'static str,
    /// The name of a table, an index or a trigger that the script creates, or of a column as `table.column`.
    adds: &'static str,
    /// The table without which it does not apply. Only a file that has had a keyed queue has `windlass_notes`.
    needs: &'static str,
    /// False if the driver also runs without it, so that a file that cannot be written still opens.
    is_required: bool,
}

impl Step {
    fn is_pending(&self, connection: &Connection) -> Outcome<bool> {
        Ok(has(connection, self.needs)? && !has(connection, self.adds)?)
    }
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

/// Migrates an old file if that is allowed. Returns an error if it remains too old for the driver.
pub(super) async fn open(database: &Database, options: &Options) -> Result<()> {
    if options.old_schema == OldSchema::Ignore {
        return Ok(());
    }
    let pending =
        database.run_if_created(Call::new(OPEN, Access::Read), |transaction| pending(transaction.connection));
    let pending = pending.await?.unwrap_or_default();
    let is_too_old = pending.iter().any(|step| step.is_required);
    // The other migrations only concern writes.
    if pending.is_empty() || options.mode == Mode::ReadOnly && !is_too_old {
        return Ok(());
    }
    let call = Call::new(OPEN, Access::Durable);
    let call = if is_too_old { call } else { Call { timeout: BRIEF_WAIT, ..call } };
    let migrated = match options.old_schema {
        OldSchema::Migrate => database.run(call, |transaction| apply(transaction.connection)).await,
        _ => Err(Error::new(ErrorKind::Refused, OPEN)
            .with_transient(false)
            .with_message("this program does not migrate when it connects")),
    };
    let Err(cause) = migrated else {
        tracing::info!(target: LOG, "migrated the schema");
        return Ok(());
    };
    let reason = cause.message().map_or_else(|| cause.to_string(), str::to_owned);
    if is_too_old {
        return Err(Error::new(ErrorKind::Unsupported, OPEN)
            .with_transient(cause.is_transient())
            .with_message(format!("the database schema is too old, and was not migrated ({reason}); {FIX}"))
            .with_context("file", options.path.display().to_string()));
    }
    tracing::warn!(
        target: LOG, file = %Escaped(options.path.display()),
        "the database schema still works, but is out of date, and was not migrated ({}); {FIX}", Escaped(&reason)
    );
    Ok(())
}

pub(super) fn migrate(connection: &Connection) -> Outcome<Migration> {
    let (from, before) = (version(connection)?, count_changes(connection)?);
    apply(connection)?;
    let has_changed = count_changes(connection)? != before;
    Ok(Migration { from, to: VERSION, has_changed, remaining_steps: Vec::new() })
}

fn count_changes(connection: &Connection) -> Outcome<i64> {
    Ok(connection.query_row("PRAGMA schema_version", [], |row| row.get(0))?)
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

fn pending(connection: &Connection) -> Outcome<Vec<&'static Step>> {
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
            connection.execute_batch(&expand(step.script).replace("{SCHEMA}", SCHEMA))?;
        }
    }
    Ok(())
}

/// Fills in the placeholders of a script, such as `{KEY}`, with the parts that several statements share.
pub(super) fn expand(script: &str) -> String {
    let replaced_by = |turn| include_str!("keyed/replaced.sql").replace("{TURN}", turn);
    script
        .replace("{NOW}", "CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)")
        .replace("{REPLACED}", &replaced_by("1"))
        .replace("{REPLACED_BY_DELAYED}", &replaced_by("2"))
        .replace("{DELAYED_AND_REPLACED}", include_str!("keyed/replaced_delayed.sql"))
        .replace("{IS_LATEST}", include_str!("keyed/is_latest.sql"))
        .replace("{KEY}", include_str!("keyed/key.sql"))
        .replace("{PARKING}", &PARKING.to_string())
}
