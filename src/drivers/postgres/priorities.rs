//! Delivers messages by priority, and refuses a priority that the schema would ignore.
//!
//! A priority is only a header. The index `messages_priority` reads it from the properties, so it follows each change by any
//! version of windlass, and other messages have no entry there. A fetch takes the due messages of each priority that
//! occurs, from the highest one down, and then those in `messages_due`. That index has all messages, so whatever the
//! first part misses is only late.
//!
//! The sources and the listings of a dead-letter queue ignore priorities, because the tools rely on the order of arrival.

use std::cmp::Reverse;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use tokio_postgres::Row;

use super::connection::Connection;
use super::message::Token;
use super::schema;
use crate::error::Result;
use crate::message::Message;
use crate::source::DeadLetter;

/// The priority by which a row sorts: 1 to 255, or `NULL`. Follows [`Message::priority_in_queue`].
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

/// What one source knows about the priorities in its queue.
#[derive(Default)]
pub(super) struct Priorities {
    /// Found by the last look.
    index: Mutex<Index>,
    /// False while the queue has none, so that fetches use the statement that is quicker to plan.
    are_in_use: AtomicBool,
}

impl Priorities {
    pub(super) fn index(&self) -> Index {
        *self.index.lock()
    }

    pub(super) fn set_index(&self, index: Index) {
        *self.index.lock() = index;
    }

    pub(super) fn are_in_use(&self) -> bool {
        self.are_in_use.load(Relaxed)
    }

    /// Follows the column `has_priorities` of a fetch, and returns it. An empty queue changes nothing, because its next
    /// message is likely to resemble the last one.
    pub(super) fn note_fetch(&self, rows: &[Row]) -> bool {
        let Some(row) = rows.first() else { return false };
        let has_priorities = row.get("has_priorities");
        if has_priorities || row.get::<_, Option<i64>>("number").is_some() {
            self.are_in_use.store(has_priorities, Relaxed);
        }
        has_priorities
    }
}

/// Sorts fetched messages, which the server returns in the order of their times.
pub(super) fn sort(messages: &mut [(Message, Token)]) {
    messages.sort_by_cached_key(|(message, _)| Reverse(message.priority_in_queue()));
}

/// Refuses priorities while the schema lacks their index. `windlass.publish` does the same.
pub(super) struct Admission {
    lacks_index: AtomicBool,
}

impl Admission {
    pub(super) fn new(lacks_index: bool) -> Self {
        Self { lacks_index: lacks_index.into() }
    }

    /// Asks the server again before it refuses, so that a migration needs no restart. Never refuses a copy or
    /// a dead letter, whose priority nobody could remove.
    pub(super) async fn check(
        &self,
        connection: &Connection,
        operation: &'static str,
        message: &Message,
    ) -> Result<()> {
        if !self.lacks_index.load(Relaxed) || message.priority_in_queue() == 0 {
            return Ok(());
        }
        if message.is_copy() || DeadLetter::of(message).is_some() {
            return Ok(());
        }
        if Box::pin(Index::read(connection, operation)).await? == Index::Missing {
            return Err(schema::lacks_index(operation, "priorities"));
        }
        self.lacks_index.store(false, Relaxed);
        Ok(())
    }
}
