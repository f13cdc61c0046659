//! Inserts messages. Each commit waits for the disk.
//!
//! "Key" has two meanings here. `windlass_keys` and the `*_KEY` statements store the deduplication keys of `publish_once`.
//! `has_key` refers to the ordering key of a message, for which a keyed queue parks it (see `keyed.rs`).

use std::time::Duration;

use super::clock::millis;
use super::database::{Call, Database};
use super::errors::Outcome;
use super::keyed::{INSERT_PARKED, Settings};
use super::priorities;
use super::transaction::{Access, Transaction};
use crate::broker::backend::{Publish, PublishOnce};
use crate::broker::{Once, Published};
use crate::codec::queue::is_dead_letter_queue;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{DeadLetter, json};

const INSERT: &str = "INSERT INTO windlass_messages (queue, due_at, delay, id, properties, body) VALUES (?1, ?2, ?3, ?4, ?5, ?6)";

const SUBSCRIBERS: &str = "SELECT name FROM windlass_queues WHERE topic = ?1 AND expires_at > ?2";

const FIND_KEY: &str = "SELECT 1 FROM windlass_keys WHERE queue = ?1 AND key = ?2 AND expires_at > ?3";

const TAKE_KEY: &str = "INSERT OR REPLACE INTO windlass_keys (queue, key, expires_at) VALUES (?1, ?2, ?3)";

/// Runs for each new key. It deletes more than one, so that the keys of a burst go away.
const SWEEP_KEYS: &str = "
DELETE FROM windlass_keys WHERE rowid IN (
    SELECT rowid FROM windlass_keys INDEXED BY windlass_keys_expiry WHERE expires_at <= ?1 LIMIT 16
)";

/// The space that a message needs besides its content, roughly.
const ROW_BYTES: usize = 128;

struct NewRow {
    message: Message,
    properties: Option<String>,
    delay: i64,
    has_key: bool,
    /// The priority by which its queue sorts it.
    priority: u8,
}

impl NewRow {
    fn new(message: Message, delay: Duration) -> Result<Self> {
        Ok(Self {
            properties: json::write(&message)?,
            has_key: message.key().is_some(),
            priority: message.priority_in_queue(),
            message,
            delay: millis(delay),
        })
    }

    /// Adds a copy to each queue, or to none.
    fn insert(&self, transaction: &mut Transaction<'_>, queues: &[String]) -> Outcome<()> {
        let Self { message, properties, delay, has_key, priority } = self;
        let is_sorted = self.is_sorted(transaction)?;
        transaction.reserve(queues.len().saturating_mul(message.size() + ROW_BYTES))?;
        for queue in queues {
            transaction.repair_times_once(queue)?;
            let due_at = transaction.now + delay;
            let is_parked = *has_key && Settings::read(transaction.connection, queue)?.max_per_key.is_some();
            let insert = if is_parked { &INSERT_PARKED } else { INSERT };
            transaction
                .execute(insert, (queue, due_at, delay, message.id(), properties, &**message.body()))?;
            if is_sorted && !is_dead_letter_queue(queue) {
                priorities::add(transaction, *priority)?;
            }
            transaction.waiters.wake_at(queue, due_at);
        }
        Ok(())
    }

    /// Returns true if the message needs a row in `windlass_priorities`.
    ///
    /// If an old file lacks that table, refuses a new message rather than ignore its priority. A copy or a dead letter is
    /// stored anyway, because nobody could remove its priority.
    fn is_sorted(&self, transaction: &Transaction<'_>) -> Outcome<bool> {
        if self.priority == 0 {
            return Ok(false);
        }
        let is_possible = priorities::are_stored(transaction)?;
        if !is_possible && !self.message.is_copy() && DeadLetter::of(&self.message).is_none() {
            return Err(priorities::unsupported());
        }
        Ok(is_possible)
    }

    /// Adds the message and its key, unless the key is in use.
    fn insert_once(&self, transaction: &mut Transaction<'_>, queue: &str, once: &Once) -> Outcome<Published> {
        let (key, now) = (once.key(), transaction.now);
        if transaction.prepare(FIND_KEY)?.exists((queue, key, now))? {
            return Ok(Published::Duplicate);
        }
        // A rejection does not roll back, so all that can be rejected comes before the key is stored. The key needs its
        // space twice, because an index has it, too.
        transaction.reserve(2 * key.len() + ROW_BYTES)?;
        self.insert(transaction, &[queue.to_owned()])?;
        let window = i64::try_from(once.window().as_millis()).unwrap_or(i64::MAX);
        transaction.execute(TAKE_KEY, (queue, key, now.saturating_add(window)))?;
        transaction.execute(SWEEP_KEYS, [now])?;
        Ok(Published::New)
    }
}

pub(super) async fn publish(database: &Database, timeout: Duration, request: Publish<'_>) -> Result<()> {
    let row = NewRow::new(request.message, request.delay.unwrap_or_default())?;
    store(database, timeout, request.queue, row).await
}

/// Like [`publish`]. But a dead letter that a command returns to its queue goes behind all others, whatever its queue is called.
pub(super) async fn republish(
    database: &Database,
    timeout: Duration,
    queue: &str,
    message: Message,
) -> Result<()> {
    let mut row = NewRow::new(message, Duration::ZERO)?;
    if DeadLetter::of(&row.message).is_some() {
        row.priority = 0;
    }
    store(database, timeout, queue, row).await
}

async fn store(database: &Database, timeout: Duration, queue: &str, row: NewRow) -> Result<()> {
    let (call, queue) = (Call { timeout, ..Call::new("publish", Access::Durable) }, queue.to_owned());
    let inserted = database.run_if_created(call, move |transaction| {
        transaction
            .has_queue(&queue)?
            .then(|| row.insert(transaction, std::slice::from_ref(&queue)))
            .transpose()
    });
    inserted.await?.flatten().ok_or_else(|| Error::new(ErrorKind::Unroutable, "publish"))
}

pub(super) async fn publish_once(
    database: &Database,
    timeout: Duration,
    request: PublishOnce<'_>,
) -> Result<Published> {
    let (row, once) = (NewRow::new(request.message, request.once.delay())?, request.once.clone());
    let (call, queue) = (Call { timeout, ..Call::new("publish", Access::Durable) }, request.queue.to_owned());
    let inserted = database.run_if_created(call, move |transaction| {
        transaction.has_queue(&queue)?.then(|| row.insert_once(transaction, &queue, &once)).transpose()
    });
    inserted.await?.flatten().ok_or_else(|| Error::new(ErrorKind::Unroutable, "publish"))
}

/// Adds a copy for each subscriber, all in one transaction.
pub(super) async fn broadcast(
    database: &Database,
    timeout: Duration,
    topic: &str,
    message: Message,
) -> Result<()> {
    let (row, topic) = (NewRow::new(message, Duration::ZERO)?, topic.to_owned());
    let call = Call { timeout, ..Call::new("broadcast", Access::Durable) };
    let inserted = database.run_if_created(call, move |transaction| {
        let mut select = transaction.prepare(SUBSCRIBERS)?;
        let queues = select.query_map((&topic, transaction.now), |row| row.get::<_, String>(0))?;
        row.insert(transaction, &queues.collect::<Result<Vec<_>, _>>()?)
    });
    inserted.await.map(drop)
}
