//! Creates the schema, and warns if it is out of date.

pub(super) mod migration;
pub(super) mod script;

use std::mem::replace;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio_postgres::Row;

use super::SCHEMA;
use super::connection::{Connection, LIMIT};
use super::session::{Profile, Session};
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

/// The version that [`SCHEMA`] creates. Version 1 has no function `schema_version`.
const VERSION: u32 = 6;

/// The first version with keyed queues and shared limits.
const KEYED_VERSION: u32 = 4;

/// The time between two checks of a running broker.
const INTERVAL: Duration = Duration::from_secs(60);

const CHECK: &str = "check schema";

/// Returns no row if the tables are missing. Reads only the catalog, so it needs no grant and waits for no lock.
///
/// The stated version is not enough, because an older script or dump replaces the other parts and leaves that function.
const INSPECT: &str = r"
SELECT
    (
        SELECT substring(prosrc FROM '\d{1,9}')::int FROM pg_catalog.pg_proc
        WHERE proname = 'schema_version' AND pronamespace = space.oid AND pronargs = 0
    ) AS version,
    (
        SELECT count(*) FROM pg_catalog.pg_trigger
        WHERE tgrelid IN (messages.oid, queues.oid) AND tgname LIKE 'windlass\_%'
    ) AS triggers,
    EXISTS (
        SELECT FROM pg_catalog.pg_proc
        WHERE proname = 'publish' AND pronamespace = space.oid AND prosrc LIKE '%clock_timestamp%'
    ) AS has_functions,
    EXISTS (SELECT FROM pg_catalog.pg_proc WHERE proname = 'publish_once' AND pronamespace = space.oid) AS has_keys,
    EXISTS (
        SELECT FROM pg_catalog.pg_index JOIN pg_catalog.pg_class AS index ON index.oid = indexrelid
        WHERE indrelid = messages.oid AND index.relname = 'messages_turn' AND indisvalid
    ) AS has_index,
    EXISTS (
        SELECT FROM pg_catalog.pg_attribute JOIN pg_catalog.pg_class AS notes ON notes.oid = attrelid
        WHERE notes.relname = 'notes' AND notes.relnamespace = space.oid AND attname = 'written_by'
    ) AS has_new_notes,
    EXISTS (
        SELECT FROM pg_catalog.pg_proc
        WHERE proname = 'promote' AND pronamespace = space.oid AND prosrc LIKE '%remove_replaced%'
    ) AS removes_replaced,
    current_setting('synchronous_commit') = 'off' AS confirms_early
FROM pg_catalog.pg_namespace AS space
JOIN pg_catalog.pg_class AS messages ON messages.relname = 'messages' AND messages.relnamespace = space.oid
JOIN pg_catalog.pg_class AS queues ON queues.relname = 'queues' AND queues.relnamespace = space.oid
WHERE nspname = 'windlass'";

#[derive(Clone, Copy, PartialEq)]
enum Found {
    Missing,
    /// The version that the tables and the functions have.
    Old(u32),
    /// The script of version 1 has run after the migration.
    Replaced,
    /// This version lacks only its index for keyed queues.
    Unindexed(u32),
    /// [`VERSION`], or a later one.
    Current(u32),
}

impl Found {
    async fn inspect(connection: &Connection, operation: &'static str) -> Result<Self> {
        Ok(Self::read(&connection.query(operation, INSPECT, &[]).await?))
    }

    fn read(rows: &[Row]) -> Self {
        let Some(row) = rows.first() else { return Self::Missing };
        let version = row.get::<_, Option<i32>>("version").map_or(1, i32::unsigned_abs);
        // Version 2 has 7 triggers, version 3 has 8, and later ones have 12.
        match (version, row.get::<_, i64>("triggers")) {
            _ if version > VERSION => Self::Current(version),
            (..=1, _) | (_, ..=6) => Self::Old(1),
            _ if !row.get::<_, bool>("has_functions") => Self::Replaced,
            _ if !row.get::<_, bool>("has_keys") => Self::Old(2),
            (KEYED_VERSION.., 12..) => {
                let is_complete = row.get("has_new_notes") && row.get("removes_replaced");
                let version = if is_complete { version } else { KEYED_VERSION };
                match version {
                    _ if !row.get::<_, bool>("has_index") => Self::Unindexed(version),
                    VERSION => Self::Current(version),
                    _ => Self::Old(version),
                }
            }
            (3.., 8..) => Self::Old(3),
            _ => Self::Old(2),
        }
    }

