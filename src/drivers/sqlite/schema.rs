//! Checks the version of the tables, and makes sure at the start that the driver can run on them.

use std::time::Duration;

use rusqlite::Connection;

use super::database::{Call, Database};
use super::errors::{Failure, Outcome};
use super::jobs::Access;
use super::options::{Mode, Options};
use super::{LOG, migrations};
use crate::broker::Migration;
use crate::drivers::shared::connecting::endpoint::OldSchema;
use crate::error::{Error, ErrorKind, Escaped, Result};

/// Released processes refuse a higher number, so only a change that must keep them out raises it.
pub(super) const VERSION: u32 = 1;

const OPEN: &str = "open";

/// The wait for the write lock if the driver also runs without the migration.
const BRIEF_WAIT: Duration = Duration::from_secs(1);

pub(super) const FIX: &str = "run `windlass migrate --url <URL>` or `Connector::migrate` with write access to the file \
                   (your services can keep running)";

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

/// Migrates an old file if that is allowed. Returns an error if it remains too old for the driver.
pub(super) async fn open(database: &Database, options: &Options) -> Result<()> {
    if options.old_schema == OldSchema::Ignore {
        return Ok(());
    }
    let pending = database.run_if_created(Call::new(OPEN, Access::Read), |transaction| {
        migrations::pending(transaction.connection)
    });
    let pending = pending.await?.unwrap_or_default();
    let is_too_old = pending.iter().any(|step| step.is_required);
    // The other migrations only concern writes.
    if pending.is_empty() || options.mode == Mode::ReadOnly && !is_too_old {
        return Ok(());
    }
    let call = Call::new(OPEN, Access::Durable);
    let call = if is_too_old { call } else { Call { limit: BRIEF_WAIT, ..call } };
    let migrated = match options.old_schema {
        OldSchema::Migrate => {
            database.run(call, |transaction| migrations::apply(transaction.connection)).await
        }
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
    migrations::apply(connection)?;
    let has_changed = count_changes(connection)? != before;
    Ok(Migration { from, to: VERSION, has_changed, remaining_steps: Vec::new() })
}

fn count_changes(connection: &Connection) -> Outcome<i64> {
    Ok(connection.query_row("PRAGMA schema_version", [], |row| row.get(0))?)
}

/// Returns true if the file also has tables of an application.
pub(super) fn is_shared(connection: &Connection) -> Outcome<bool> {
    let select = "SELECT 1 FROM sqlite_master
        WHERE type = 'table' AND name NOT GLOB 'windlass_*' AND name NOT GLOB 'sqlite_*'";
    Ok(connection.prepare_cached(select)?.exists([])?)
}
