//! Stores shared rate limits.

use std::time::UNIX_EPOCH;

use rusqlite::OptionalExtension;

use super::database::{Call, Database};
use super::jobs::Access;
use super::schema;
use crate::broker::{Grant, Reservation};
use crate::clock::{Clock, SystemClock};
use crate::error::Result;

const READ: &str = "SELECT last_slot FROM windlass_limits WHERE name = ?1";
const WRITE: &str = "INSERT OR REPLACE INTO windlass_limits VALUES (?1, ?2)";

pub(super) async fn reserve(database: &Database, name: &str, request: Reservation) -> Result<Grant> {
    let name = name.to_owned();
    let access = if request.calls == 0 { Access::Create } else { Access::Write };
    let granted = database.run(Call::of_source(Reservation::OPERATION, access), move |transaction| {
        if access == Access::Create {
            schema::create(transaction.connection)?;
        }
        let stored = transaction.prepare(READ)?.query_row([&name], |row| row.get(0)).optional()?;
        let mut last = stored.unwrap_or(0);
        let now = SystemClock.wall().duration_since(UNIX_EPOCH).unwrap_or_default().as_micros();
        let grant = request.apply(&mut last, now.try_into().unwrap_or_default());
        if stored != Some(last) {
            transaction.execute(WRITE, (&name, last))?;
        }
        Ok(grant)
    });
    granted.await
}
