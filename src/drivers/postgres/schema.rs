//! Creates the schema, checks at the start that the driver can run on it, and migrates it while services keep running.
//!
//! [`open`] migrates only if that is quick and safe. [`migrate`] is the explicit command: it may wait for long, and
//! also builds the indexes that are too slow for the script. `migrations.rs` has the scripts.

use std::sync::Arc;
use std::time::Duration;

use super::SCHEMA;
use super::connection::Connection;
use super::migrations::{self, INSPECT, LATEST};
use super::priorities::priority;
use super::session::{Profile, Server};
use crate::broker::Migration;
use crate::clock::{Clock, SystemClock, within};
use crate::drivers::shared::connecting::endpoint::OldSchema;
use crate::error::{Error, ErrorKind, Escaped, Result};

const OPEN: &str = "open";

/// Shorter than that of `migrate`, because nobody has chosen this moment to hold up the other services.
const LOCK_WAIT: Duration = Duration::from_millis(500);

const FIX: &str = "run `windlass migrate --url <URL>` or `Connector::migrate` as the schema owner (your \
                   services can keep running)";

const PUBLISHED: &str = "SELECT FROM pg_catalog.pg_publication_tables WHERE schemaname = 'windlass'";

/// An index that the script leaves out on a large table, and that [`migrate`] then builds without blocking writes.
struct LateIndex {
    name: &'static str,
    purpose: &'static str,
    /// The same as in its migration.
    definition: &'static str,
}

const FOR_KEYS: LateIndex = LateIndex {
    name: "messages_turn",
    purpose: "keyed queues",
    definition: "(queue, message_key, turn, (CASE turn WHEN 2 THEN due_at END), number) WHERE message_key IS NOT NULL",
};

const FOR_PRIORITIES: LateIndex = LateIndex {
    name: "messages_priority",
    purpose: "priorities",
    definition: concat!(
        r#"(queue COLLATE "C", "#,
        priority!(),
        " DESC, due_at, number) WHERE ",
        priority!(),
        " IS NOT NULL"
    ),
};

const INDEXES: [LateIndex; 2] = [FOR_KEYS, FOR_PRIORITIES];

const MIGRATE: &str = "migrate";

/// The timeout for building an index, and the longest lock wait.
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

/// A schema whose tables exist. `migrations/inspect.sql` describes the fields.
struct Found {
    version: u32,
    is_overwritten: bool,
    indexes: Vec<String>,
    is_partitioned: bool,
    is_owner: bool,
    is_read_only: bool,
}

impl Found {
    async fn inspect(connection: &Connection, operation: &'static str) -> Result<Option<Self>> {
        Ok(connection.query(operation, INSPECT, &[]).await?.first().map(|row| {
            let [stated, version] =
                ["stated_version", "version"].map(|name| row.get::<_, i32>(name).unsigned_abs());
            // A later schema keeps what this release needs, but it may have other parts.
            let is_later = stated > LATEST;
            Self {
                version: if is_later { stated } else { version },
                is_overwritten: !is_later && row.get("is_overwritten"),
                indexes: row.get("indexes"),
                is_partitioned: row.get("is_partitioned"),
                is_owner: row.get("is_owner"),
                is_read_only: row.get("is_read_only"),
            }
        }))
    }

    fn needs_script(&self) -> bool {
        self.version < LATEST || self.is_overwritten
    }

    fn has(&self, index: &LateIndex) -> bool {
        self.indexes.iter().any(|name| name == index.name)
    }

    /// Returns true if `migrate` has still to build this index. It never changes a later schema.
    fn needs(&self, index: &LateIndex) -> bool {
        self.version <= LATEST && !self.has(index)
    }
}

/// What [`open`] has found out about a schema that works.
#[derive(Default)]
pub(super) struct Opened {
    pub(super) lacks_priority_index: bool,
}

pub(super) async fn exists(connection: &Connection, operation: &'static str) -> Result<bool> {
    Ok(Found::inspect(connection, operation).await?.is_some())
}

/// Migrates an old schema if that is allowed and quick. Returns an error if it remains too old for the driver.
pub(super) async fn open(connection: &Connection, old_schema: OldSchema) -> Result<Opened> {
    if old_schema == OldSchema::Ignore {
        return Ok(Opened::default());
    }
    let found = match Found::inspect(connection, OPEN).await {
        // The queues need no access to the catalog, so this must not stop a service.
        Err(error) if error.is_for_missing_permission() => {
            warn("the user may not read `pg_catalog`, so the `windlass` schema may be out of date");
            return Ok(Opened::default());
        }
        found => found?,
    };
    // The first queue creates the schema.
    let Some(mut found) = found else { return Ok(Opened::default()) };
    if found.needs_script() {
        let migrated = migrate_quickly(connection, &found, old_schema).await;
        // Another process may have succeeded where this one has failed.
        found = Found::inspect(connection, OPEN).await?.unwrap_or(found);
        if let Err(cause) = migrated
            && found.needs_script()
        {
            report(found.version, &cause)?;
        }
    }
    for index in INDEXES.iter().filter(|index| !found.needs_script() && found.needs(index)) {
        warn(&format!(
            "the `windlass` schema lacks the index for {}, but everything else works",
            index.purpose
        ));
    }
    Ok(Opened { lacks_priority_index: !found.has(&FOR_PRIORITIES) })
}

