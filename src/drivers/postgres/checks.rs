//! Checks that a source can work, and finds what slows it down. The driver runs these when a source opens, and
//! periodically.
//!
//! An error fails the check. A problem with which the source can go on is added to the [`Findings`].

use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::connection::Connection;
use super::head::{Head, ProbeTiming};
use super::policies::{hidden_rows, without_policy};
use super::priorities::{Index, index_columns};
use super::queues::{as_missing_queue, live_queues};
use super::statements::{RowKey, row_key_columns};
use crate::clock::{Clock, SystemClock};
use crate::codec::queue::{missing, taken};
use crate::engine::{Check, Findings};
use crate::error::{Error, ErrorKind, Result};

/// The number of dead rows in one queue that deserves a warning.
const DEAD_ROW_WARNING: u32 = 10_000;

/// A transaction that is younger than this, in seconds, deserves no warning.
const OLD_TRANSACTION_SECONDS: i64 = 5;

/// Describes what a source of the queue `$1` with the dead-letter queue `$2` would find.
const INSPECT: &str = concat!(
    "SELECT ",
    row_key_columns!(),
    ", ",
    index_columns!(),
    ",
    concat_ws(', ',
        CASE WHEN NOT has_any_column_privilege('windlass.messages', 'SELECT') THEN 'SELECT' END,
        CASE WHEN NOT has_any_column_privilege('windlass.messages', 'UPDATE') THEN 'UPDATE' END,
        CASE WHEN NOT has_table_privilege('windlass.messages', 'DELETE') THEN 'DELETE' END
    ) AS missing_grants,
    current_setting('transaction_read_only')::bool AS is_read_only,
    ",
    without_policy!(
        "{windlass.queues, windlass.messages, windlass.messages, windlass.messages}",
        "{r, r, w, d}"
    ),
    ",
    (SELECT is_exclusive FROM ",
    live_queues!(),
    " WHERE name = $1) AS is_exclusive,
    EXISTS (SELECT FROM windlass.queues WHERE name = $2) AS has_dead_letters,
    has_any_column_privilege('windlass.queues', 'INSERT') AS may_create"
);

/// Returns the session, prepared transaction or replication slot that has kept vacuum from removing dead rows for longest.
/// The server hides the age of the transactions of other users.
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

/// Returns the first message that has been ready for a while. A handler can lock its message for long, so one whose
/// lease has ended does not count.
const OVERDUE: &str = "
SELECT number FROM windlass.messages
WHERE queue = $1 AND due_at < now() - interval '5 s' AND leased_until = '-infinity' ORDER BY due_at, number LIMIT 1";

/// The time in which a source fetches several times if its polls find a message.
const SEVERAL_POLLS: Duration = Duration::from_secs(1);

/// The relation of a source to its queue and its dead-letter queue.
pub(super) struct Access {
    pub(super) dead_letters: String,
    /// True if the program has named the dead-letter queue, so that the source must not create it.
    pub(super) is_chosen: bool,
    /// True if the source discards its dead letters, so that their queue need not exist.
    pub(super) discards: bool,
    /// True for the source of an exclusive queue.
    pub(super) is_owner: bool,
}

/// The checks of one source.
pub(super) struct Checks<'a> {
    pub(super) connection: &'a Connection,
    pub(super) check: Check,
    pub(super) queue: &'a str,
}

