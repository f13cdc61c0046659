//! Checks that a source can work, and finds what slows it down.

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::connection::Connection;
use super::head::Head;
use super::queues::name_missing;
use super::statements::{RowKey, row_key_columns};
use crate::engine::{Findings, Look};
use crate::error::{Error, ErrorKind, Result};
use crate::queue::missing;
use crate::source::SourceOptions;

/// The number of dead rows in one queue that deserves a warning.
const TOO_MANY: u32 = 10_000;

/// A transaction that is younger than this, in seconds, deserves no warning.
const OLD: i64 = 5;

/// Describes what a source of the queue `$1` with the dead-letter queue `$2` would find.
const INSPECT: &str = concat!(
    "SELECT ",
    row_key_columns!(),
    ",
    concat_ws(', ',
        CASE WHEN NOT has_any_column_privilege('windlass.messages', 'SELECT') THEN 'SELECT' END,
        CASE WHEN NOT has_any_column_privilege('windlass.messages', 'UPDATE') THEN 'UPDATE' END,
        CASE WHEN NOT has_table_privilege('windlass.messages', 'DELETE') THEN 'DELETE' END
    ) AS missing_grants,
    current_setting('transaction_read_only')::bool AS is_read_only,
    EXISTS (SELECT FROM windlass.queues WHERE name = $2) AS has_dead_letters,
    has_any_column_privilege('windlass.queues', 'INSERT') AS may_create
FROM windlass.queues WHERE name = $1"
);

/// Returns the oldest holder of dead rows. The server hides the age of the transactions of other users.
///
/// Each snapshot is as old as the oldest transaction that has written, in any database. So that one wins a tie.
const HOLDER: &str = "
SELECT kind, name, application, extract(epoch FROM now() - since)::int8 AS seconds FROM (
    SELECT 'process', pid::text, application_name, xact_start, age(backend_xid), CASE
        WHEN datname IS NULL OR datname = current_database() THEN age(backend_xmin)
    END FROM pg_stat_activity
    WHERE pid <> pg_backend_pid() AND usesysid IS NOT NULL AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
    UNION ALL SELECT 'prepared', gid, NULL, prepared, age(transaction), NULL FROM pg_prepared_xacts
    UNION ALL SELECT 'slot', slot_name::text, NULL, NULL, NULL, age(xmin) FROM pg_replication_slots
) AS holder (kind, name, application, since, written, snapshot)
WHERE greatest(written, snapshot) > 0
ORDER BY greatest(written, snapshot) DESC, written DESC NULLS LAST, since LIMIT 1";

/// The checks of one source.
pub(super) struct Checks<'a> {
    pub(super) connection: &'a Connection,
    pub(super) look: Look,
    pub(super) queue: &'a str,
}

impl Checks<'_> {
    /// Returns an error if a source could not receive or settle messages. Otherwise, returns the key for its statements.
    pub(super) async fn check_access(
        &self,
        options: &SourceOptions,
        findings: &mut Findings,
    ) -> Result<RowKey> {
        let Self { connection, look: Look { operation, is_first }, queue } = *self;
        let dead_letters = options.dead_letters_of(queue);
        let values = [(&queue as _, Type::TEXT), (&dead_letters as _, Type::TEXT)];
        let rows = connection.query(operation, INSPECT, &values).await.map_err(name_missing(queue))?;
        let found = rows.first().ok_or_else(|| missing(operation, queue))?;
        let is = |column| found.get::<_, bool>(column);
        let text = match found.get::<_, &str>("missing_grants") {
            "" if is("is_read_only") => {
                "the server allows no writes; connect to the primary, without `target_session_attrs`"
                    .to_owned()
            }
            "" if is("has_dead_letters") || is("may_create") && options.dead_letter_queue.is_none() => {
                return Ok(choose_key(found, findings));
            }
            // A source that is open goes on, because only its dead letters fail.
            "" if options.dead_letter_queue.is_none() || !is_first => {
                let text = format!(
                    "dead letters stay in this queue until queue \"{dead_letters}\" exists; add it to `windlass.queues`"
                );
                findings.warn("dead-letter queue", text);
                return Ok(choose_key(found, findings));
            }
            "" => return Err(missing(operation, &dead_letters)),
            grants => format!("this user may not consume; this needs `GRANT {grants} ON windlass.messages`"),
        };
        // The source had its permissions when it opened, so they may return.
        let error = Error::new(ErrorKind::Refused, operation).with_transient(is("is_read_only") || !is_first);
        Err(error.with_message(text).with_context("queue", queue))
    }

    /// Warns if an old snapshot keeps many dead rows at the start of the queue. Returns their number, or 0 if
    /// counting takes too long.
    pub(super) async fn check_dead_rows(&self, findings: &mut Findings) -> Result<u32> {
        let Self { connection, look, queue } = *self;
        let count = async || match Head::start().survey(connection, look.operation, queue).await {
            // Fetches may still work, because they start at their head.
            Err(error) if error.kind() == ErrorKind::Timeout => Ok(None),
            surveyed => surveyed.map(|(_, dead)| Some(dead)),
        };
        let mut dead = count().await?;
        if dead >= Some(TOO_MANY) {
            // The first scan has marked the rows that no transaction can see, so this one skips them.
            dead = count().await?;
        }
        if let Some(few @ ..TOO_MANY) = dead {
            return Ok(few);
        }
        let holder = match connection.query(look.operation, HOLDER, &[]).await {
            Err(error) if error.kind() == ErrorKind::Refused => {
                Some("an old transaction; find it in `pg_stat_activity`, and end it".to_owned())
            }
            rows => rows?.first().and_then(describe),
        };
        if let Some(holder) = holder {
            let dead = dead.map_or("many".to_owned(), |dead| dead.to_string());
            let text = format!("receiving is slower, because {dead} deleted messages are kept for {holder}");
            findings.warn("old snapshot", text);
        }
        Ok(dead.unwrap_or_default())
    }
}

/// Warns if the faster key does not work here.
fn choose_key(found: &Row, findings: &mut Findings) -> RowKey {
    let key = RowKey::of(found);
    if key == RowKey::Number {
        let fix = match found.get("has_children") {
            true => "`windlass.messages` has partitions; analyze them often, or use one table",
            false => "this user may read only single columns; run `GRANT SELECT ON windlass.messages`",
        };
        findings.warn("row key", format!("stale statistics can slow down receiving, because {fix}"));
    }
    key
}

/// Returns the name of a holder with the fix, unless it is young.
fn describe(holder: &Row) -> Option<String> {
    let name: &str = holder.get("name");
    let age = match holder.get::<_, Option<i64>>("seconds") {
        Some(..OLD) => return None,
        Some(seconds) => format!(", open for {seconds} s"),
        None => String::new(),
    };
    Some(match holder.get("kind") {
        "slot" => {
            format!("the replication slot \"{name}\"; end the long query on its standby, or drop the slot")
        }
        "prepared" => format!("the prepared transaction \"{name}\"{age}; commit it or roll it back"),
        _ => {
            let application = holder.get::<_, Option<&str>>("application").unwrap_or_default();
            format!(
                "a transaction of process {name} (application \"{application}\"{age}); end that transaction"
            )
        }
    })
}
