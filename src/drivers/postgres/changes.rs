//! Deletes waiting messages and ends their delays, without a lease.

use tokio_postgres::types::Type;

use super::connection::Connection;
use super::queues::{name_missing, row_key};
use super::statements::{DELETE_WAITING, RUN_NOW};
use crate::broker::{Change, Key};
use crate::error::Result;

pub(super) async fn apply(connection: &Connection, queue: &str, change: Change, keys: &[Key]) -> Result<u64> {
    let (operation, statement) = match change {
        Change::Delete => ("delete messages", &DELETE_WAITING),
        Change::RunNow => ("run messages now", &RUN_NOW),
    };
    let numbers = Vec::from_iter(keys.iter().filter_map(Key::number));
    let statement = statement.by(row_key(connection, operation).await.map_err(name_missing(queue))?);
    let rows =
        connection.query(operation, statement, &[(&queue, Type::TEXT), (&numbers, Type::INT8_ARRAY)]).await?;
    Ok(rows.len() as u64)
}
