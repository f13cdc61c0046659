//! Keeps the ready messages of a queue in the order of their delivery.

use std::collections::{BTreeMap, VecDeque};
use std::iter::once;
use std::mem::{replace, take};

use super::Stored;

/// The ready messages by their priority level, and within a level by their position, so that requeued ones keep their
/// place.
///
/// `first` is empty only if there is no message, and no level in `lower` is empty. So a queue with one level needs no
/// lookup.
#[derive(Default)]
pub(super) struct Ready {
    /// The messages of the highest level.
    first: VecDeque<Stored>,
    first_level: u8,
    lower: BTreeMap<u8, VecDeque<Stored>>,
}

impl Ready {
    pub(super) fn len(&self) -> usize {
        self.first.len() + self.lower.values().map(VecDeque::len).sum::<usize>()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.first.is_empty()
    }

    pub(super) fn front(&self) -> Option<&Stored> {
        self.first.front()
    }

    pub(super) fn pop_front(&mut self) -> Option<Stored> {
        let stored = self.first.pop_front();
        self.skip_empty_level();
        stored
    }

    fn skip_empty_level(&mut self) {
        if self.first.is_empty()
            && let Some(next) = self.lower.pop_last()
        {
            (self.first_level, self.first) = next;
        }
    }

    pub(super) fn insert(&mut self, level: u8, stored: Stored) {
        if self.first.is_empty() {
            self.first_level = level;
        } else if level > self.first_level {
            self.lower.insert(replace(&mut self.first_level, level), take(&mut self.first));
        }
        let messages =
            if level == self.first_level { &mut self.first } else { self.lower.entry(level).or_default() };
        if messages.back().is_none_or(|last| last.position < stored.position) {
            return messages.push_back(stored);
        }
        let index = messages.partition_point(|other| other.position < stored.position);
        messages.insert(index, stored);
    }

    /// Removes the chosen messages, and returns them in their order.
    pub(super) fn extract(&mut self, is_chosen: impl Fn(&Stored) -> bool) -> Vec<Stored> {
        let mut chosen = Vec::new();
        for messages in once(&mut self.first).chain(self.lower.values_mut().rev()) {
            let (taken, kept) = messages.drain(..).partition::<VecDeque<_>, _>(&is_chosen);
            chosen.extend(taken);
            *messages = kept;
        }
        self.lower.retain(|_, messages| !messages.is_empty());
        self.skip_empty_level();
        chosen
    }

    /// Returns each level with its messages, from the highest on.
    pub(super) fn levels(&self) -> impl Iterator<Item = (u8, &VecDeque<Stored>)> {
        let lower = self.lower.iter().rev().map(|(level, messages)| (*level, messages));
        once((self.first_level, &self.first)).chain(lower)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Stored> {
        self.levels().flat_map(|(_, messages)| messages)
    }
}