    fn warning(self) -> Option<&'static str> {
        match self {
            Self::Old(_) | Self::Unindexed(_) => {
                Some("the `windlass` schema is out of date, but still works")
            }
            Self::Replaced => Some(
                "an older windlass version's `SCHEMA` script has overwritten functions in the `windlass` \
                 schema",
            ),
            Self::Missing | Self::Current(_) => None,
        }
    }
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

/// Finds out why a statement for exclusive queues has missed a part of the schema. Returns false if there are no tables,
/// true if they are up to date by now, and an error with the fix if they are old.
pub(super) async fn has_exclusive_queues(connection: &Connection, operation: &'static str) -> Result<bool> {
    let rows = connection.query(operation, INSPECT, &[]).await?;
    let Some(row) = rows.first() else { return Ok(false) };
    if row.get::<_, Option<i32>>("version") >= Some(3) && row.get::<_, i64>("triggers") >= 8 {
        return Ok(true);
    }
    Err(too_old(operation, "topics and exclusive queues"))
}

/// Returns an error with the fix if the tables exist, and are too old for `publish_once`.
pub(super) async fn check_keys(connection: &Connection, operation: &'static str) -> Result<()> {
    match connection.query(operation, INSPECT, &[]).await?.first() {
        Some(row) if !row.get::<_, bool>("has_keys") => Err(too_old(operation, "`publish_once`")),
        _ => Ok(()),
    }
}

fn too_old(operation: &'static str, feature: &str) -> Error {
    Error::new(ErrorKind::Unsupported, operation).with_message(format!(
        "the `windlass` schema is too old for {feature}; run `windlass migrate` or `Broker::migrate` as the \
         schema owner (your services can keep running)"
    ))
}

/// Creates the schema if it is missing, and returns an error with the fix if it is too old for `feature`, which came
/// with version 4.
pub(super) async fn require_version_4(
    connection: &Connection,
    operation: &'static str,
    feature: &str,
) -> Result<()> {
    match Found::inspect(connection, operation).await? {
        Found::Missing => create(connection, operation).await,
        Found::Old(..KEYED_VERSION) | Found::Unindexed(_) => Err(too_old(operation, feature)),
        Found::Old(_) | Found::Replaced | Found::Current(_) => Ok(()),
    }
}

/// Warns once for a whole broker while the schema is out of date, or commits do not wait for the disk. A check fails no
/// call, because both still work.
#[derive(Default)]
pub(super) struct SchemaCheck(Mutex<State>);

#[derive(Default)]
struct State {
    /// The time of the next turn. `None` before the first one.
    next: Option<Instant>,
    found: Option<Found>,
    confirms_early: bool,
}

impl SchemaCheck {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Returns true if the last check has found the functions of version 4.
    pub(super) fn has_functions_of_version_4(&self) -> bool {
        matches!(
            self.lock().found,
            Some(Found::Old(KEYED_VERSION..) | Found::Unindexed(_) | Found::Current(_))
        )
    }

    /// Returns true for one caller in each minute, which must then check.
    pub(super) fn take_turn(&self) -> bool {
        let (now, mut state) = (SystemClock.now(), self.lock());
        let is_due = state.next.is_none_or(|next| next <= now);
        if is_due {
            state.next = Some(after(now, INTERVAL));
        }
        is_due
    }

    pub(super) async fn run(&self, connection: &Connection) {
        self.report(connection.query(CHECK, INSPECT, &[]).await);
    }

    /// Sends its statement when it is first polled. The caller limits the time.
    pub(super) async fn run_in(&self, session: &Session) {
        let query = session.client.query_typed(INSPECT, &[]);
        self.report(session.transact(CHECK, &Profile::bare(LIMIT), query).await);
    }

    fn report(&self, rows: Result<Vec<Row>>) {
        let rows = match rows {
            Ok(rows) => rows,
            Err(error) => {
                let error = Chain(&error);
                tracing::debug!(target: "windlass::postgres", error = %Escaped(&error), "could not check the schema");
                return;
            }
        };
        let confirms_early = rows.first().is_some_and(|row| row.get("confirms_early"));
        if !replace(&mut self.lock().confirms_early, confirms_early) && confirms_early {
            tracing::warn!(
                target: "windlass::postgres",
                "`synchronous_commit` is off, so a server crash can lose confirmed messages; turn it on, for \
                 example with `ALTER ROLE` for the user that windlass connects as"
            );
        }
        let found = Found::read(&rows);
        let is_new = self.lock().found.replace(found) != Some(found);
        if let Some(warning) = found.warning().filter(|_| is_new) {
            tracing::warn!(
                target: "windlass::postgres",
                "{}; run `windlass migrate` or `Broker::migrate` as the schema owner (your services can \
                 keep running)",
                Escaped(&warning)
            );
        }
    }
}
