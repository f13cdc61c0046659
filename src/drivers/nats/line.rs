//! Keeps the order of the messages that wait for the leader of their stream.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::Notify;

/// The waiting messages of each stream, by their tickets. No stream has an empty entry.
type Waiting = BTreeMap<String, BTreeMap<u64, Arc<Notify>>>;

#[derive(Default)]
pub(super) struct Line {
    tickets: AtomicU64,
    waiting: Mutex<Waiting>,
}

impl Line {
    fn waiting(&self) -> MutexGuard<'_, Waiting> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the rank of a new message.
    pub(super) fn ticket(&self) -> u64 {
        self.tickets.fetch_add(1, Ordering::Relaxed)
    }

    pub(super) fn is_empty(&self, stream: &str) -> bool {
        !self.waiting().contains_key(stream)
    }

    pub(super) fn join<'a>(&'a self, stream: &'a str, ticket: u64) -> Spot<'a> {
        let moved_up = Arc::<Notify>::default();
        self.waiting().entry(stream.into()).or_default().insert(ticket, Arc::clone(&moved_up));
        Spot { line: self, stream, ticket, moved_up }
    }
}

/// A position in the line. Later messages wait until it is dropped.
pub(super) struct Spot<'a> {
    line: &'a Line,
    stream: &'a str,
    ticket: u64,
    moved_up: Arc<Notify>,
}

impl Spot<'_> {
    pub(super) fn is_first(&self) -> bool {
        self.line.waiting().get(self.stream).and_then(|spots| spots.keys().next()) == Some(&self.ticket)
    }

    pub(super) async fn until_first(&self) {
        while !self.is_first() {
            self.moved_up.notified().await;
        }
    }
}

impl Drop for Spot<'_> {
    fn drop(&mut self) {
        let mut waiting = self.line.waiting();
        let Some(spots) = waiting.get_mut(self.stream) else { return };
        spots.remove(&self.ticket);
        match spots.values().next() {
            Some(first) => first.notify_one(),
            None => drop(waiting.remove(self.stream)),
        }
    }
}

#[test]
fn a_message_waits_only_for_earlier_ones_of_its_stream() {
    use futures::FutureExt;

    let line = Line::default();
    let (second, first, other) = (line.join("a", 2), line.join("a", 1), line.join("b", 3));
    assert!(first.is_first() && other.is_first() && second.until_first().now_or_never().is_none());
    drop(first);
    assert!(second.until_first().now_or_never().is_some());
    drop(second);
    assert!(line.is_empty("a") && !line.is_empty("b"));
}
