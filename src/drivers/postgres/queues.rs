//! Creates, trims and deletes queues.

use tokio_postgres::types::Type;

use super::connection::Connection;
use super::schema;
use super::statements::{PURGE, RowKey, TRIM, row_key_columns};
use crate::codec::queue::{dead_letter_queue, missing};
use crate::drivers::shared::retention::trimmer::{Trim, Trimmed};
use crate::error::{Error, ErrorKind, Result};

/// Selects the name and the kind of the queues that have not expired.
macro_rules! live_queues {
    () => {
        "(
            SELECT name, expires_at IS NOT NULL AS is_exclusive, max_per_key, is_converting FROM windlass.queues
            WHERE coalesce(expires_at > now(), true)
        ) AS queues"
    };
}
pub(super) use live_queues;

const INSERT: &str = "INSERT INTO windlass.queues SELECT unnest($1::text[]) ON CONFLICT DO NOTHING";

const MISSING: &str = concat!(
    "SELECT FROM unnest($1::text[]) AS wanted WHERE NOT EXISTS (SELECT FROM ",
    live_queues!(),
    " WHERE name = wanted AND NOT is_exclusive)"
);

const ROW_KEY: &str = concat!("SELECT ", row_key_columns!());

const PURGE_KEYS: &str = "
DELETE FROM windlass.keys WHERE ctid = ANY(ARRAY(
    SELECT ctid FROM windlass.keys WHERE queue = $1 LIMIT 10000 FOR UPDATE SKIP LOCKED
)) RETURNING true";

/// Waits for open transactions that have published or locked messages, and fails after 5 s.
const DELETE: &str = "DELETE FROM windlass.queues WHERE name = $1";

/// Creates a queue, its dead-letter queue, and the schema if it is missing.
pub(super) async fn create(connection: &Connection, queue: &str) -> Result<()> {
    let queues = [queue, &dead_letter_queue(queue)];
    match insert(connection, &queues).await {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            schema::create(connection, "create queue").await?;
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

/// Deletes the messages and the deduplication keys in batches of 10,000, so that no statement takes long, and then the
/// queue. The number is that in [`PURGE`] and [`PURGE_KEYS`].
pub(super) async fn delete(connection: &Connection, queue: &str) -> Result<()> {
    let values = [(&queue as _, Type::TEXT)];
    let key = row_key(connection, "delete queue").await?;
    while connection.query("delete queue", PURGE.by(key), &values).await?.len() == 10_000 {}
    loop {
        match connection.query("delete queue", PURGE_KEYS, &values).await {
            Ok(deleted) if deleted.len() == 10_000 => {}
            // Without a grant, the trigger of the queue deletes them all at once.
            Err(error) if !error.is_for_missing_permission() => return Err(error),
            _ => break,
        }
    }
    connection.query("delete queue", DELETE, &values).await.map(drop)
}

/// Deletes one batch of the dead letters that exceed the limits.
pub(super) async fn trim(
    connection: &Connection,
    queue: &str,
    Trim { limits, batch }: Trim,
) -> Result<Trimmed> {
    const OPERATION: &str = "trim dead letters";
    let (age, count) = (limits.max_age.map(|age| age.as_secs_f64()), limits.max_messages.map(i64::from));
    let batch = i64::from(batch);
    let values = [
        (&queue as _, Type::TEXT),
        (&age as _, Type::FLOAT8),
        (&count as _, Type::INT8),
        (&batch as _, Type::INT8),
    ];
    let key = row_key(connection, OPERATION).await?;
    let rows = connection.query(OPERATION, TRIM.by(key), &values).await?;
    let too_old = rows.iter().filter(|row| row.get(0)).count() as u64;
    Ok(Trimmed { too_old, too_many: rows.len() as u64 - too_old })
}

pub(super) async fn row_key(connection: &Connection, operation: &'static str) -> Result<RowKey> {
    Ok(connection.query(operation, ROW_KEY, &[]).await?.first().map_or(RowKey::Number, RowKey::of))
}

/// Reports a missing schema as a missing queue, because the first queue creates the schema.
pub(super) fn as_missing_queue(queue: &str) -> impl Fn(Error) -> Error {
    move |error| if is_missing(&error) { missing(error.operation(), queue) } else { error }
}

/// Returns true if a queue or the schema is missing, rather than the database.
pub(super) fn is_missing(error: &Error) -> bool {
    error.kind() == ErrorKind::NotFound && error.operation() != "connect"
}
