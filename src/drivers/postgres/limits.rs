//! Stores shared rate limits.

use tokio_postgres::types::Type;

use super::connection::Connection;
use super::schema;
use crate::broker::{Grant, Reservation};
use crate::error::{Error, ErrorKind, Result};

const OPERATION: &str = Reservation::OPERATION;
const RESERVE: &str = "SELECT moment, first_slot, calls FROM windlass.reserve($1, $2, $3, $4)";

pub(super) async fn reserve(connection: &Connection, name: &str, request: Reservation) -> Result<Grant> {
    if request.calls == 0 {
        schema::require_version_4(connection, OPERATION, "shared limits").await?;
    }
    let calls = i64::from(request.calls);
    let values = [
        (&name as _, Type::TEXT),
        (&calls as _, Type::INT8),
        (&request.interval as _, Type::INT8),
        (&Reservation::HORIZON as _, Type::INT8),
    ];
    let rows = connection.query(OPERATION, RESERVE, &values).await?;
    let row = rows.first().ok_or_else(|| Error::new(ErrorKind::Other, OPERATION))?;
    Ok(Grant { now: row.get(0), first: row.get(1), calls: row.get::<_, i64>(2).try_into().unwrap_or(0) })
}
