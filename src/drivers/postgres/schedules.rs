//! Remembers the first start of a schedule, with the privileges that `publish_once` needs.
//!
//! It is a row in `windlass.keys`, whose `expires_at` encodes the start. Its milliseconds are the checksum of the
//! schedule, so the row is replaced only if the schedule has changed. [`expiry`] and [`registration`] convert the
//! value.

use tokio_postgres::types::Type;

use super::connection::Connection;
use super::errors::classify;
use super::queues::{is_missing, live_queues};
use crate::broker::backend::{RegisterSchedule, Registration};
use crate::drivers::shared::publishing::schedules::{expiry, registration};
use crate::error::Result;

const OPERATION: &str = "start schedule";

/// Stores the expiry `$3`, in milliseconds, under the key `$2` of the queue `$1`, unless the stored one has the same
/// checksum. Returns the expiry that the row has afterwards, or no row if the queue is missing.
///
/// The update also runs if it changes nothing, because a `SELECT` would not see the row of a concurrent insert.
const REGISTER: &str = concat!(
    "INSERT INTO windlass.keys AS used SELECT name, $2, to_timestamp($3 / 1000.0) FROM ",
    live_queues!(),
    " WHERE name = $1
    ON CONFLICT ON CONSTRAINT keys_pkey DO UPDATE SET expires_at = CASE (extract(epoch FROM used.expires_at) * 1000)::int8 % 1000
        WHEN $3 % 1000 THEN used.expires_at ELSE excluded.expires_at
    END
    RETURNING (extract(epoch FROM expires_at) * 1000)::int8"
);

pub(super) async fn register(connection: &Connection, request: RegisterSchedule<'_>) -> Result<Registration> {
    let (RegisterSchedule { queue, key, .. }, expiry) = (request, expiry(request));
    let values = [(&queue as _, Type::TEXT), (&key as _, Type::TEXT), (&expiry as _, Type::INT8)];
    let rows = match connection.query(OPERATION, REGISTER, &values).await {
        Err(error) if is_missing(&error) => Vec::new(),
        rows => rows?,
    };
    registration(
        rows.first().map(|row| row.try_get(0)).transpose().map_err(|error| classify(OPERATION, error))?,
    )
}
