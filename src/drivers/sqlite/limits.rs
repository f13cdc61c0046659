//! Stores shared rate limits, each in up to four rows of `windlass_limits`, which [`Schedule::rows`] names.
//!
//! Each row keeps one field of the [`Schedule`] in the column `last_slot`. Times are microseconds since the Unix epoch.

use std::time::UNIX_EPOCH;

use rusqlite::OptionalExtension;

use super::database::{Call, Database};
use super::errors::Outcome;
use super::schema;
use super::transaction::{Access, Transaction};
use crate::broker::backend::{Grant, Pause, Reservation, Schedule};
use crate::clock::{Clock, SystemClock};
use crate::error::Result;

const READ: &str = "SELECT last_slot FROM windlass_limits WHERE name = ?1";
const WRITE: &str = "INSERT OR REPLACE INTO windlass_limits VALUES (?1, ?2)";

/// Reserves calls. A request for no calls opens the limit, so only that one creates missing tables.
pub(super) async fn reserve(database: &Database, name: &str, request: Reservation) -> Result<Grant> {
    if request.calls == 0 {
        create_tables(database).await?;
    }
    let rows = Schedule::rows(name);
    let granted = database.run(Call::for_source(Reservation::OPERATION, Access::Write), move |transaction| {
        update(transaction, &rows, |schedule, now| request.apply(schedule, now))
    });
    granted.await
}

/// Looks for the tables first, because creating them waits for the disk, and a program may open a limit for each message.
async fn create_tables(database: &Database) -> Result<()> {
    let exists = database.run_if_created(Call::for_source(Reservation::OPERATION, Access::Read), |_| Ok(()));
    if exists.await?.is_none() {
        let call = Call::for_source(Reservation::OPERATION, Access::Create);
        database.run(call, |transaction| schema::apply(transaction.connection)).await?;
    }
    Ok(())
}

pub(super) async fn pause(database: &Database, name: &str, request: Pause) -> Result<i64> {
    let rows = Schedule::rows(name);
    let access = if matches!(request, Pause::Read) { Access::Read } else { Access::Durable };
    let left = database.run(Call::for_source(Reservation::OPERATION, access), move |transaction| {
        update(transaction, &rows, |schedule, now| request.apply(&mut schedule.paused_until, now))
    });
    left.await
}

/// Calls `change` with the stored schedule and the time, and writes the values that differ afterwards.
fn update<T>(
    transaction: &mut Transaction<'_>,
    rows: &[String; 4],
    change: impl FnOnce(&mut Schedule, i64) -> T,
) -> Outcome<T> {
    let mut stored = [0; 4];
    for (value, row) in stored.iter_mut().zip(rows) {
        *value = transaction.prepare(READ)?.query_row([row], |row| row.get(0)).optional()?.unwrap_or(0);
    }
    let [last_slot, paused_until, last_interval, spent] = stored;
    let mut schedule = Schedule { last_slot, paused_until, last_interval, spent };
    let now = SystemClock.wall().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
    let output = change(&mut schedule, now.try_into().unwrap_or_default());

    let changed = [schedule.last_slot, schedule.paused_until, schedule.last_interval, schedule.spent];
    for ((row, before), after) in rows.iter().zip(stored).zip(changed) {
        if before != after {
            transaction.execute(WRITE, (row, after))?;
        }
    }
    Ok(output)
}
