//! Recognizes a message when it is delivered again, with a bounded memory.

use std::borrow::Cow;
use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, DefaultHasher, Hash, Hasher};
use std::mem::take;

use rustc_hash::FxBuildHasher;

use super::Message;

/// The number of messages in each generation.
const GENERATION: usize = 100_000;

/// The headers that RabbitMQ changes with each delivery.
const DELIVERY_COUNTS: [&str; 2] = ["x-acquired-count", "x-delivery-count"];

impl Message {
    /// Returns a hash that all deliveries and copies of this message share. It is cheap, and other messages may share it, too.
    pub(crate) fn quick_hash(&self) -> u64 {
        match self.body() {
            _ if self.has_stored_id() && !self.has_invented_id() => FxBuildHasher.hash_one(self.id()),
            body => FxBuildHasher.hash_one((body.len(), &body[..body.len().min(256)])),
        }
    }

    /// Returns a message with the [fingerprint](Self::fingerprint) of its retries. The copy of a message without an id keeps
    /// the id of the delivery that it replaces.
    pub(crate) fn as_retried(&self) -> Cow<'_, Self> {
        if self.has_stored_id() { Cow::Borrowed(self) } else { Cow::Owned(self.as_sent()) }
    }

    /// Returns a hash that identifies the message. It includes the body, because publishers may use an id twice.
    pub(crate) fn fingerprint(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        if self.has_stored_id() {
            self.id().hash(&mut hasher);
        } else {
            let headers =
                Vec::from_iter(self.headers().iter().filter(|(name, _)| !DELIVERY_COUNTS.contains(name)));
            format!("{headers:?} {:?} {:?}", self.correlation_property(), self.route()).hash(&mut hasher);
        }
        self.body().hash(&mut hasher);
        hasher.finish()
    }
}

/// A value for each of the last 100,000 to 200,000 messages that were given one.
///
/// Other consumers may settle these messages. So the older generation is forgotten when the newer one is full.
#[derive(Default)]
pub(crate) struct RecentMessages<V> {
    newer: Generation<V>,
    older: Generation<V>,
}

#[derive(Default)]
struct Generation<V> {
    by_fingerprint: HashMap<u64, V>,
    /// Has an entry for each value, and for some removed ones. It saves hashing the bodies of all other messages.
    quick_hashes: HashSet<u64>,
}

impl<V: Copy + Default> RecentMessages<V> {
    /// Returns the value of a message, or the default.
    #[inline]
    pub(crate) fn get(&self, message: &Message) -> V {
        let find = |key| self.newer.by_fingerprint.get(&key).or(self.older.by_fingerprint.get(&key));
        self.key(message).and_then(find).copied().unwrap_or_default()
    }

    /// Changes the value of a message. Returns the new value.
    pub(crate) fn update(&mut self, message: &Message, change: impl FnOnce(&mut V)) -> V {
        let mut value = self.remove(message);
        change(&mut value);
        if self.newer.by_fingerprint.len().max(self.newer.quick_hashes.len()) >= GENERATION {
            self.older = take(&mut self.newer);
        }
        self.newer.quick_hashes.insert(message.quick_hash());
        self.newer.by_fingerprint.insert(message.fingerprint(), value);
        value
    }

    /// Forgets a message. Returns its value, or the default.
    pub(crate) fn remove(&mut self, message: &Message) -> V {
        let Some(key) = self.key(message) else { return V::default() };
        self.newer.remove(key).or_else(|| self.older.remove(key)).unwrap_or_default()
    }

    /// Returns `None` in the usual case that there is nothing to find.
    #[inline]
    fn key(&self, message: &Message) -> Option<u64> {
        let is_empty = self.newer.quick_hashes.is_empty() && self.older.quick_hashes.is_empty();
        if is_empty { None } else { self.key_if_known(message) }
    }

    fn key_if_known(&self, message: &Message) -> Option<u64> {
        let hash = message.quick_hash();
        let may_be_known = message.may_be_redelivered()
            && (self.newer.quick_hashes.contains(&hash) || self.older.quick_hashes.contains(&hash));
        may_be_known.then(|| message.fingerprint())
    }
}

impl<V> Generation<V> {
    fn remove(&mut self, key: u64) -> Option<V> {
        let value = self.by_fingerprint.remove(&key)?;
        if self.by_fingerprint.is_empty() {
            self.quick_hashes = HashSet::new();
        }
        Some(value)
    }
}

#[cfg(test)]
mod tests {
    use super::{GENERATION, RecentMessages};
    use crate::message::Message;

    #[test]
    fn a_message_is_remembered_for_two_generations() {
        let (mut recent, message) = (RecentMessages::<u32>::default(), Message::new("a"));
        assert_eq!([(); 2].map(|()| recent.update(&message, |count| *count += 1)), [1, 2]);
        assert_eq!(recent.get(&message.clone().with_body("b")), 0);
        for expected in [2, 0] {
            for _ in 0..GENERATION {
                recent.update(&Message::new(""), |count| *count += 1);
            }
            assert_eq!(recent.get(&message), expected);
        }
    }

    #[test]
    fn a_message_without_an_id_is_recognized_by_its_content_if_it_is_redelivered() {
        let delivery = |tenant: i32, returns: i64| {
            let message = Message::without_id("{}".into(), returns > 0).with_header("tenant", tenant);
            message.with_header("x-acquired-count", returns)
        };
        let mut recent = RecentMessages::<bool>::default();
        recent.update(&delivery(7, 0), |is_known| *is_known = true);
        let known = [delivery(7, 1), delivery(7, 0), delivery(8, 1)].map(|message| recent.get(&message));
        assert_eq!(known, [true, false, false]);
    }
}