impl Checks<'_> {
    /// Returns an error if a source could not receive or settle messages. Otherwise, returns what its statements can use.
    pub(super) async fn check_access(
        &self,
        access: &Access,
        findings: &mut Findings,
    ) -> Result<(RowKey, Index)> {
        let Self { connection, check: Check { operation, is_first }, queue } = *self;
        let Access { dead_letters, is_chosen, discards, is_owner } = access;
        let values = [(&queue as _, Type::TEXT), (dead_letters as _, Type::TEXT)];
        let rows = connection.query(operation, INSPECT, &values).await.map_err(as_missing_queue(queue))?;
        let found = rows.first().ok_or_else(|| missing(operation, queue))?;
        let is = |column| found.get::<_, bool>(column);
        let is_exclusive = found.get::<_, Option<bool>>("is_exclusive");
        let text =
            match (found.get::<_, &str>("missing_grants"), found.get::<_, Option<&str>>("without_policy")) {
                (_, Some(table)) => hidden_rows(table),
                _ if is_exclusive.is_none() => return Err(missing(operation, queue)),
                _ if is_exclusive == Some(true) && !is_owner => {
                    return Err(taken(operation, queue).with_transient(!is_first));
                }
                ("", _) if is("is_read_only") => {
                    "the server is read-only, so writes will fail; connect to the primary, and remove \
                     `target_session_attrs` if it is set"
                        .to_owned()
                }
                // All grants are there, and dead letters are discarded, or their queue exists or can be created when needed.
                ("", _) if *discards || is("has_dead_letters") || is("may_create") && !is_chosen => {
                    return Ok((choose_key(found, findings), Index::of(found)));
                }
                // A missing dead-letter queue is an error only if the program has named it, and the source is just opening.
                // Otherwise the source goes on, because only its dead letters fail.
                ("", _) if !is_chosen || !is_first => {
                    let text = format!(
                        "the dead-letter queue \"{dead_letters}\" does not exist, so dead letters will stay \
                         in their original queue; create it with `create_queue`, which requires `INSERT` on \
                         `windlass.queues`"
                    );
                    findings.warn("dead-letter queue", text);
                    return Ok((choose_key(found, findings), Index::of(found)));
                }
                ("", _) => return Err(missing(operation, dead_letters)),
                (grants, _) => {
                    format!(
                        "the user lacks the privileges to consume; grant them with \
                         `GRANT {grants} ON windlass.messages`"
                    )
                }
            };
        // The source had its permissions when it opened, so they may return.
        let error = Error::new(ErrorKind::Refused, operation).with_transient(is("is_read_only") || !is_first);
        Err(error.with_message(text).with_context("queue", queue))
    }

    /// Finds a message that is ready before and after several fetches that get nothing, because it is locked.
    pub(super) async fn check_locks(&self, empty_fetches: &AtomicU32, findings: &mut Findings) -> Result<()> {
        let overdue = async || -> Result<Option<i64>> {
            let rows =
                self.connection.query(self.check.operation, OVERDUE, &[(&self.queue, Type::TEXT)]).await?;
            Ok(rows.first().map(|row| row.get(0)))
        };
        // An idle source hardly fetches, so with fewer than three empty fetches the check needs no further statement.
        let before @ 3.. = empty_fetches.load(Relaxed) else { return Ok(()) };
        let Some(number) = overdue().await? else { return Ok(()) };
        SystemClock.sleep(SEVERAL_POLLS).await;
        if empty_fetches.load(Relaxed).saturating_sub(before) >= 2 && overdue().await? == Some(number) {
            let text = format!(
                "message number {number} cannot be delivered, because another transaction has locked its \
                 row; find that transaction in `pg_stat_activity` and end it"
            );
            findings.block("locked message", text);
        }
        Ok(())
    }

    /// Warns if an old snapshot keeps many dead rows at the start of the queue. Returns their number, or 0 if
    /// counting takes too long.
    pub(super) async fn check_dead_rows(&self, findings: &mut Findings) -> Result<u32> {
        let Self { connection, check, queue } = *self;
        let count = async || match Head::start()
            .probe(connection, check.operation, queue, ProbeTiming::PLAIN)
            .await
        {
            // Fetches may still work, because they start at their head.
            Err(error) if error.kind() == ErrorKind::Timeout => Ok(None),
            probed => probed.map(|(_, dead)| Some(dead)),
        };
        let mut dead = count().await?;
        if dead >= Some(DEAD_ROW_WARNING) {
            // The first scan has marked the rows that no transaction can see, so this one skips them.
            dead = count().await?;
        }
        if let Some(few @ ..DEAD_ROW_WARNING) = dead {
            return Ok(few);
        }
        let holder = match connection.query(check.operation, HOLDER, &[]).await {
            Err(error) if error.kind() == ErrorKind::Refused => {
                Some("a long-running transaction; find it in `pg_stat_activity` and end it".to_owned())
            }
            rows => rows?.first().and_then(describe),
        };
        if let Some(holder) = holder {
            let dead = dead.map_or("many".to_owned(), |dead| dead.to_string());
            let text = format!(
                "messages arrive more slowly and may be out of order, because vacuum cannot remove the rows of \
                 {dead} deleted messages; vacuum is blocked by {holder}"
            );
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
            true => {
                "`windlass.messages` is partitioned; run `ANALYZE` on the table regularly, or use an \
                 unpartitioned table"
            }
            false => {
                "the user has only column-level privileges; grant table access with `GRANT SELECT ON \
                 windlass.messages`"
            }
        };
        findings.warn("row key", format!("receiving messages can become slow, because {fix}"));
    }
    key
}

/// Returns the name of a holder with the fix, unless it is young.
fn describe(holder: &Row) -> Option<String> {
    let name: &str = holder.get("name");
    let age = match holder.get::<_, Option<i64>>("seconds") {
        Some(..OLD_TRANSACTION_SECONDS) => return None,
        Some(seconds) => format!(", open for {seconds} s"),
        None => String::new(),
    };
    Some(match holder.get("kind") {
        "slot" => {
            format!(
                "the replication slot \"{name}\"; end the long-running query on its standby, or drop the slot"
            )
        }
        "prepared" => format!("the prepared transaction \"{name}\"{age}; commit it or roll it back"),
        _ => {
            let application = holder.get::<_, Option<&str>>("application").unwrap_or_default();
            format!(
                "a transaction in process {name} (application \"{application}\"{age}); end that transaction"
            )
        }
    })
}
