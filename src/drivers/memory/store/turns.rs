//! Decides which messages of a keyed queue have their turn.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Instant;

use super::{Queue, Stored, next_number};
use crate::broker::backend::{KeyCounts, RetryingKey};
use crate::drivers::shared::facts::Keying;
use crate::message::Message;
use crate::source::KeyFacts;

/// The lines of a queue's keys, by the numbers of their messages. Empty for a plain queue.
///
/// A message that has its turn is ready, in flight, or waits for a retry. A line has waiting messages only while all its
/// turns are taken.
#[derive(Default)]
pub(super) struct Turns {
    limit: Option<u32>,
    /// False if the imitated broker leaves the order of retries to the consumer.
    covers_retries: bool,
    /// False if the imitated broker runs every message.
    has_latest_only: bool,
    lines: BTreeMap<String, Line>,
    /// The key of each message in a line.
    keys: BTreeMap<u64, String>,
    pub(super) waiting: BTreeMap<u64, Stored>,
    /// For each key, the place of the delayed message that the next marked publish replaces.
    pub(super) delayed_latest: BTreeMap<String, (Instant, u64)>,
}

#[derive(Default)]
struct Line {
    active: BTreeSet<u64>,
    waiting: BTreeSet<u64>,
    /// The waiting message that the next marked publish replaces.
    latest: Option<u64>,
}

impl Turns {
    pub(super) fn new(has_latest_only: bool) -> Self {
        Self { has_latest_only, ..Self::default() }
    }

    fn has_room(&self, line: &Line) -> bool {
        self.limit.is_none_or(|limit| line.active.len() < limit as usize)
    }

    /// Returns true if a retry of this message keeps its turn.
    pub(super) fn keeps_place(&self, number: u64) -> bool {
        self.limit == Some(1) && self.covers_retries && self.keys.contains_key(&number)
    }

    /// Adds a message to the line of its key, and returns the key.
    fn register(&mut self, stored: &Stored) -> Option<String> {
        let key = self.limit.and_then(|_| stored.message.key_in_queue())?;
        self.keys.insert(stored.number, key.clone());
        Some(key)
    }

    /// Takes a new or a returning message, and returns the one that is ready now.
    ///
    /// A returning message usually keeps its turn. But a conversion can leave too many in flight, or the wrong ones.
    pub(super) fn admit(&mut self, stored: Stored) -> Option<Stored> {
        let Some(key) = self.register(&stored) else { return Some(stored) };
        let line = self.lines.entry(key.clone()).or_default();
        line.active.remove(&stored.number);
        line.waiting.insert(stored.number);
        self.waiting.insert(stored.number, stored);
        self.promote(&key)
    }

    /// Returns the key of a new message if it replaces the older marked one.
    fn latest_key(&self, message: &Message) -> Option<String> {
        // A message that expires would take the older one with it.
        let replaces = self.has_latest_only && message.is_latest_only() && message.expiration().is_none();
        self.limit.filter(|_| replaces).and_then(|_| message.key_in_queue())
    }

    /// Notes a marked message that has just joined its line. The next one replaces it, unless it has its turn.
    pub(super) fn note_latest(&mut self, key: &str, number: u64) {
        self.delayed_latest.remove(key);
        if let Some(line) = self.lines.get_mut(key).filter(|line| line.waiting.contains(&number)) {
            line.latest = Some(number);
        }
    }

    /// Removes a message from its line, and returns the one that gets its turn.
    fn remove(&mut self, number: u64) -> Option<Stored> {
        let key = self.keys.remove(&number)?;
        let line = self.lines.get_mut(&key)?;
        line.active.remove(&number);
        line.waiting.remove(&number);
        self.waiting.remove(&number);
        if line.active.is_empty() && line.waiting.is_empty() {
            self.lines.remove(&key);
        }
        self.promote(&key)
    }

    fn promote(&mut self, key: &str) -> Option<Stored> {
        let has_room = self.has_room(self.lines.get(key)?);
        let line = self.lines.get_mut(key).filter(|_| has_room)?;
        let number = line.waiting.pop_first()?;
        line.active.insert(number);
        line.latest.take_if(|latest| *latest == number);
        let mut next = self.waiting.remove(&number)?;
        // As in a database, where no program that receives the message may publish its mark again.
        if self.has_latest_only && next.message.is_latest_only() {
            next.message = next.message.without_latest();
        }
        Some(next)
    }