/// Has the short timeout of the broker's connection, which also bounds the time for which it can hold a lock.
async fn migrate_quickly(connection: &Connection, found: &Found, old_schema: OldSchema) -> Result<()> {
    let alters_tables = migrations::alters_tables(found.version);
    let obstacle = if old_schema != OldSchema::Migrate {
        "this program does not migrate when it connects"
    } else if !found.is_owner {
        "the user does not own it"
    } else if found.is_read_only {
        "the database is read-only"
    } else if alters_tables && found.is_partitioned {
        "a partitioned table would stay locked while its indexes are built"
    } else if alters_tables && !connection.query(OPEN, PUBLISHED, &[]).await?.is_empty() {
        "its tables are in a publication, whose subscribers must be migrated first"
    } else {
        run_scripts(connection, found.version, LOCK_WAIT).await?;
        tracing::info!(target: "windlass::postgres", from = found.version, to = LATEST, "migrated the schema");
        return Ok(());
    };
    Err(Error::new(ErrorKind::Refused, OPEN).with_transient(false).with_message(obstacle))
}

/// Refuses a schema that is too old, and warns about one that still works.
fn report(version: u32, cause: &Error) -> Result<()> {
    let reason = cause.message().map_or_else(|| cause.to_string(), str::to_owned);
    if migrations::is_too_old(version) {
        let error = Error::new(ErrorKind::Unsupported, OPEN).with_transient(cause.is_transient());
        return Err(error.with_message(format!(
            "the `windlass` schema is too old or incomplete (version {version} of {LATEST}), and was not \
             migrated ({reason}); {FIX}"
        )));
    }
    let state = match version {
        LATEST => "has functions that an older `SCHEMA` script has overwritten",
        _ => "is out of date",
    };
    warn(&format!("the `windlass` schema still works, but {state}, and was not migrated ({reason})"));
    Ok(())
}

fn warn(problem: &str) {
    tracing::warn!(target: "windlass::postgres", "{}; {FIX}", Escaped(problem));
}

/// Creates the schema. Leaves it as it is if another process was faster, which can be of an earlier version.
pub(super) async fn create(connection: &Connection, operation: &'static str) -> Result<()> {
    let script = format!(
        "SELECT pg_advisory_xact_lock(hashtext('windlass'));
        SELECT FROM pg_catalog.pg_namespace LIMIT 0;
        DO $create$ BEGIN
            IF to_regclass('windlass.queues') IS NULL THEN EXECUTE $script${SCHEMA}$script$; END IF;
        END $create$"
    );
    connection.execute(operation, &script).await.map_err(|error| match error.kind() {
        ErrorKind::Refused if !error.is_transient() => error.with_message(
            "the `windlass` schema or its tables are missing, and the user lacks the privilege to create \
             them; run `windlass migrate` or `postgres::SCHEMA` as the database owner",
        ),
        _ => error,
    })
}

/// Creates the schema if it is missing. Returns an error if it lacks the index that only `migrate` builds on a large table.
pub(super) async fn prepare_for_keys(connection: &Connection, operation: &'static str) -> Result<()> {
    match Found::inspect(connection, operation).await? {
        None => create(connection, operation).await,
        Some(found) if found.needs(&FOR_KEYS) => Err(lacks_index(operation, FOR_KEYS.purpose)),
        Some(_) => Ok(()),
    }
}

pub(super) fn lacks_index(operation: &'static str, purpose: &str) -> Error {
    Error::new(ErrorKind::Unsupported, operation)
        .with_message(format!("the `windlass` schema lacks the index for {purpose}; {FIX}"))
}

/// Any user may call this if the schema is up to date. Has its own connection, because it can wait for long.
pub(super) async fn migrate(server: &Arc<Server>, lock_wait: Duration) -> Result<Migration> {
    let lock_wait = lock_wait.min(HOUR);
    // The script tries six times to get its locks, and each try waits three times. The timeout must outlast all that.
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

async fn run_scripts(connection: &Connection, from: u32, lock_wait: Duration) -> Result<()> {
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
