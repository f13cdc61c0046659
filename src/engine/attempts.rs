//! Keeps the attempt of a delayed message on brokers that count each delivery as one.

use std::collections::HashMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::mem::take;

use crate::message::Message;

/// The number of messages in each generation.
const GENERATION: usize = 100_000;

/// The number of deliveries that were no attempts, for each message that this source has delayed.
///
/// Other consumers may settle these messages. So the older generation is forgotten when the newer one is full.
#[derive(Default)]
pub(super) struct Attempts {
    newer: HashMap<u64, u32>,
    older: HashMap<u64, u32>,
}

/// Identifies a message. Includes the body, because publishers may use an id twice.
fn fingerprint(message: &Message) -> u64 {
    let mut hasher = DefaultHasher::new();
    (message.id(), message.body()).hash(&mut hasher);
    hasher.finish()
}

impl Attempts {
    /// Records that the current delivery is no attempt.
    pub(super) fn excuse(&mut self, message: &Message) {
        let earlier = self.forget(message).unwrap_or(0);
        if self.newer.len() >= GENERATION {
            self.older = take(&mut self.newer);
        }
        self.newer.insert(fingerprint(message), earlier.saturating_add(1));
    }

    /// Subtracts the excused deliveries from the attempt of a fetched message.
    pub(super) fn correct(&self, message: Message) -> Message {
        let excused = self.key(&message).and_then(|key| self.newer.get(&key).or(self.older.get(&key)));
        let attempt = message.attempt().saturating_sub(excused.copied().unwrap_or(0));
        message.with_attempt(attempt)
    }

    /// Forgets a message. Returns the number of its excused deliveries.
    pub(super) fn forget(&mut self, message: &Message) -> Option<u32> {
        let key = self.key(message)?;
        self.newer.remove(&key).or_else(|| self.older.remove(&key))
    }

    /// Returns `None` in the usual case that there is nothing to find, which saves hashing the body.
    fn key(&self, message: &Message) -> Option<u64> {
        (self.newer.len() + self.older.len() > 0).then(|| fingerprint(message))
    }
}

#[test]
fn excused_deliveries_are_remembered_for_two_generations() {
    let (mut attempts, message) = (Attempts::default(), Message::new("a").with_attempt(5));
    attempts.excuse(&message);
    attempts.excuse(&message);
    assert_eq!(attempts.correct(message.clone().with_body("b")).attempt(), 5);
    for expected in [3, 5] {
        (0..GENERATION).for_each(|_| attempts.excuse(&Message::new("")));
        assert_eq!(attempts.correct(message.clone()).attempt(), expected);
    }
}