    pub(super) fn clear(&mut self) {
        *self = Self {
            limit: self.limit,
            covers_retries: self.covers_retries,
            ..Self::new(self.has_latest_only)
        };
    }

    pub(super) fn count(&self, now: Instant) -> Option<KeyCounts> {
        let max_per_key = self.limit?;
        let sizes = self
            .lines
            .iter()
            .map(|(key, line)| (key.clone(), (line.active.len() + line.waiting.len()) as u64));
        let mut busiest = Vec::from_iter(sizes);
        busiest.sort_by_key(|(_, size)| Reverse(*size));
        busiest.truncate(KeyCounts::BUSIEST.into());
        let oldest =
            self.waiting.values().next().map(|stored| now.saturating_duration_since(stored.ready_at));
        Some(KeyCounts { max_per_key, busiest, oldest, retrying: None })
    }

    /// Returns the key of a message that is being retried, if other messages wait for it.
    fn behind_retry(&self, number: u64, now: Instant) -> Option<RetryingKey> {
        let key = self.keys.get(&number).filter(|_| self.keeps_place(number))?;
        let next = self.waiting.get(self.lines.get(key)?.waiting.first()?)?;
        Some(RetryingKey { key: key.clone(), wait: now.saturating_duration_since(next.ready_at) })
    }
}

impl Queue {
    /// Deletes the message that a new one replaces, whether it waits for its turn or for its time. Returns their key if the
    /// new one has a mark that counts.
    pub(super) fn replace_older(&mut self, new: &Message) -> Option<String> {
        let key = self.turns.latest_key(new)?;
        if let Some(place) = self.turns.delayed_latest.remove(&key) {
            self.delayed.remove(&place);
        }
        if let Some(line) = self.turns.lines.get_mut(&key)
            && let Some(older) = line.latest.take()
        {
            line.waiting.remove(&older);
            self.turns.waiting.remove(&older);
            self.turns.keys.remove(&older);
        }
        Some(key)
    }

    pub(super) fn retrying_key(&self, now: Instant) -> Option<RetryingKey> {
        let delayed = self.delayed.values().filter_map(|delayed| delayed.number);
        let due = self.in_flight.values().map(|entry| &entry.stored).chain(self.ready.iter());
        let due = due.filter(|stored| stored.message.last_error().is_some()).map(|stored| stored.number);
        delayed
            .chain(due)
            .filter_map(|number| self.turns.behind_retry(number, now))
            .max_by_key(|key| key.wait)
    }

    pub(crate) fn max_per_key(&self) -> Option<u32> {
        self.turns.limit
    }

    pub(crate) fn key_facts(&self) -> KeyFacts {
        let max_per_key = self.turns.limit.filter(|_| self.turns.covers_retries);
        KeyFacts::of_broker(max_per_key, !self.turns.waiting.is_empty())
    }

    /// Returns true for a keyed queue of an imitated RabbitMQ or Kafka.
    pub(crate) fn leaves_order_to_consumer(&self) -> bool {
        self.has_single_consumer() || self.turns.limit.is_some() && !self.turns.covers_retries
    }

    /// Ends the turn or the wait of a message. Its successor goes to the end of its level, so that keys take turns.
    pub(super) fn leave_line(&mut self, number: u64) {
        if let Some(next) = self.turns.remove(number) {
            self.enqueue(Stored { position: next_number(), ..next });
        }
    }

    /// Changes the limit for each key, and sorts the messages into their lines again.
    pub(crate) fn convert(&mut self, limit: Option<u32>, keying: Keying) {
        if limit == self.turns.limit {
            return;
        }
        let mut backlog =
            Vec::from_iter(take(&mut self.turns.waiting).into_values().chain(self.ready.extract(|_| true)));
        backlog.sort_by_key(|stored| stored.number);
        self.turns = Turns {
            limit,
            covers_retries: keying != Keying::Partitions,
            ..Turns::new(self.turns.has_latest_only)
        };
        self.delayed.values_mut().for_each(|delayed| delayed.latest_of = None);
        for entry in self.in_flight.values_mut() {
            entry.stored.position = entry.stored.number;
            if let Some(key) = self.turns.register(&entry.stored) {
                self.turns.lines.entry(key).or_default().active.insert(entry.stored.number);
            }
        }
        backlog.into_iter().for_each(|stored| self.insert(Stored { position: stored.number, ..stored }));
    }
}
