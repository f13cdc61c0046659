//! Stores shared rate limits, each in up to four rows of `windlass.limits`, which [`Schedule::rows`] names.
//!
//! Each row keeps its value in the column `last_slot`. Times are microseconds since the Unix epoch, on the clock of the
//! server. The statements use no function of the schema, so pauses and bursts need no further grant.

use std::sync::Arc;

use futures::TryFutureExt;
use futures::future::try_join;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use super::connection::Connection;
use super::schema;
use super::session::{Profile, Server, Session, TIMEOUT};
use crate::broker::backend::{Grant, Pause, Reservation, Schedule};
use crate::error::{Error, ErrorKind, Result};

const OPERATION: &str = Reservation::OPERATION;

/// Creates or locks the row `$1`, which has the last slot. `WHERE false` locks an existing row without changing it. This
/// is a statement of its own, so that the next one sees all earlier reservations.
const LOCK: &str =
    "INSERT INTO windlass.limits VALUES ($1, 0) ON CONFLICT (name) DO UPDATE SET last_slot = 0 WHERE false";

const RESERVE: &str = include_str!("limits/reserve.sql");

/// Returns the microseconds that are left of the pause in the row `$1`. They are negative if it has ended.
const READ_PAUSE: &str = "
SELECT coalesce(max(last_slot), 0) - (extract(epoch FROM clock_timestamp()) * 1000000)::bigint
FROM windlass.limits WHERE name = $1";

/// Makes the pause in the row `$1` last for at least `$2` microseconds from now, and returns the time that is left.
const EXTEND_PAUSE: &str = "
WITH clock AS (SELECT (extract(epoch FROM clock_timestamp()) * 1000000)::bigint AS moment)
INSERT INTO windlass.limits SELECT $1, moment + $2 FROM clock
ON CONFLICT (name) DO UPDATE SET last_slot = greatest(limits.last_slot, excluded.last_slot)
RETURNING last_slot - (SELECT moment FROM clock)";

const END_PAUSE: &str = "UPDATE windlass.limits SET last_slot = 0 WHERE name = $1";

pub(super) struct Limits {
    /// A slot is valid only briefly, so its request must not wait behind a publish.
    pub(super) connection: Connection,
    /// Unlike a pause, a reservation does not wait for the disk.
    reserving: Profile,
}

impl Limits {
    pub(super) fn new(server: &Arc<Server>) -> Self {
        Self {
            connection: Connection::new(server, "limit", Profile::new(TIMEOUT)),
            reserving: Profile::new(TIMEOUT).without_flush(),
        }
    }

    /// Reserves calls. A request for no calls opens the limit, so only that one creates a missing schema.
    pub(super) async fn reserve(&self, name: &str, request: Reservation) -> Result<Grant> {
        match self.reserve_in_table(name, request).await {
            Err(error) if request.calls == 0 && error.kind() == ErrorKind::NotFound => {
                schema::create(&self.connection, OPERATION).await?;
                self.reserve_in_table(name, request).await
            }
            granted => granted,
        }
    }

    async fn reserve_in_table(&self, name: &str, request: Reservation) -> Result<Grant> {
        let [slot_row, pause_row, interval_row, burst_row] = Schedule::rows(name);
        let calls = i64::from(request.calls);
        let extra = i64::from(request.extra);
        let values = [
            (&slot_row as _, Type::TEXT),
            (&pause_row as _, Type::TEXT),
            (&interval_row as _, Type::TEXT),
            (&burst_row as _, Type::TEXT),
            (&calls as _, Type::INT8),
            (&request.interval as _, Type::INT8),
            (&extra as _, Type::INT8),
            (&request.refund.length as _, Type::INT8),
            (&request.refund.end as _, Type::INT8),
            (&Reservation::HORIZON as _, Type::INT8),
        ];
        let transaction = async |session: &Session| {
            let lock = session.client.query_typed(LOCK, &values[..1]);
            let both = try_join(lock, session.client.query_typed(RESERVE, &values));
            session.transact(OPERATION, &self.reserving, both.map_ok(|(_, rows)| rows)).await
        };
        let rows = self.connection.run(OPERATION, &self.reserving, transaction).await?;
        rows.first().map(read_grant).ok_or_else(|| Error::new(ErrorKind::Other, OPERATION))
    }

    pub(super) async fn pause(&self, name: &str, request: Pause) -> Result<i64> {
        let [_, row, ..] = Schedule::rows(name);
        let row = (&row as _, Type::TEXT);
        let rows = match request {
            Pause::Read => self.connection.query(OPERATION, READ_PAUSE, &[row]).await?,
            Pause::Extend(length) => {
                self.connection.query(OPERATION, EXTEND_PAUSE, &[row, (&length, Type::INT8)]).await?
            }
            Pause::End => self.connection.query(OPERATION, END_PAUSE, &[row]).await?,
        };
        Ok(rows.first().map_or(0, |row| row.get(0)))
    }
}

fn read_grant(row: &Row) -> Grant {
    Grant {
        now: row.get("moment"),
        first: row.get("first_slot"),
        spaced: row.get::<_, i64>("spaced").try_into().unwrap_or(0),
        at_once: row.get::<_, i64>("at_once").try_into().unwrap_or(0),
        paused_until: row.get("paused_until"),
        last_interval: row.get("last_interval"),
    }
}
