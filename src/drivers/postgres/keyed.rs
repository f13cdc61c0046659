//! Creates, converts and counts keyed queues, and promotes their messages. `schema/keyed.sql` has the design.
//!
//! A message with a key is *parked* until its key has a free slot (its `turn`): its `due_at` is [`PARKING`] too late,
//! so no fetch sees it. Each change to a key leaves a row in `windlass.notes`. `windlass.promote` reads these notes,
//! and unparks the next messages of their keys.
//!
//! The column `turn` is 0 for a message that has its slot, 1 for one in the *line* of those that wait, and 2 for a delayed
//! one that has not joined the line yet. A *conversion* changes the limit of an existing queue. `windlass.promote` carries
//! it out in steps, and fetches deliver nothing until it has ended. In all statements, `$1` is the queue.

use std::time::Duration;

use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::connection::Connection;
use super::queues::{self, as_missing_queue, live_queues};
use super::schema;
use super::session::{FETCHING, Profile, TIMEOUT};
use crate::broker::backend::{KeyCounts, RetryingKey};
use crate::clock::{Clock, SystemClock};
use crate::codec::queue::{dead_letter_queue, missing};
use crate::error::{Error, ErrorKind, Result};

/// The time by which the `due_at` of a parked message is late: 5,000 years. The SQL functions have the same value.
pub(super) const PARKING: Duration = Duration::from_secs(43_800_000 * 3_600);

/// The pause while a conversion waits for a locked row, and the number of pauses after which it gives up.
const PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSES: u32 = 1_200;

const SETTINGS: &str = concat!("SELECT max_per_key, is_converting FROM ", live_queues!(), " WHERE name = $1");
const CREATE: &str = "INSERT INTO windlass.queues (name, max_per_key) VALUES ($1, $2) ON CONFLICT DO NOTHING";
const CONVERT: &str = "UPDATE windlass.queues SET max_per_key = $2 WHERE name = $1";
const PROMOTE: &str = "SELECT has_more, has_waiting FROM windlass.promote($1, $2)";

const BUSIEST: &str = "
SELECT message_key, count(*) FROM windlass.messages WHERE queue = $1 AND message_key IS NOT NULL
GROUP BY message_key ORDER BY count(*) DESC, message_key LIMIT $2";

/// Returns the key whose line has waited longest behind a retry, and that wait. `$2` is `PARKING` in seconds.
///
/// Reads each row once. With stale statistics, a join could scan the table for each key.
const RETRYING: &str = "
SELECT message_key, date_part('epoch', now()) + $2 - date_part('epoch', min(due_at) FILTER (WHERE turn = 1)) AS wait
FROM windlass.messages WHERE queue = $1 AND message_key IS NOT NULL GROUP BY message_key
HAVING bool_or(turn = 1) AND bool_or(turn = 0 AND (attempt > 1 OR delivery <> 0 AND due_at > now()))
ORDER BY wait DESC LIMIT 1";

const UNATTENDED: &str = "SELECT date_part('epoch', now()) - date_part('epoch', windlass.noted_since($1))";

/// The kind of a queue.
#[derive(Clone, Copy, Default, PartialEq)]
pub(super) struct Settings {
    pub(super) max_per_key: Option<u32>,
    is_converting: bool,
}

impl Settings {
    pub(super) fn of(row: &Row) -> Self {
        let max_per_key = row.get::<_, Option<i32>>("max_per_key").map(i32::unsigned_abs);
        Self { max_per_key, is_converting: row.get("is_converting") }
    }

    pub(super) async fn read(connection: &Connection, operation: &'static str, queue: &str) -> Result<Self> {
        let rows = connection
            .query(operation, SETTINGS, &[(&queue, Type::TEXT)])
            .await
            .map_err(as_missing_queue(queue))?;
        rows.first().map(Self::of).ok_or_else(|| missing(operation, queue))
    }

    pub(super) fn needs_promotion(self) -> bool {
        self.max_per_key.is_some() || self.is_converting
    }
}

/// The result of `windlass.promote`.
#[derive(Default)]
pub(super) struct Promotion {
    /// True if another call has work to do at once.
    pub(super) has_more: bool,
    /// True if messages wait for their key.
    pub(super) has_waiting: bool,
}

/// Unparks the messages whose keys have a free slot. `rechecks` also repairs keys that have lost their notes.
pub(super) async fn promote(
    connection: &Connection,
    operation: &'static str,
    queue: &str,
    rechecks: bool,
) -> Result<Promotion> {
    let values = [(&queue as _, Type::TEXT), (&rechecks as _, Type::BOOL)];
    let rows = connection.query_frequent(operation, &FETCHING, PROMOTE, &values).await?;
    Ok(rows
        .first()
        .map(|row| Promotion { has_more: row.get(0), has_waiting: row.get(1) })
        .unwrap_or_default())
}

