//! The statements that lease messages. They follow the rules in [`statements`](super::statements).

use std::time::Duration;

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::connection::Connection;
use super::head::{Head, LevelHeads};
use super::pool::FETCHING;
use super::priorities::{Index, levels, priority, with_priority};
use super::queues::live_queues;
use super::statements::{RowKey, Statement};
use crate::error::Result;

/// Leases up to `$2` of the messages that `$due` locks, until they have `$4` bytes. Returns no row if the queue does not
/// exist, and one row without a number if it is empty.
///
/// `$5` is true for the owner of an exclusive queue. Other sources get no message of such a queue, and `is_taken`, because
/// a claim can take the name of their deleted queue at any time.
///
/// Without `MATERIALIZED`, the planner may run a subquery several times, and lease more messages than its limit.
///
/// A lease cannot be renewed while the transaction of a handler has locked the message. After a rollback, `xmax` still
/// names that transaction. Such a lease gets one more second, so that its consumer can settle the failed attempt.
///
/// Deliveries are counted from a random number. If the tables were created again, the numbers of the messages start
/// again, too, and a late settlement must not find another message.
macro_rules! fetch {
    (with: [$($table:expr),+], due: $due:expr, columns: $columns:expr) => {
        Statement::new(concat!("
WITH target AS MATERIALIZED (
    SELECT is_exclusive AND NOT $5 AS is_taken, max_per_key, is_converting FROM ", live_queues!(), " WHERE name = $1
), ", $($table, ", ",)+ "ready AS MATERIALIZED (
    SELECT place, was_locked, sum(size) OVER (ROWS UNBOUNDED PRECEDING) - size AS bytes_before FROM (", $due, ") AS due
), extended AS (
    UPDATE ONLY windlass.messages SET leased_until = now() + interval '1 s'
    WHERE ctid = ANY(ARRAY(SELECT place FROM ready WHERE was_locked))
), leased AS (
    UPDATE ONLY windlass.messages SET
        leased_until = now() + make_interval(secs => $3), unsettled = unsettled + 1,
        delivery = CASE delivery WHEN 0 THEN (random() * 1000000000)::int ELSE delivery + 1 END
    WHERE ctid = ANY(ARRAY(SELECT place FROM ready WHERE bytes_before < $4 AND NOT was_locked))
    RETURNING number, delivery, attempt, unsettled, id, body, properties, due_at
)
SELECT is_taken, max_per_key, is_converting, number, delivery, attempt, unsettled - 1 AS unsettled, id, body, properties::text,
    date_part('epoch', due_at) AS ready_at, ", $columns, "
FROM target LEFT JOIN leased ON true ORDER BY due_at, number"))
    };
}

/// Locks the first ready messages among those of a condition. The server locks each one only when it is read.
macro_rules! lock {
    ($($condition:expr),+ $(; order: $order:expr)?) => {
        concat!("
        SELECT ctid AS place, number, octet_length(body) + coalesce(octet_length(properties::text), 0) AS size,
            leased_until > '-infinity' AND NOT (xmax = '0' OR xmax = xmin) AS was_locked
        FROM ONLY windlass.messages WHERE ", $($condition, " AND ",)+ "due_at <= now() AND leased_until <= now()
            AND NOT (SELECT is_taken OR is_converting FROM target)
        ORDER BY ", $($order, ", ",)? "due_at, number LIMIT $2 FOR UPDATE SKIP LOCKED")
    };
}

/// The table `top` has a row if a message with a priority is not leased. If `$6` is false, the planner removes its scan.
macro_rules! top {
    () => {
        concat!(
            "top AS MATERIALIZED (SELECT FROM windlass.messages WHERE $6 AND ",
            with_priority!("IS NOT NULL"),
            " AND leased_until <= now() ORDER BY ",
            priority!(),
            " DESC LIMIT 1)"
        )
    };
}

/// The table `start` has the position `$7`, `$8`, or that before the first of the messages `$9` that is ready.
macro_rules! start {
    () => {
        "start AS MATERIALIZED (
    SELECT least(min(due_at), $7::timestamptz) AS due_at, least(min(number) - 1, $8) AS number FROM (
        SELECT queue, due_at, number, leased_until FROM ONLY windlass.messages WHERE number = ANY($9)
        ORDER BY number OFFSET 0
    ) AS earlier WHERE queue = $1 AND due_at <= now() AND leased_until <= now()
)"
    };
}

macro_rules! after_start {
    () => {
        "queue = $1 AND (due_at, number) > ((SELECT due_at FROM start), (SELECT number FROM start))"
    };
}

/// Leases in the order of the times, but nothing if it finds a priority.
static BY_TIME: Statement = fetch!(
    with: [top!()],
    due: lock!("queue = $1", "NOT EXISTS (SELECT FROM top)"),
    columns: "EXISTS (SELECT FROM top) AS has_priorities"
);

static BY_TIME_AFTER_HEAD: Statement = fetch!(
    with: [top!(), start!()],
    due: lock!(after_start!(), "NOT EXISTS (SELECT FROM top)"),
    columns: "EXISTS (SELECT FROM top) AS has_priorities, to_json(due_at) #>> '{}' AS position"
);

/// Leases the messages that `$urgent` locks, and then others in the order of their times.
macro_rules! fetch_urgent_first {
    (with: $table:expr, urgent: $urgent:expr, has_priorities: $has_priorities:literal) => {
        fetch!(
            with: [start!(), $table, concat!("urgent AS MATERIALIZED (", $urgent, ")")],
            due: concat!(
                "SELECT * FROM urgent UNION ALL SELECT * FROM (",
                lock!(after_start!(), "number NOT IN (SELECT number FROM urgent)"),
                ") AS other LIMIT $2"
            ),
            columns: concat!($has_priorities, " AS has_priorities")
        )
    };
}

/// Gives each of the `levels` a scan of its own, which ends at the first message that is not due.
macro_rules! lock_each_level {
    () => {
        concat!(
            "SELECT message.* FROM levels, LATERAL (",
            lock!(with_priority!("= level"), "(due_at, number) > (head_due_at, head_number)"),
            ") AS message LIMIT $2"
        )
    };
}

static BY_LEVEL: Statement = fetch_urgent_first!(
    with: levels!(),
    urgent: lock_each_level!(),
    has_priorities: "EXISTS (SELECT FROM levels)"
);

/// Starts each priority behind its position in `$10` and `$11`, or at the first of its messages in `$12` that is ready.
static BY_LEVEL_AFTER_HEADS: Statement = fetch_urgent_first!(
    with: concat!("returned AS MATERIALIZED (
    SELECT ", priority!(), " AS priority, due_at, number FROM (
        SELECT queue, properties, due_at, number, leased_until FROM ONLY windlass.messages WHERE number = ANY($12)
        ORDER BY number OFFSET 0
    ) AS earlier WHERE queue = $1 AND due_at <= now() AND leased_until <= now()
), levels AS MATERIALIZED (
    SELECT level, earliest.*
    FROM ROWS FROM (generate_series(255, 1, -1), unnest($10), unnest($11)) AS head (level, level_due_at, level_number), LATERAL (
        SELECT least(min(due_at), level_due_at::timestamptz) AS head_due_at, least(min(number) - 1, level_number) AS head_number
        FROM returned WHERE priority = level
    ) AS earliest
)"),
    urgent: lock_each_level!(),
    has_priorities: "true"
);

/// Passes the index entries of higher priorities that are not due, so it is only for [`Index::OnlyOrdered`].
static BY_PRIORITY: Statement = fetch_urgent_first!(
    with: top!(),
    urgent: lock!(with_priority!("IS NOT NULL"); order: concat!(priority!(), " DESC")),
    has_priorities: "EXISTS (SELECT FROM top)"
);

/// The arguments that each of these statements takes.
pub(super) struct Request<'a> {
    pub(super) connection: &'a Connection,
    pub(super) queue: &'a str,
    pub(super) max: usize,
    pub(super) bytes: usize,
    pub(super) lease: Duration,
    pub(super) is_owner: bool,
    pub(super) row_key: RowKey,
    pub(super) index: Index,
}

impl Request<'_> {
    /// Leases nothing if the queue has priorities and their index, and returns `has_priorities` instead.
    pub(super) async fn by_time(&self, head: Option<&Head>) -> Result<Vec<Row>> {
        self.run(if head.is_some() { &BY_TIME_AFTER_HEAD } else { &BY_TIME }, head, None).await
    }

    pub(super) async fn by_priority(&self, head: Option<&Head>) -> Result<Vec<Row>> {
        let start = Head::start();
        let levels = head.and_then(|head| head.levels.as_ref());
        let (statement, levels) = match (self.index, levels) {
            (Index::Missing, _) => return self.by_time(head).await,
            (Index::OnlyOrdered, _) => (&BY_PRIORITY, None),
            (Index::Searchable, None) => (&BY_LEVEL, None),
            (Index::Searchable, Some(levels)) => (&BY_LEVEL_AFTER_HEADS, Some(levels)),
        };
        self.run(statement, Some(head.unwrap_or(&start)), levels).await
    }

    async fn run(
        &self,
        statement: &'static Statement,
        head: Option<&Head>,
        levels: Option<&LevelHeads>,
    ) -> Result<Vec<Row>> {
        let [max, bytes] = [self.max, self.bytes].map(|limit| i64::try_from(limit).unwrap_or(i64::MAX));
        let (lease, has_index) = (self.lease.as_secs_f64(), self.index != Index::Missing);
        let mut values = vec![
            (&self.queue as _, Type::TEXT),
            (&max as _, Type::INT8),
            (&lease as _, Type::FLOAT8),
            (&bytes as _, Type::INT8),
            (&self.is_owner as _, Type::BOOL),
            (&has_index as _, Type::BOOL),
        ];
        if let Some(Head { position: (due_at, number), leased, .. }) = head {
            values.extend([
                (due_at as _, Type::TEXT),
                (number as _, Type::INT8),
                (leased as _, Type::INT8_ARRAY),
            ]);
        }
        if let Some(LevelHeads { times, numbers, leased }) = levels {
            values.extend([
                (times as _, Type::TEXT_ARRAY),
                (numbers as _, Type::INT8_ARRAY),
                (leased as _, Type::INT8_ARRAY),
            ]);
        }
        self.connection.query_frequent("receive", &FETCHING, statement.by(self.row_key), &values).await
    }
}
