//! The statements that settle and delete messages.
//!
//! A queue grows and shrinks faster than its statistics change, so each statement leaves the planner one choice:
//!
//! - Each scan has an `ORDER BY` that only one index provides, and [`with_indexes`] rules out sorting. Without the
//!   order, the planner may look for a `number` in all of `messages_due`, whose third column it is.
//! - `UPDATE` and `DELETE` have no order, so they get the `ctid` of rows that a subquery has locked. They miss a row that
//!   another transaction has updated since the statement began. So only `RETURNING` shows what they have done.
//! - Each table counts the `ctid` by itself, so `ONLY` keeps a statement away from child tables.
//! - Nothing is joined to the messages.
//!
//! [`with_indexes`]: super::session::Profile::with_indexes

use std::sync::OnceLock;

use tokio_postgres::Row;

/// Selects the columns from which [`RowKey::of`] chooses.
macro_rules! row_key_columns {
    () => {
        "EXISTS (SELECT FROM pg_catalog.pg_inherits WHERE inhparent = 'windlass.messages'::regclass) AS has_children,
        has_table_privilege('windlass.messages', 'SELECT') AS may_read_table"
    };
}
pub(super) use row_key_columns;

/// The column by which a statement finds the rows that it has locked.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) enum RowKey {
    #[default]
    Ctid,
    /// Works with partitions, and with grants on single columns. But the plan depends on statistics.
    Number,
}

impl RowKey {
    pub(super) fn of(row: &Row) -> Self {
        if row.get("may_read_table") && !row.get::<_, bool>("has_children") {
            Self::Ctid
        } else {
            Self::Number
        }
    }
}

/// A statement, written for [`RowKey::Ctid`].
///
/// The variant for `RowKey::Number` comes from replacing text in `by`. So a statement must spell `ONLY `, `ctid` and the
/// test of `xmax` exactly as there, and must use no other system column.
pub(super) struct Statement {
    by_ctid: &'static str,
    by_number: OnceLock<String>,
}

impl Statement {
    pub(super) const fn new(by_ctid: &'static str) -> Self {
        Self { by_ctid, by_number: OnceLock::new() }
    }

    pub(super) fn by(&self, key: RowKey) -> &str {
        match key {
            RowKey::Ctid => self.by_ctid,
            // Grants on single columns do not cover any system column.
            RowKey::Number => self.by_number.get_or_init(|| {
                let text = self.by_ctid.replace("ONLY ", "").replace("ctid", "number");
                text.replace("xmax = '0' OR xmax = xmin", "true")
            }),
        }
    }
}

/// Deletes the deliveries that are neither stale nor locked, and returns their numbers. Much cheaper than [`SETTLE`].
///
/// `$1` has the numbers of the messages in ascending order, and `$2` their deliveries. `width_bucket` is a binary search.
pub(super) static ACK: Statement = Statement::new(
    "
DELETE FROM ONLY windlass.messages WHERE ctid = ANY(ARRAY(
    SELECT ctid FROM ONLY windlass.messages WHERE number = ANY($1) AND delivery = ($2)[width_bucket(number, $1)]
    ORDER BY number FOR UPDATE SKIP LOCKED
)) RETURNING number, delivery",
);

/// Settles deliveries of the messages `$1`. `$2` is an object with a change for each `<number>.<delivery>`.
///
/// `remove` deletes the message, `lease` extends its lease, and `delay` updates it for a retry or a dead letter.
/// Without any of them, the message is requeued, which must not count as an unsettled delivery.
///
/// Returns each message that exists with its former delivery, and each settled one again without a delivery.
pub(super) static SETTLE: Statement = Statement::new(
    "
WITH changes AS MATERIALIZED (
    SELECT $2::jsonb AS changes
), free AS MATERIALIZED (
    SELECT ctid AS place, (SELECT changes FROM changes) -> (number || '.' || delivery) ? 'remove' AS remove
    FROM ONLY windlass.messages WHERE number = ANY($1) AND (SELECT changes FROM changes) ? (number || '.' || delivery)
    ORDER BY number FOR UPDATE SKIP LOCKED
), removed AS (
    DELETE FROM ONLY windlass.messages WHERE ctid = ANY(ARRAY(SELECT place FROM free WHERE remove)) RETURNING number
), changed AS (
    UPDATE ONLY windlass.messages AS message SET (leased_until, due_at, attempt, queue, properties, delivery, unsettled) = (
        SELECT
            coalesce(now() + make_interval(secs => lease), '-infinity'),
            coalesce(now() + make_interval(secs => delay), due_at),
            coalesce(change.attempt, message.attempt),
            coalesce(change.queue, message.queue),
            coalesce(change.properties::json, message.properties),
            delivery + (lease IS NULL)::int,
            CASE
                WHEN lease IS NOT NULL THEN unsettled
                WHEN delay IS NOT NULL THEN 0
                ELSE unsettled - (leased_until > now())::int
            END
        FROM jsonb_to_record((SELECT changes FROM changes) -> (number || '.' || delivery))
            AS change (lease float8, delay float8, attempt int, queue text, properties text)
    ) WHERE ctid = ANY(ARRAY(SELECT place FROM free WHERE NOT remove)) RETURNING number
)
(SELECT number, delivery FROM ONLY windlass.messages WHERE number = ANY($1) ORDER BY number)
UNION ALL SELECT number, NULL FROM removed
UNION ALL SELECT number, NULL FROM changed",
);

