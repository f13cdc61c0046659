//! Creates, converts and counts keyed queues. `keyed/schema.sql` has the design.

mod conversion;
pub(super) mod turns;

use std::sync::LazyLock;
use std::time::Duration;

use rusqlite::{Connection, OptionalExtension};

use super::database::{Call, Database};
use super::errors::{Failure, Outcome};
use super::jobs::Access;
use super::transaction::Transaction;
use super::{migrations, queues};
use crate::broker::backend::{KeyCounts, RetryingKey};
use crate::codec::queue::{dead_letter_queue, taken};
use crate::drivers::shared::escaping;
use crate::error::Result;

/// The milliseconds by which the times of a parked message are too large: 5,000 years.
pub(super) const PARKING: i64 = 157_680_000_000_000;

const SETTINGS: &str = "SELECT max_per_key, converting FROM windlass_queues WHERE name = ?1";

const SET_LIMIT: &str = "UPDATE windlass_queues SET max_per_key = ?2, converting = ?3 WHERE name = ?1";

const SIZES: &str = "
SELECT message_key, count(*) FROM windlass_messages INDEXED BY windlass_messages_turn
WHERE queue = ?1 AND turn < 2 GROUP BY message_key ORDER BY count(*) DESC, message_key LIMIT ?2";

const OLDEST_IN_LINE: &str = "
SELECT due_at - ?3 FROM windlass_messages INDEXED BY windlass_messages_due
WHERE queue = ?1 AND due_at BETWEEN ?3 AND ?2 + ?3 ORDER BY due_at LIMIT 1";

const RETRYING: &str = "
SELECT line.message_key, second.due_at - ?3 FROM (
    SELECT message_key, min(number) AS number FROM windlass_messages INDEXED BY windlass_messages_turn
    WHERE queue = ?1 AND turn < 2 AND turn = 1 GROUP BY message_key
) AS line CROSS JOIN windlass_messages AS second USING (number) WHERE EXISTS (
    SELECT 1 FROM windlass_messages INDEXED BY windlass_messages_turn
    WHERE queue = ?1 AND message_key = line.message_key AND turn < 2 AND turn = 0 AND (attempt > 1 OR due_at > ?2)
) ORDER BY second.due_at LIMIT 1";

/// Inserts a parked message, with the values of a plain insert. The trigger for other publishers writes each row twice.
pub(super) static INSERT_PARKED: LazyLock<String> = LazyLock::new(|| {
    let values =
        expand("?1, ?2 + {PARKING}, ?3 + {PARKING}, ?4, ?5, ?6, ?2 - ?3, coalesce({KEY}, ''), 1 + (?3 > 0)");
    format!(
        "INSERT INTO windlass_messages (queue, due_at, delay, id, properties, body, stored_at, message_key, turn) VALUES ({})",
        values.replace("properties", "?5")
    )
});

/// The kind of a queue.
#[derive(Clone, Copy)]
pub(super) struct Settings {
    pub(super) max_per_key: Option<u32>,
    /// The bookmark of a conversion.
    pub(super) converting: Option<i64>,
}

impl Settings {
    pub(super) fn read(connection: &Connection, queue: &str) -> Outcome<Self> {
        let (max_per_key, converting) = connection
            .prepare_cached(SETTINGS)?
            .query_row([queue], |row| row.try_into())
            .optional()?
            .unwrap_or_default();
        Ok(Self { max_per_key, converting })
    }
}

/// Fills in the parts that several statements share.
pub(super) fn expand(script: &str) -> String {
    let replaced_by = |turn| include_str!("keyed/replaced.sql").replace("{TURN}", turn);
    script
        .replace("{NOW}", "CAST(round((julianday('now') - 2440587.5) * 86400000) AS INTEGER)")
        .replace("{REPLACED}", &replaced_by("1"))
        .replace("{REPLACED_BY_DELAYED}", &replaced_by("2"))
        .replace("{DELAYED_AND_REPLACED}", include_str!("keyed/replaced_delayed.sql"))
        .replace("{IS_LATEST}", include_str!("keyed/is_latest.sql"))
        .replace("{KEY}", include_str!("keyed/key.sql"))
        .replace("{PARKING}", &PARKING.to_string())
}

