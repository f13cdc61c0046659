//! Lets a source of dead letters continue behind its last fetch.
//!
//! Until the next vacuum, the index keeps an entry for each deleted message. A fetch from the start of the queue passes all of
//! them, so a long redrive would get slower with each one. Other sources have no bookmark, because it can change the order.

use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio_postgres::Row;

use crate::clock::after;

/// The time after which a fetch starts at the beginning again, for messages that others have returned.
const BOOKMARK_LIFETIME: Duration = Duration::from_secs(1);

/// The `due_at` of a row as text, and its number.
pub(super) type Position = (String, i64);

/// A position, and the end of its lifetime.
#[derive(Default)]
pub(super) struct Bookmark(Mutex<Option<(Position, Instant)>>);

impl Bookmark {
    fn lock(&self) -> MutexGuard<'_, Option<(Position, Instant)>> {
        self.0.lock()
    }

    /// Returns `None` if the next fetch must start at the beginning.
    pub(super) fn get(&self, now: Instant) -> Option<Position> {
        let mut mark = self.lock();
        mark.take_if(|(_, end)| *end <= now);
        mark.as_ref().map(|(position, _)| position.clone())
    }

    pub(super) fn advance(&self, position: Position, now: Instant) {
        let mut mark = self.lock();
        *mark = Some((position, mark.as_ref().map_or(after(now, BOOKMARK_LIFETIME), |(_, end)| *end)));
    }

    pub(super) fn clear(&self) {
        *self.lock() = None;
    }
}

/// Returns the position before all rows.
pub(super) fn start() -> Position {
    ("-infinity".to_owned(), i64::MIN)
}

/// Reads the columns `position` and `number`. As JSON, a time is exact with any `DateStyle`.
pub(super) fn position_of(row: &Row) -> Option<Position> {
    row.get::<_, Option<_>>("position").zip(row.get("number"))
}
