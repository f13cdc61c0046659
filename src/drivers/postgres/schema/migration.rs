//! Migrates the schema while services keep running.

use std::sync::Arc;
use std::time::Duration;

use super::Found;
use super::indexes::{INDEXES, LateIndex};
use crate::broker::Migration;
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::postgres::connection::Connection;
use crate::drivers::postgres::migrations::{self, LATEST};
use crate::drivers::postgres::server::Server;
use crate::drivers::postgres::session::Profile;
use crate::error::{Error, ErrorKind, Escaped, Result};

const MIGRATE: &str = "migrate";

/// The time limit for building an index, and the longest lock wait.
const HOUR: Duration = Duration::from_secs(3_600);

const BUILDERS: &str = "SELECT FROM pg_stat_progress_create_index WHERE relid = 'windlass.messages'::regclass
    AND datname = current_database()";

/// Returns each publication of the messages, with the tables that it lacks.
const PUBLICATIONS: &str = "
SELECT quote_ident(pubname), (
    SELECT string_agg('windlass.' || name, ', ') FROM unnest('{keys, limits, notes}'::text[]) AS name
    WHERE name <> ALL(tables)
) FROM (
    SELECT pubname, array_agg(tablename::text) AS tables FROM pg_publication_tables WHERE schemaname = 'windlass'
    GROUP BY pubname
) AS published WHERE 'messages' = ANY(tables)";

/// Any user may call this if the schema is up to date. Has its own connection, because it can wait for long.
pub(in crate::drivers::postgres) async fn migrate(
    server: &Arc<Server>,
    lock_wait: Duration,
) -> Result<Migration> {
    let lock_wait = lock_wait.min(HOUR);
    // Each of six tries waits three times.
    let connection = Connection::new(server, MIGRATE, Profile::new(Duration::from_secs(60) + lock_wait * 19));
    let migration = migrate_on(&connection, lock_wait).await;
    connection.close().await;
    migration
}

async fn migrate_on(connection: &Connection, lock_wait: Duration) -> Result<Migration> {
    let found = Found::inspect(connection, MIGRATE).await?;
    let from = found.as_ref().map_or(0, |found| found.version);
    if found.as_ref().is_none_or(Found::needs_script) {
        run_scripts(connection, from, lock_wait).await?;
    }
    for index in &INDEXES {
        let built = within(&SystemClock, HOUR, Box::pin(build_index(connection, index))).await;
        built.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, MIGRATE))).map_err(|error| {
            let cause = error.message().map(|text| format!(": {text}")).unwrap_or_default();
            error.with_message(format!(
                "failed to build the index for {} (everything else works without it, so you can migrate again \
                 later){cause}",
                index.purpose
            ))
        })?;
    }
    let has_changed =
        found.is_none_or(|found| found.needs_script() || INDEXES.iter().any(|index| found.needs(index)));
    let remaining_steps = remaining_steps(connection, has_changed).await?;
    Ok(Migration { from, to: from.max(LATEST), has_changed, remaining_steps })
}

pub(super) async fn run_scripts(connection: &Connection, from: u32, lock_wait: Duration) -> Result<()> {
    for script in migrations::scripts(from) {
        let script = format!("SET LOCAL windlass.lock_wait = '{} ms';\n{script}", lock_wait.as_millis());
        connection.execute(MIGRATE, &script).await?;
    }
    Ok(())
}

/// Builds an index if it is missing, or waits for another process that does.
async fn build_index(connection: &Connection, index: &LateIndex) -> Result<()> {
    let LateIndex { name, purpose, definition } = index;
    while Found::inspect(connection, MIGRATE).await?.is_some_and(|found| found.needs(index)) {
        if connection.query(MIGRATE, BUILDERS, &[]).await?.is_empty() {
            tracing::info!(
                target: "windlass::postgres",
                "building the index for {}; the build waits for all open transactions to end, but \
                 does not block them",
                Escaped(purpose)
            );
            // An interrupted build leaves an invalid index.
            let drop = format!("DROP INDEX CONCURRENTLY IF EXISTS windlass.{name}");
            let create =
                format!("CREATE INDEX CONCURRENTLY IF NOT EXISTS {name} ON windlass.messages {definition}");
            for statement in [drop, create] {
                connection.query_with(MIGRATE, &Profile::bare(HOUR), &statement, &[]).await?;
            }
        } else {
            SystemClock.sleep(Duration::from_millis(500)).await;
        }
    }
    Ok(())
}

async fn remaining_steps(connection: &Connection, has_changed: bool) -> Result<Vec<String>> {
    let mut steps = Vec::new();
    for row in connection.query(MIGRATE, PUBLICATIONS, &[]).await? {
        let name: &str = row.get(0);
        let missing: Option<&str> = row.get(1);
        if has_changed {
            steps.push(format!(
                "migrate each subscriber of publication {name}; a subscriber cannot apply changes until \
                 it is migrated"
            ));
        }
        if let Some(tables) = missing {
            steps.push(format!("run `ALTER PUBLICATION {name} ADD TABLE {tables}`"));
        }
        if has_changed || missing.is_some() {
            steps
                .push(format!("run `ALTER SUBSCRIPTION … REFRESH PUBLICATION` on each subscriber of {name}"));
        }
    }
    Ok(steps)
}
