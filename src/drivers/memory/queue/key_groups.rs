//! Limits how many messages of each key a keyed queue delivers at once, and holds the others back.
//!
//! The messages with one key form a group, as in an SQS FIFO queue. Up to `limit` of them are *active*: ready, in
//! flight, or waiting for a retry. The parent queue stores those. The others are *waiting*, and are stored here. A
//! method that returns an `Option<Stored>` has made it active, and the caller must make it ready, or it is lost.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::mem::replace;
use std::time::Instant;

use super::Stored;
use crate::broker::backend::{KeyCounts, RetryingKey};
use crate::message::Message;
use crate::source::KeyFacts;

/// The groups of a queue, which name messages by [`Stored::number`]. Empty for a plain queue.
///
/// A group has waiting messages only while it has `limit` active ones, or more after a conversion.
#[derive(Default)]
pub(super) struct KeyGroups {
    /// `None` for a plain queue.
    limit: Option<u32>,
    /// False if the imitated broker leaves the order of retries to the consumer.
    covers_retries: bool,
    /// False if the imitated broker ignores `latest_only`, and delivers every message.
    has_latest_only: bool,
    groups: BTreeMap<String, Group>,
    /// The key of each message in a group.
    keys: BTreeMap<u64, String>,
    waiting: BTreeMap<u64, Stored>,
    /// For each key, the place in `Queue::delayed` of the message that the next `latest_only` publish replaces.
    delayed_latest: BTreeMap<String, (Instant, u64)>,
}

#[derive(Default)]
struct Group {
    active: BTreeSet<u64>,
    waiting: BTreeSet<u64>,
    /// The waiting message that the next `latest_only` publish replaces.
    latest: Option<u64>,
}

impl KeyGroups {
    pub(super) fn new(has_latest_only: bool) -> Self {
        Self { has_latest_only, ..Self::default() }
    }

    pub(super) fn limit(&self) -> Option<u32> {
        self.limit
    }

    pub(super) fn waiting(&self) -> &BTreeMap<u64, Stored> {
        &self.waiting
    }

    pub(super) fn facts(&self) -> KeyFacts {
        KeyFacts::of_broker(self.limit.filter(|_| self.covers_retries), !self.waiting.is_empty())
    }

    pub(super) fn leaves_order_to_consumer(&self) -> bool {
        self.limit.is_some() && !self.covers_retries
    }

    fn has_room(&self, group: &Group) -> bool {
        self.limit.is_none_or(|limit| group.active.len() < limit as usize)
    }

    /// Returns true if this message keeps blocking its key while it waits for a retry.
    pub(super) fn retry_stays_active(&self, number: u64) -> bool {
        self.limit == Some(1) && self.covers_retries && self.keys.contains_key(&number)
    }

    /// Records the key of a message, and returns it. `None` if the message has no key, or the queue is plain.
    fn register(&mut self, stored: &Stored) -> Option<String> {
        let key = self.limit.and_then(|_| stored.message.key_in_queue())?;
        self.keys.insert(stored.number, key.clone());
        Some(key)
    }

    /// Takes a new or a returning message, and returns the one that is ready now.
    ///
    /// A returning message usually stays active. But a conversion can leave too many in flight, or the wrong ones.
    pub(super) fn admit(&mut self, stored: Stored) -> Option<Stored> {
        let Some(key) = self.register(&stored) else { return Some(stored) };
        let group = self.groups.entry(key.clone()).or_default();
        group.active.remove(&stored.number);
        group.waiting.insert(stored.number);
        self.waiting.insert(stored.number, stored);
        self.promote(&key)
    }

    /// Returns the key of a new message if it replaces the older `latest_only` one.
    pub(super) fn latest_key(&self, message: &Message) -> Option<String> {
        // A message that expires would take the older one with it.
        let replaces = self.has_latest_only && message.is_latest_only() && message.expiration().is_none();
        self.limit.filter(|_| replaces).and_then(|_| message.key_in_queue())
    }

