//! Inserts messages. Each commit waits for the disk.

use std::time::Duration;

use super::database::{Call, Database};
use super::errors::Outcome;
use super::jobs::Access;
use super::transaction::{Transaction, millis};
use crate::drivers::common::backend::Publish;
use crate::engine::json;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

const INSERT: &str = "INSERT INTO windlass_messages (queue, due_at, delay, id, properties, body) VALUES (?1, ?2, ?3, ?4, ?5, ?6)";

const SUBSCRIBERS: &str = "SELECT name FROM windlass_queues WHERE topic = ?1 AND expires_at > ?2";

/// The space that a message needs besides its content, roughly.
const ROW_BYTES: usize = 128;

struct NewRow {
    message: Message,
    properties: Option<String>,
    delay: i64,
}

impl NewRow {
    fn new(message: Message, delay: Duration) -> Result<Self> {
        Ok(Self { properties: json::write(&message)?, message, delay: millis(delay) })
    }

    /// Adds a copy to each queue, or to none.
    fn insert(&self, transaction: &mut Transaction<'_>, queues: &[String]) -> Outcome<()> {
        let Self { message, properties, delay } = self;
        transaction.reserve(queues.len().saturating_mul(message.size() + ROW_BYTES))?;
        for queue in queues {
            transaction.follow_clock(queue)?;
            let due_at = transaction.now + delay;
            transaction
                .execute(INSERT, (queue, due_at, delay, message.id(), properties, &**message.body()))?;
            transaction.waiters.expect(queue, due_at);
        }
        Ok(())
    }
}

pub(super) async fn publish(database: &Database, limit: Duration, request: Publish<'_>) -> Result<()> {
    let row = NewRow::new(request.message, request.delay.unwrap_or_default())?;
    let (call, queue) = (Call { limit, ..Call::new("publish", Access::Durable) }, request.queue.to_owned());
    let inserted = database.run_if_created(call, move |transaction| {
        transaction
            .has_queue(&queue)?
            .then(|| row.insert(transaction, std::slice::from_ref(&queue)))
            .transpose()
    });
    inserted.await?.flatten().ok_or_else(|| Error::new(ErrorKind::Unroutable, "publish"))
}

/// Adds a copy for each subscriber, all in one transaction.
pub(super) async fn broadcast(
    database: &Database,
    limit: Duration,
    topic: &str,
    message: Message,
) -> Result<()> {
    let (row, topic) = (NewRow::new(message, Duration::ZERO)?, topic.to_owned());
    let call = Call { limit, ..Call::new("broadcast", Access::Durable) };
    let inserted = database.run_if_created(call, move |transaction| {
        let mut select = transaction.prepare(SUBSCRIBERS)?;
        let queues = select.query_map((&topic, transaction.now), |row| row.get::<_, String>(0))?;
        row.insert(transaction, &queues.collect::<Result<Vec<_>, _>>()?)
    });
    inserted.await.map(drop)
}