/// Adds the tables and triggers for keyed queues.
fn prepare(transaction: &Transaction<'_>, operation: &'static str, queue: &str) -> Outcome<()> {
    if transaction.has_owner(queue)? {
        return Err(Failure::Rejected(taken(operation, queue)));
    }
    transaction.connection.execute_batch(&expand(include_str!("keyed/schema.sql")))?;
    migrations::apply(transaction.connection)
}

pub(super) async fn create(database: &Database, queue: &str, max_per_key: u32) -> Result<Option<u32>> {
    const OPERATION: &str = "create keyed queue";
    let queue = queue.to_owned();
    let created = database.run(Call::new(OPERATION, Access::Create), move |transaction| {
        migrations::apply(transaction.connection)?;
        prepare(transaction, OPERATION, &queue)?;
        if !transaction.has_queue(&queue)? {
            queues::insert(transaction, &queue)?;
            transaction.execute(SET_LIMIT, (&queue, max_per_key, None::<i64>))?;
        }
        queues::insert(transaction, &dead_letter_queue(&queue))?;
        Ok(Settings::read(transaction.connection, &queue)?.max_per_key)
    });
    created.await
}

pub(super) async fn convert(database: &Database, queue: &str, max_per_key: Option<u32>) -> Result<()> {
    const CALL: Call = Call::new("convert queue", Access::Durable);
    let name = queue.to_owned();
    let begun = database.run(CALL, move |transaction| {
        transaction.check_queue(CALL.operation, &name)?;
        if Settings::read(transaction.connection, &name)?.max_per_key != max_per_key {
            prepare(transaction, CALL.operation, &name)?;
            transaction.execute(SET_LIMIT, (&name, max_per_key, i64::MAX))?;
            transaction.waiters.expect(&name, transaction.now);
        }
        Ok(())
    });
    begun.await?;
    loop {
        let name = queue.to_owned();
        if !database.run(CALL, move |transaction| conversion::conversion_step(transaction, &name)).await? {
            return Ok(());
        }
    }
}

pub(super) async fn max_per_key(database: &Database, queue: &str) -> Result<Option<u32>> {
    let queue = queue.to_owned();
    let call = Call::new("find queue", Access::Read);
    Ok(database
        .run(call, move |transaction| Settings::read(transaction.connection, &queue))
        .await?
        .max_per_key)
}

/// Returns the time from which the oldest message has waited for its key.
fn oldest_in_line(transaction: &Transaction<'_>, queue: &str) -> Outcome<Option<i64>> {
    Ok(transaction
        .prepare(OLDEST_IN_LINE)?
        .query_row((queue, transaction.now, PARKING), |row| row.get(0))
        .optional()?)
}

pub(super) fn count(transaction: &Transaction<'_>, queue: &str) -> Outcome<Option<KeyCounts>> {
    let Some(max_per_key) = Settings::read(transaction.connection, queue)?.max_per_key else {
        return Ok(None);
    };
    let mut sizes = transaction.prepare(SIZES)?;
    let sizes = sizes.query_map((queue, KeyCounts::BUSIEST), |row| {
        let key = row.get_ref(0)?.as_bytes()?;
        let size: i64 = row.get(1)?;
        Ok((escaping::text(key), size.unsigned_abs()))
    })?;
    let busiest = sizes.collect::<rusqlite::Result<_>>()?;
    let oldest =
        oldest_in_line(transaction, queue)?.map(|time| Duration::from_millis(transaction.now.abs_diff(time)));
    let retrying = if max_per_key == 1 && oldest.is_some() { retrying(transaction, queue)? } else { None };
    Ok(Some(KeyCounts { max_per_key, busiest, oldest, retrying }))
}

fn retrying(transaction: &Transaction<'_>, queue: &str) -> Outcome<Option<RetryingKey>> {
    let found = transaction.prepare(RETRYING)?.query_row((queue, transaction.now, PARKING), |row| {
        let key = escaping::text(row.get_ref(0)?.as_bytes()?);
        Ok(RetryingKey { key, wait: Duration::from_millis(transaction.now.abs_diff(row.get(1)?)) })
    });
    Ok(found.optional()?)
}