/// Creates a keyed queue and its dead-letter queue. Returns the limit that the queue has, which differs if it existed.
/// If both queues exist, the permission to read them is enough.
pub(super) async fn create(connection: &Connection, queue: &str, max_per_key: u32) -> Result<Option<u32>> {
    const OPERATION: &str = "create keyed queue";
    schema::prepare_for_keys(connection, OPERATION).await?;
    queues::insert(connection, &[&dead_letter_queue(queue)]).await?;
    let found = match Settings::read(connection, OPERATION, queue).await {
        Err(error) if queues::is_missing(&error) => {
            connection
                .query(OPERATION, CREATE, &[(&queue, Type::TEXT), (&max_per_key.cast_signed(), Type::INT4)])
                .await?;
            Settings::read(connection, OPERATION, queue).await?
        }
        found => found?,
    };
    Ok(found.max_per_key)
}

/// Sets the limit for each key, and then promotes until the backlog is converted. Consumers help with that.
pub(super) async fn convert(connection: &Connection, queue: &str, max_per_key: Option<u32>) -> Result<()> {
    const OPERATION: &str = "convert queue";
    if Settings::read(connection, OPERATION, queue).await?.max_per_key != max_per_key {
        schema::prepare_for_keys(connection, OPERATION).await?;
        let limit = max_per_key.map(u32::cast_signed);
        let values = [(&queue as _, Type::TEXT), (&limit as _, Type::INT4)];
        // The short timeout ends the wait before it would hold up other publishers.
        let begun = connection.query_with(OPERATION, &Profile::new(TIMEOUT), CONVERT, &values).await;
        begun.map_err(|error| match error.kind() {
            ErrorKind::Timeout => error.with_message(format!(
                "the conversion was blocked by open transactions that may have published to queue {queue:?}; \
                 find them in `pg_stat_activity`, and convert the queue again after they end"
            )),
            _ => error,
        })?;
    }
    let mut pauses = 0;
    while Settings::read(connection, OPERATION, queue).await?.is_converting {
        if promote(connection, OPERATION, queue, false).await?.has_more {
            pauses = 0;
        } else if pauses < MAX_PAUSES {
            pauses += 1;
            SystemClock.sleep(PAUSE).await;
        } else {
            return Err(Error::new(ErrorKind::Timeout, OPERATION).with_message(locked(queue)));
        }
    }
    Ok(())
}

fn locked(queue: &str) -> String {
    format!(
        "an open transaction has locked a message in queue {queue:?}, which blocks the conversion and the \
         consumers; find the transaction in `pg_stat_activity` and end it"
    )
}

/// Repairs keys that have lost their notes. Returns the cause if a conversion cannot go on.
pub(super) async fn recheck(
    connection: &Connection,
    operation: &'static str,
    queue: &str,
) -> Result<Option<String>> {
    let has_moved = promote(connection, operation, queue, true).await?.has_more;
    let is_stuck = !has_moved && Settings::read(connection, operation, queue).await?.is_converting;
    Ok(is_stuck.then(|| locked(queue)))
}

pub(super) async fn busiest(connection: &Connection, queue: &str) -> Result<Vec<(String, u64)>> {
    let limit = i64::from(KeyCounts::BUSIEST);
    let rows = connection.query("stats", BUSIEST, &[(&queue, Type::TEXT), (&limit, Type::INT8)]).await?;
    Ok(rows.iter().map(|row| (row.get(0), row.get::<_, i64>(1).unsigned_abs())).collect())
}

pub(super) async fn retrying(connection: &Connection, queue: &str) -> Result<Option<RetryingKey>> {
    let values = [(&queue as _, Type::TEXT), (&PARKING.as_secs_f64() as _, Type::FLOAT8)];
    let rows = connection.query("stats", RETRYING, &values).await?;
    Ok(rows.first().and_then(|row| {
        Some(RetryingKey { key: row.get(0), wait: Duration::try_from_secs_f64(row.get(1)).ok()? })
    }))
}

/// Returns the time for which no consumer has looked at the notes of a queue.
pub(super) async fn unattended_for(connection: &Connection, queue: &str) -> Result<Option<Duration>> {
    let rows = connection.query("stats", UNATTENDED, &[(&queue, Type::TEXT)]).await?;
    Ok(rows.first().and_then(|row| Duration::try_from_secs_f64(row.get::<_, Option<f64>>(0)?).ok()))
}
