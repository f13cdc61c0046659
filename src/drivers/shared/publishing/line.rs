//! Keeps the order of the publishes that wait for a connection, or for the leader of a NATS stream.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::outcome::until;
use crate::clock::{Clock, SystemClock};

/// The position of a publish in the order. Later ones have higher numbers.
pub(crate) type Ticket = u64;

/// The waiting publishes of each destination. No destination has an empty entry.
type Waiting = BTreeMap<String, BTreeMap<Ticket, Entry>>;

struct Entry {
    /// The end of its timeout. A publish that its caller no longer polls holds up the others only until then.
    end: Instant,
    moved_up: Arc<Notify>,
}

/// A FIFO queue of waiting publishes for each destination. It has only their tickets: the messages stay with their callers.
#[derive(Default)]
pub(crate) struct Line {
    tickets: AtomicU64,
    waiting: Mutex<Waiting>,
}

impl Line {
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock()
    }

    /// Returns the ticket of a new publish.
    pub(crate) fn ticket(&self) -> Ticket {
        self.tickets.fetch_add(1, Ordering::Relaxed)
    }

    /// Returns true if no earlier publish waits for this destination.
    pub(crate) fn is_next(&self, destination: &str, ticket: Ticket) -> bool {
        self.end_of_previous(destination, ticket).is_none()
    }

    fn end_of_previous(&self, destination: &str, ticket: Ticket) -> Option<Instant> {
        let waiting = self.waiting();
        let (earlier, now) = (waiting.get(destination)?.range(..ticket), SystemClock.now());
        earlier.rev().map(|(_, entry)| entry.end).find(|end| now < *end)
    }

    /// Adds a publish whose timeout expires at `end`.
    pub(crate) fn join<'a>(&'a self, destination: &'a str, ticket: Ticket, end: Instant) -> Spot<'a> {
        let moved_up = Arc::<Notify>::default();
        let entry = Entry { end, moved_up: Arc::clone(&moved_up) };
        self.waiting().entry(destination.into()).or_default().insert(ticket, entry);
        Spot { line: self, destination, ticket, moved_up }
    }
}

/// A position in the line. Later publishes wait until it is dropped.
pub(crate) struct Spot<'a> {
    line: &'a Line,
    destination: &'a str,
    ticket: Ticket,
    moved_up: Arc<Notify>,
}

impl Spot<'_> {
    pub(crate) fn is_first(&self) -> bool {
        self.line.is_next(self.destination, self.ticket)
    }

    pub(crate) async fn until_first(&self) {
        while let Some(end) = self.line.end_of_previous(self.destination, self.ticket) {
            until(end, pin!(self.moved_up.notified())).await;
        }
    }
}

impl Drop for Spot<'_> {
    fn drop(&mut self) {
        let mut waiting = self.line.waiting();
        let Some(entries) = waiting.get_mut(self.destination) else { return };
        entries.remove(&self.ticket);
        if let Some((_, next)) = entries.range(self.ticket..).next() {
            next.moved_up.notify_one();
        }
        if entries.is_empty() {
            waiting.remove(self.destination);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::FutureExt;

    use super::{Clock, Line, SystemClock};

    #[tokio::test]
    async fn a_message_waits_only_for_earlier_ones_of_its_destination() {
        let (line, end) = (Line::default(), SystemClock.now() + Duration::from_secs(3_600));
        let (second, first, other) = (line.join("a", 2, end), line.join("a", 1, end), line.join("b", 3, end));
        assert!(first.is_first() && other.is_first() && second.until_first().now_or_never().is_none());
        drop(first);
        assert!(second.until_first().now_or_never().is_some());
        drop(second);
        assert!(line.is_next("a", 4) && !line.is_next("b", 4));
        assert_eq!(line.waiting().len(), 1);
    }
}