/// Tests if a dead letter is older than `$2` seconds. The operators for JSON would fail at a `\u0000` in any header.
macro_rules! is_too_old {
    () => {
        r#"($2 IS NOT NULL AND extract(epoch FROM now()) - $2 > coalesce(
    substring(properties::text FROM '"windlass-dead-lettered-at":[{]"[$]timestamp":([0-9]{1,12})[}]')::float8,
    extract(epoch FROM due_at)::float8
))"#
    };
}

/// Deletes up to `$4` dead letters of the queue `$1` that are older than `$2` seconds, or beyond the newest `$3`. Either
/// limit can be `NULL`. Returns a row for each, which is true if it was too old.
///
/// Looks only at the oldest ones. Their age comes from their header, because a redrive moves the dead letters that it keeps.
pub(super) static TRIM: Statement = Statement::new(concat!(
    "
WITH last AS MATERIALIZED (
    SELECT due_at, number FROM ONLY windlass.messages WHERE queue = $1 AND $3 IS NOT NULL
    ORDER BY due_at DESC, number DESC OFFSET $3 LIMIT 1
), head AS MATERIALIZED (
    SELECT due_at FROM ONLY windlass.messages WHERE queue = $1 ORDER BY due_at, number OFFSET 2 * $4 LIMIT 1
), batch AS MATERIALIZED (
    SELECT ctid AS place FROM ONLY windlass.messages
    WHERE queue = $1 AND due_at <= coalesce((SELECT due_at FROM head), 'infinity') AND leased_until <= now()
        AND ((due_at, number) <= ((SELECT due_at FROM last), (SELECT number FROM last)) OR ",
    is_too_old!(),
    ")
    ORDER BY due_at, number LIMIT $4 FOR UPDATE SKIP LOCKED
)
DELETE FROM ONLY windlass.messages WHERE ctid = ANY(ARRAY(SELECT place FROM batch)) RETURNING ",
    is_too_old!()
));

/// Deletes up to 10,000 messages of the queue `$1`, so that no statement takes long. Returns a row for each.
pub(super) static PURGE: Statement = Statement::new(
    "
WITH batch AS MATERIALIZED (
    SELECT ctid AS place FROM ONLY windlass.messages WHERE queue = $1
    ORDER BY due_at, number LIMIT 10000 FOR UPDATE SKIP LOCKED
), deleted AS (
    DELETE FROM ONLY windlass.messages WHERE ctid = ANY(ARRAY(SELECT place FROM batch))
)
SELECT FROM batch",
);

/// Deletes the messages `$2` of the queue `$1`, unless they are leased. Returns a row for each.
pub(super) static DELETE_WAITING: Statement = Statement::new(
    "
DELETE FROM ONLY windlass.messages WHERE ctid = ANY(ARRAY(
    SELECT ctid FROM ONLY windlass.messages WHERE number = ANY($2) AND queue = $1 AND leased_until <= now()
    ORDER BY number FOR UPDATE SKIP LOCKED
)) RETURNING true",
);

/// Ends the delays of the messages `$2` of the queue `$1`. Returns a row for each.
pub(super) static RUN_NOW: Statement = Statement::new(
    "
UPDATE ONLY windlass.messages SET due_at = now() WHERE ctid = ANY(ARRAY(
    SELECT ctid FROM ONLY windlass.messages WHERE number = ANY($2) AND queue = $1 AND due_at > now()
    ORDER BY number FOR UPDATE SKIP LOCKED
)) RETURNING true",
);
