//! Recognizes a message when it is delivered again, with a bounded memory.

use std::collections::HashMap;
use std::collections::hash_map::Entry;

use hashlink::LruCache;

use super::Message;

/// The number of messages that are remembered.
const CAPACITY: usize = 100_000;

/// A value for each of the last 100,000 messages that were given one.
///
/// Other consumers may settle these messages, so the one with the oldest change is forgotten to make room.
///
/// `quick_hashes` must count exactly the entries of `values`, or a remembered message is not found.
pub(crate) struct RecentMessages<V> {
    /// Each value with the quick hash of its message, by the fingerprint.
    values: LruCache<u64, (V, u64)>,
    /// The number of values with each quick hash. It saves hashing the bodies of all other messages.
    quick_hashes: HashMap<u64, u32>,
}

impl<V> Default for RecentMessages<V> {
    fn default() -> Self {
        Self { values: LruCache::new(CAPACITY), quick_hashes: HashMap::new() }
    }
}

impl<V: Copy + Default> RecentMessages<V> {
    /// Returns the value of a message, or the default.
    #[inline]
    pub(crate) fn get(&self, message: &Message) -> V {
        self.key(message).and_then(|key| self.values.peek(&key)).map_or_else(V::default, |(value, _)| *value)
    }

    /// Changes the value of a message. Returns the new value.
    pub(crate) fn update(&mut self, message: &Message, change: impl FnOnce(&mut V)) -> V {
        if let Some((value, _)) = self.key(message).and_then(|key| self.values.get_mut(&key)) {
            change(value);
            return *value;
        }
        let mut value = V::default();
        change(&mut value);
        if self.values.len() == CAPACITY
            && let Some((_, (_, hash))) = self.values.remove_lru()
        {
            self.release(hash);
        }
        let hash = message.quick_hash();
        *self.quick_hashes.entry(hash).or_default() += 1;
        // A first delivery without an id replaces the value of an equal message.
        if let Some((_, hash)) = self.values.insert(message.fingerprint(), (value, hash)) {
            self.release(hash);
        }
        value
    }

    /// Forgets a message. Returns its value, or the default.
    pub(crate) fn remove(&mut self, message: &Message) -> V {
        let Some((value, hash)) = self.key(message).and_then(|key| self.values.remove(&key)) else {
            return V::default();
        };
        self.release(hash);
        value
    }

    fn release(&mut self, quick_hash: u64) {
        if let Entry::Occupied(mut count) = self.quick_hashes.entry(quick_hash) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Returns `None` in the usual case that there is nothing to find.
    #[inline]
    fn key(&self, message: &Message) -> Option<u64> {
        if self.quick_hashes.is_empty() { None } else { self.key_if_known(message) }
    }

    fn key_if_known(&self, message: &Message) -> Option<u64> {
        let may_be_known =
            message.may_be_redelivered() && self.quick_hashes.contains_key(&message.quick_hash());
        may_be_known.then(|| message.fingerprint())
    }
}

#[cfg(test)]
mod tests {
    use super::{CAPACITY, RecentMessages};
    use crate::message::Message;

    #[test]
    fn a_message_is_remembered_until_newer_ones_need_its_place() {
        let (mut recent, message) = (RecentMessages::<u32>::default(), Message::new("a"));
        assert_eq!([(); 2].map(|()| recent.update(&message, |count| *count += 1)), [1, 2]);
        assert_eq!(recent.get(&message.clone().with_body("b")), 0);
        for (others, expected) in [(CAPACITY - 1, 2), (1, 0)] {
            for _ in 0..others {
                recent.update(&Message::new(""), |count| *count += 1);
            }
            assert_eq!(recent.get(&message), expected);
        }
        assert_eq!(recent.quick_hashes.values().sum::<u32>() as usize, CAPACITY);
    }

    #[test]
    fn a_message_without_an_id_is_recognized_by_its_content_if_it_is_redelivered() {
        let delivery = |tenant: i32, returns: i64| {
            let message = Message::without_id("{}".into(), returns > 0).with_header("tenant", tenant);
            message.with_header("x-acquired-count", returns).with_header(Message::EXPIRES_AT, 2_000 + returns)
        };
        let mut recent = RecentMessages::<bool>::default();
        recent.update(&delivery(7, 0), |is_known| *is_known = true);
        let known = [delivery(7, 1), delivery(7, 0), delivery(8, 1)].map(|message| recent.get(&message));
        assert_eq!(known, [true, false, false]);
    }
}
