//! The SQL fragments with which fetches and listings order messages by priority.
//!
//! A priority is only a header. The index `messages_priority` reads it from the properties, so it follows each change
//! by any version of windlass, and other messages have no entry there. A fetch takes the due messages of each priority
//! that occurs, from the highest one down, and then those in `messages_due`. That index has all messages, so whatever
//! the first part misses is only late.
//!
//! The sources and the listings of a dead-letter queue ignore priorities, because the tools rely on the order of
//! arrival.

use tokio_postgres::Row;

use super::connection::Connection;
use crate::error::Result;

/// The priority by which a row sorts: 1 to 255, or `NULL`. Follows [`Message::priority_in_queue`](crate::Message::priority_in_queue).
///
/// `migrations/6_priorities.sql` has the same text, because a statement uses the index only if it has its expression. It calls
/// no function of ours, for which each user would need a grant. The operators for JSON would fail at a `\u0000` in any header.
/// Each `LIKE` only saves the time of what follows it.
macro_rules! priority {
    () => {
        r#"(CASE
        WHEN properties::text LIKE '%"windlass-priority"%'
            AND (properties::text NOT LIKE '%"windlass-to-%'
                OR properties::text !~ '"windlass-to-(queue|topic|exchange)"[[:space:]]*:[[:space:]]*[^n[:space:]]')
        THEN substring(
            replace(properties::text, E'\\u', E'\\/')::json #>> '{headers,windlass-priority}'
            FROM '^[+]?0*(?:[1-9][0-9]?|1[0-9][0-9]|2[0-4][0-9]|25[0-5])$'
        )::int
    END)"#
    };
}
pub(super) use priority;

/// Selects the rows of the queue `$1` whose priority passes this test. The collation rules out `messages_due`.
macro_rules! with_priority {
    ($test:literal) => {
        concat!(
            r#"queue COLLATE "C" = $1 AND "#,
            $crate::drivers::postgres::priorities::priority!(),
            " ",
            $test
        )
    };
}
pub(super) use with_priority;

/// The table `levels`: each priority in the queue `$1`, from the highest one down, with the position before its first
/// message that is not leased. Each row takes one step in the index, when it is read.
macro_rules! levels {
    () => {
        concat!(
            "levels AS (
    WITH RECURSIVE found (level, head_due_at, head_number) AS (
        SELECT 256, NULL::timestamptz, NULL::int8
        UNION ALL SELECT next.* FROM found, LATERAL (
            SELECT ",
            $crate::drivers::postgres::priorities::priority!(),
            " AS priority, due_at, number - 1 FROM windlass.messages
            WHERE ",
            $crate::drivers::postgres::priorities::with_priority!("< level"),
            " AND leased_until <= now()
            ORDER BY priority DESC, due_at, number LIMIT 1
        ) AS next
    )
    SELECT * FROM found WHERE level < 256
)"
        )
    };
}
pub(super) use levels;

/// Selects the columns from which [`Index::of`] chooses.
macro_rules! index_columns {
    () => {
        "EXISTS (
            SELECT FROM pg_catalog.pg_index WHERE indrelid = 'windlass.messages'::regclass
                AND indexrelid = to_regclass('windlass.messages_priority') AND indisvalid
        ) AS has_priority_index,
        row_security_active('windlass.messages') AS has_row_security"
    };
}
pub(super) use index_columns;

/// The use that a statement can make of `messages_priority`.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum Index {
    /// Without the index, a statement that looks for priorities would read all messages.
    #[default]
    Missing,
    Searchable,
    /// Under row-level security, the server reads the index in its order, but does not search it for an expression.
    OnlyOrdered,
}

impl Index {
    pub(super) fn of(row: &Row) -> Self {
        match (row.get("has_priority_index"), row.get("has_row_security")) {
            (false, _) => Self::Missing,
            (true, false) => Self::Searchable,
            (true, true) => Self::OnlyOrdered,
        }
    }

    pub(super) async fn read(connection: &Connection, operation: &'static str) -> Result<Self> {
        let rows = connection.query(operation, concat!("SELECT ", index_columns!()), &[]).await?;
        Ok(rows.first().map(Self::of).unwrap_or_default())
    }
}
