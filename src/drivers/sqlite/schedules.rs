//! Remembers the first start of a schedule.
//!
//! It is a row in `windlass_keys`, whose `expires_at` encodes the start. Its last three digits are the checksum of the
//! schedule, so the row is replaced only if the schedule has changed. [`expiry`] and [`registration`] convert the
//! value.

use super::database::{Call, Database};
use super::transaction::Access;
use crate::broker::backend::{RegisterSchedule, Registration};
use crate::drivers::shared::publishing::schedules::{expiry, registration};
use crate::error::Result;

const INSERT: &str = "
INSERT INTO windlass_keys (queue, key, expires_at) VALUES (?1, ?2, ?3)
ON CONFLICT (queue, key) DO UPDATE SET expires_at = ?3 WHERE expires_at % 1000 <> ?3 % 1000";

const READ: &str = "SELECT expires_at FROM windlass_keys WHERE queue = ?1 AND key = ?2";

pub(super) async fn register(database: &Database, request: RegisterSchedule<'_>) -> Result<Registration> {
    let (queue, key, expiry) = (request.queue.to_owned(), request.key.to_owned(), expiry(request));
    let stored = database.run_if_created(Call::new("start schedule", Access::Durable), move |transaction| {
        if !transaction.has_queue(&queue)? {
            return Ok(None);
        }
        transaction.execute(INSERT, (&queue, &key, expiry))?;
        Ok(Some(transaction.prepare(READ)?.query_row((&queue, &key), |row| row.get(0))?))
    });
    registration(stored.await?.flatten())
}
