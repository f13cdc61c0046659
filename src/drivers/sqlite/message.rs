//! Converts rows to messages, and defines the `Token` with which a delivery is settled.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use rusqlite::Row;
use rusqlite::types::ValueRef;

use super::clock::PARKING;
use super::errors::Outcome;
use crate::drivers::shared::escaping;
use crate::error::Result;
use crate::message::Message;
use crate::source::json;

/// Selects the messages of the queue `?1` that meet `$condition` and have no lease at the time `?2`, in the order of their
/// times. [`Stored::read`] takes the columns by position, so `select_urgent` and `browse::IN_FLIGHT` must match them.
///
/// The index is named, because the statistics of an application's `ANALYZE` are soon wrong for a queue.
macro_rules! select_ready {
    ($condition:literal) => {
        concat!(
            "SELECT number, due_at, attempt, unsettled, id, properties, body, ends_at
            FROM windlass_messages INDEXED BY windlass_messages_due LEFT JOIN windlass_leases USING (number)
            WHERE queue = ?1 AND coalesce(ends_at, 0) <= ?2 AND ",
            $condition,
            " ORDER BY due_at, number"
        )
    };
}
pub(super) use select_ready;

/// Identifies one delivery of a row.
#[derive(Clone)]
pub(super) struct Token {
    /// The primary key of the row.
    pub(super) number: i64,
    /// The random id of the fetch. If the lease has another one, this delivery is stale.
    pub(super) delivery: i64,
    pub(super) attempt: u32,
    state: Arc<TokenState>,
}

/// The state that the clones of a token share.
#[derive(Default)]
struct TokenState {
    /// True if the handler may ack the message in its own transaction. An ack of the driver must then never delete it.
    claimed: AtomicBool,
    /// True after the nack for a dead letter. Removing the message then discards it, and is no ack.
    is_dead_lettered: AtomicBool,
    mark: Mutex<Option<Result<Mark>>>,
}

/// The attempt and the headers of a retry that waits in this process. The next requeue or lease renewal writes them to
/// the row, so that they survive a crash.
#[derive(Clone)]
pub(super) struct Mark {
    pub(super) attempt: u32,
    pub(super) properties: Option<String>,
}

impl Token {
    pub(super) fn new(stored: &Stored, delivery: i64) -> Self {
        Self { number: stored.number, delivery, attempt: stored.attempt, state: Arc::default() }
    }

    pub(super) fn set_mark(&self, marked: &Message) {
        let (attempt, properties) = (marked.attempt(), json::write(&marked.with_error_header()));
        *self.state.mark.lock() = Some(properties.map(|properties| Mark { attempt, properties }));
    }

    pub(super) fn mark(&self) -> Result<Option<Mark>> {
        self.state.mark.lock().clone().transpose()
    }

    pub(super) fn is_claimed(&self) -> bool {
        self.state.claimed.load(Ordering::Relaxed)
    }

    pub(super) fn note_dead_letter(&self) {
        self.state.is_dead_lettered.store(true, Ordering::Relaxed);
    }

    /// Returns true if only the transaction of the handler may remove the message.
    pub(super) fn needs_commit(&self) -> bool {
        self.is_claimed() && !self.state.is_dead_lettered.load(Ordering::Relaxed)
    }

    /// Claims the delivery, so that the driver's ack no longer deletes it. Returns the argument for `windlass_ack`.
    pub(super) fn claim(&self) -> String {
        self.state.claimed.store(true, Ordering::Relaxed);
        format!("{}.{}", self.number, self.delivery)
    }
}

/// A row. Its caller parses the properties, so that the worker holds the lock for a shorter time.
pub(super) struct Stored {
    pub(super) number: i64,
    pub(super) due_at: i64,
    attempt: u32,
    pub(super) unsettled: u32,
    /// The end of its last lease.
    pub(super) ends_at: Option<i64>,
    id: String,
    properties: Option<String>,
    body: Bytes,
}

impl Stored {
    /// Accepts values of any type, because SQLite does, and one odd row must not stop its queue.
    pub(super) fn read(row: &Row<'_>) -> Outcome<Self> {
        let count = |column| row.get::<_, u32>(column).unwrap_or_default();
        let text = |column| row.get_ref(column).map(|value| bytes(value).as_deref().map(escaping::text));
        Ok(Self {
            number: row.get(0)?,
            due_at: row.get(1)?,
            attempt: count(2).max(1),
            unsettled: count(3),
            ends_at: row.get(7).unwrap_or_default(),
            id: text(4)?.unwrap_or_default(),
            properties: text(5)?,
            body: bytes(row.get_ref(6)?).unwrap_or_default().into(),
        })
    }

    pub(super) fn size(&self) -> usize {
        self.body.len() + self.properties.as_ref().map_or(0, String::len)
    }

    pub(super) fn into_message(self, queue: &str) -> Message {
        let message = Message::identified(self.id, self.body)
            .with_attempt(self.attempt)
            .with_unsettled_deliveries(self.unsettled)
            .with_returns(0)
            // A message that waits for its key has `PARKING` added to its time.
            .with_ready_at_millis((self.due_at % PARKING).try_into().ok());
        json::received(message, self.properties.as_deref(), queue)
    }
}

fn bytes(value: ValueRef<'_>) -> Option<Vec<u8>> {
    match value {
        ValueRef::Null => None,
        ValueRef::Integer(number) => Some(number.to_string().into()),
        ValueRef::Real(number) => Some(format!("{number:?}").into()),
        ValueRef::Text(bytes) | ValueRef::Blob(bytes) => Some(bytes.to_vec()),
    }
}
