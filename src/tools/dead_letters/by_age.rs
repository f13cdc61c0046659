//! Keeps the newest dead letters of a scan, which can have any order. Does no I/O.

use std::collections::BTreeMap;
use std::time::SystemTime;

use crate::message::Message;
use crate::source::DeadLetter;

/// A value for each of the newest dead letters. Their times have whole seconds, so their order in the scan breaks ties.
pub(super) struct ByAge<T> {
    kept: BTreeMap<(Option<SystemTime>, u64), T>,
    seen: u64,
    limit: usize,
}

impl<T> ByAge<T> {
    pub(super) fn newest(limit: usize) -> Self {
        Self { kept: BTreeMap::new(), seen: 0, limit }
    }

    pub(super) fn add(&mut self, message: &Message, value: T) {
        self.seen += 1;
        self.kept.insert((DeadLetter::of(message).map(|letter| letter.at), self.seen), value);
        if self.kept.len() > self.limit {
            self.kept.pop_first();
        }
    }

    pub(super) fn finish(self) -> impl Iterator<Item = T> {
        self.kept.into_values().rev()
    }
}
