//! Converts between messages and rows, and defines the `Token` with which a delivery is settled.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio_postgres::Row;

use super::errors::classify;
use crate::codec::queue::missing;
use crate::error::Result;
use crate::message::Message;
use crate::source::json;

/// Identifies one delivery of a row.
#[derive(Clone)]
pub(super) struct Token {
    /// The primary key of the row.
    pub(super) number: i64,
    /// The column `delivery` at the fetch. If the row has another value, this delivery is stale.
    pub(super) delivery: i32,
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
    pub(super) fn set_mark(&self, marked: &Message) {
        let (attempt, properties) = (marked.attempt(), properties(&marked.with_error_header()));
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

    /// Claims the delivery, so that the driver's ack no longer deletes it. Returns the argument for `windlass.ack`.
    pub(super) fn claim(&self) -> String {
        self.state.claimed.store(true, Ordering::Relaxed);
        format!("{}.{}", self.number, self.delivery)
    }
}

/// Reads the messages of a queue. An empty queue has one row without a number, and a missing queue has none.
pub(super) fn read(operation: &'static str, rows: &[Row], queue: &str) -> Result<Vec<(Message, Token)>> {
    if rows.is_empty() {
        return Err(missing(operation, queue));
    }
    let read = |row: &Row| {
        let Some(number) = row.try_get("number")? else { return Ok(None) };
        let count = |column| row.try_get(column).map(|count: i32| u32::try_from(count).unwrap_or_default());
        let message = Message::identified(row.try_get("id")?, row.try_get::<_, Vec<u8>>("body")?.into())
            .with_attempt(count("attempt")?)
            .with_unsettled_deliveries(count("unsettled")?)
            .with_returns(0)
            .with_ready_at_millis(millis(row.try_get("ready_at")?));
        let message = json::received(message, row.try_get("properties")?, queue);
        let (delivery, attempt) = (row.try_get("delivery")?, message.attempt());
        Ok(Some((message, Token { number, delivery, attempt, state: Arc::default() })))
    };
    let messages = rows.iter().filter_map(|row| read(row).transpose());
    messages.collect::<Result<_, _>>().map_err(|error| classify(operation, error))
}

/// Converts seconds since the Unix epoch. Another program can store an infinite time.
fn millis(seconds: f64) -> Option<u64> {
    Duration::try_from_secs_f64(seconds).ok()?.as_millis().try_into().ok()
}

/// Returns the properties of a message in ASCII, because the encoding of the database may lack other characters.
pub(super) fn properties(message: &Message) -> Result<Option<String>> {
    let escape = |c: char| match c {
        '\0'..='\x7f' => c.to_string(),
        _ => c.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")).collect(),
    };
    Ok(json::write(message)?.map(|json| json.chars().map(escape).collect()))
}
