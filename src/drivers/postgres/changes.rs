//! Deletes, expedites and leases waiting messages by their numbers, for the tools. No source is involved.

use tokio_postgres::types::Type;

use super::connection::Connection;
use super::queues::{as_missing_queue, row_key};
use super::statements::{DELETE_WAITING, RUN_NOW};
use crate::broker::backend::{Change, Hold, StorageKey};
use crate::error::Result;

/// Returns the number of changed messages. Skips those that another transaction has locked.
pub(super) async fn apply(
    connection: &Connection,
    queue: &str,
    change: Change,
    keys: &[StorageKey],
) -> Result<u64> {
    let (operation, statement) = match change {
        Change::Delete => ("delete messages", &DELETE_WAITING),
        Change::RunNow => ("run messages now", &RUN_NOW),
    };
    let numbers = Vec::from_iter(keys.iter().filter_map(StorageKey::number));
    let statement = statement.by(row_key(connection, operation).await.map_err(as_missing_queue(queue))?);
    let rows =
        connection.query(operation, statement, &[(&queue, Type::TEXT), (&numbers, Type::INT8_ARRAY)]).await?;
    Ok(rows.len() as u64)
}

/// Takes one step in the redrive of a dead letter, which is leased while its copy is published. Returns false if the
/// row is gone, or for [`Hold::Take`], if it is already leased.
pub(super) async fn hold(connection: &Connection, queue: &str, step: Hold, key: &StorageKey) -> Result<bool> {
    // `$1` is the queue, `$2` the number of the message, and `$3` the length of the lease in milliseconds.
    let statement = match step {
        Hold::Take => {
            "UPDATE windlass.messages SET leased_until = now() + $3 * interval '1 ms'
            WHERE number = $2 AND queue = $1 AND leased_until <= now() RETURNING true"
        }
        Hold::Release => {
            "UPDATE windlass.messages SET leased_until = '-infinity' WHERE number = $2 AND queue = $1 RETURNING true"
        }
        Hold::Delete => "DELETE FROM windlass.messages WHERE number = $2 AND queue = $1 RETURNING true",
    };
    let values =
        [(&queue as _, Type::TEXT), (&key.number() as _, Type::INT8), (&Hold::MILLIS as _, Type::INT8)];
    Ok(!connection.query("redrive", statement, &values).await?.is_empty())
}