    /// Notes a `latest_only` message that has just joined its group. The next one replaces it, unless it is active.
    pub(super) fn note_latest(&mut self, key: &str, number: u64) {
        self.delayed_latest.remove(key);
        if let Some(group) = self.groups.get_mut(key).filter(|group| group.waiting.contains(&number)) {
            group.latest = Some(number);
        }
    }

    /// Notes where the queue keeps a delayed `latest_only` message, so that the next one can replace it.
    pub(super) fn note_delayed_latest(&mut self, key: &str, place: (Instant, u64)) {
        self.delayed_latest.insert(key.to_owned(), place);
    }

    /// Deletes the waiting `latest_only` message of a key. Returns the place of a delayed one, for the caller to delete.
    pub(super) fn remove_latest(&mut self, key: &str) -> Option<(Instant, u64)> {
        if let Some(group) = self.groups.get_mut(key)
            && let Some(older) = group.latest.take()
        {
            group.waiting.remove(&older);
            self.waiting.remove(&older);
            self.keys.remove(&older);
        }
        self.delayed_latest.remove(key)
    }

    /// Removes a message from its group, and returns the one that becomes active in its place.
    pub(super) fn remove(&mut self, number: u64) -> Option<Stored> {
        let key = self.keys.remove(&number)?;
        let group = self.groups.get_mut(&key)?;
        group.active.remove(&number);
        group.waiting.remove(&number);
        self.waiting.remove(&number);
        if group.active.is_empty() && group.waiting.is_empty() {
            self.groups.remove(&key);
        }
        self.promote(&key)
    }

    /// Activates the first waiting message of a key, if the limit allows that.
    fn promote(&mut self, key: &str) -> Option<Stored> {
        let has_room = self.has_room(self.groups.get(key)?);
        let group = self.groups.get_mut(key).filter(|_| has_room)?;
        let number = group.waiting.pop_first()?;
        group.active.insert(number);
        group.latest.take_if(|latest| *latest == number);
        let mut next = self.waiting.remove(&number)?;
        // As in the SQL drivers, remove `latest_only`, so that a program that publishes the message again does not
        // repeat it.
        if self.has_latest_only && next.message.is_latest_only() {
            next.message = next.message.without_latest();
        }
        Some(next)
    }

    pub(super) fn clear(&mut self) {
        self.reset(self.limit, self.covers_retries);
    }

    /// Forgets all messages and takes new settings. Returns the waiting messages.
    pub(super) fn reset(&mut self, limit: Option<u32>, covers_retries: bool) -> BTreeMap<u64, Stored> {
        let empty = Self { limit, covers_retries, ..Self::new(self.has_latest_only) };
        replace(self, empty).waiting
    }

    /// Counts a message that was already in flight at a [`reset`](Self::reset), even if that exceeds the limit.
    pub(super) fn add_active(&mut self, stored: &Stored) {
        if let Some(key) = self.register(stored) {
            self.groups.entry(key).or_default().active.insert(stored.number);
        }
    }

    pub(super) fn count(&self, now: Instant) -> Option<KeyCounts> {
        let max_per_key = self.limit?;
        let sizes = self
            .groups
            .iter()
            .map(|(key, group)| (key.clone(), (group.active.len() + group.waiting.len()) as u64));
        let mut busiest = Vec::from_iter(sizes);
        busiest.sort_by_key(|(_, size)| Reverse(*size));
        busiest.truncate(KeyCounts::BUSIEST.into());
        let oldest =
            self.waiting.values().next().map(|stored| now.saturating_duration_since(stored.ready_at));
        Some(KeyCounts { max_per_key, busiest, oldest, retrying: None })
    }

    /// Returns the key of a message that is being retried, if other messages wait for it.
    pub(super) fn blocked_by_retry(&self, number: u64, now: Instant) -> Option<RetryingKey> {
        let key = self.keys.get(&number).filter(|_| self.retry_stays_active(number))?;
        let next = self.waiting.get(self.groups.get(key)?.waiting.first()?)?;
        Some(RetryingKey { key: key.clone(), wait: now.saturating_duration_since(next.ready_at) })
    }
}
