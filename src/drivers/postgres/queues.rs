//! Creates and deletes queues.

use tokio_postgres::types::Type;

use super::connection::Connection;
use super::schema;
use super::statements::{PURGE, RowKey, row_key_columns};
use crate::error::{Error, ErrorKind, Result};
use crate::queue::{dead_letter_queue, missing};

const INSERT: &str = "INSERT INTO windlass.queues SELECT unnest($1::text[]) ON CONFLICT DO NOTHING";

const MISSING: &str = "SELECT FROM unnest($1::text[]) AS wanted
WHERE NOT EXISTS (SELECT FROM windlass.queues WHERE name = wanted)";

const ROW_KEY: &str = concat!("SELECT ", row_key_columns!());

/// Waits for open transactions that have published or locked messages, and fails after 5 s.
const DELETE: &str = "DELETE FROM windlass.queues WHERE name = $1";

/// Creates a queue, its dead-letter queue, and the schema if it is missing.
pub(super) async fn create(connection: &Connection, queue: &str) -> Result<()> {
    let queues = [queue, &dead_letter_queue(queue)];
    match insert(connection, &queues).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            schema::create(connection).await?;
            insert(connection, &queues).await
        }
        inserted => inserted,
    }
}

/// Adds queues to the table. If all of them exist, the permission to read it is enough.
pub(super) async fn insert(connection: &Connection, queues: &[&str]) -> Result<()> {
    let values = [(&queues as _, Type::TEXT_ARRAY)];
    match connection.query("create queue", INSERT, &values).await {
        Err(error) if error.kind() == ErrorKind::Refused => {
            connection.query("create queue", MISSING, &values).await?.is_empty().then_some(()).ok_or(error)
        }
        inserted => inserted.map(drop),
    }
}

pub(super) async fn delete(connection: &Connection, queue: &str) -> Result<()> {
    let values = [(&queue as _, Type::TEXT)];
    let key =
        connection.query("delete queue", ROW_KEY, &[]).await?.first().map_or(RowKey::Number, RowKey::of);
    while connection.query("delete queue", PURGE.by(key), &values).await?.len() == 10_000 {}
    connection.query("delete queue", DELETE, &values).await.map(drop)
}

/// Reports a missing schema as a missing queue, because the first queue creates the schema.
pub(super) fn name_missing(queue: &str) -> impl Fn(Error) -> Error {
    move |error| if is_missing(&error) { missing(error.operation(), queue) } else { error }
}

/// Returns true if a queue or the schema is missing, rather than the database.
pub(super) fn is_missing(error: &Error) -> bool {
    error.kind() == ErrorKind::NotFound && error.operation() != "connect"
}
