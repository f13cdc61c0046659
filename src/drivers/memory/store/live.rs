//! Counts, reads and changes the messages of a queue in their place.

use std::collections::HashSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant, SystemTime};

use super::{Delayed, Queue};
use crate::broker::{Change, Key, Part, Presence, QueueStats, Survey};
use crate::message::Message;

fn key(number: u64) -> Key {
    Key::Number(number.cast_signed())
}

impl Queue {
    /// Returns the ready messages.
    pub(crate) fn messages(&self) -> Vec<Message> {
        self.ready.iter().map(|stored| stored.message.clone()).collect()
    }

    /// Returns the messages behind the place `last`, and moves `last` past them.
    pub(crate) fn page(
        &self,
        part: Part,
        last: &mut Option<(Instant, u64)>,
        limit: usize,
        (now, wall): (Instant, SystemTime),
    ) -> Vec<(Message, Key)> {
        if part == Part::Delayed {
            let page = self.delayed.range((last.map_or(Unbounded, Excluded), Unbounded)).take(limit);
            let read = |(&(due, number), Delayed { message, .. }): (&(Instant, u64), &Delayed)| {
                *last = Some((due, number));
                (message.clone().with_ready_at(wall.checked_add(due - now)), key(number))
            };
            return page.map(read).collect();
        }
        let first =
            self.ready.partition_point(|stored| last.is_some_and(|(_, last)| stored.position <= last));
        let page =
            self.ready.range(first..).take(limit).inspect(|stored| *last = Some((now, stored.position)));
        page.map(|stored| (stored.message_at(now, wall), key(stored.position))).collect()
    }

    /// Returns the number of changed messages.
    pub(crate) fn change(&mut self, change: Change, keys: &[Key], now: Instant) -> u64 {
        let numbers: HashSet<_> = keys.iter().filter_map(Key::number).map(i64::cast_unsigned).collect();
        let (delayed, ready) = (Vec::from_iter(self.delayed.keys().copied()), self.ready.len());
        let chosen = delayed.into_iter().filter(|(_, number)| numbers.contains(number));
        let taken = Vec::from_iter(chosen.filter_map(|place| self.delayed.remove(&place)));
        let count = taken.len();
        if change == Change::RunNow {
            taken.into_iter().for_each(|delayed| self.make_ready(delayed, now));
            return count as u64;
        }
        self.ready.retain(|stored| !numbers.contains(&stored.position));
        (count + ready - self.ready.len()) as u64
    }

    /// Deletes the ready messages, or all.
    pub(crate) fn empty(&mut self, takes_all: bool) {
        self.ready.clear();
        if takes_all {
            self.delayed.clear();
            self.in_flight.clear();
            self.lease_ends.clear();
            self.notes.clear();
        }
    }

    pub(crate) fn age_of_oldest(&self, now: Instant) -> Option<Duration> {
        self.ready.front().map(|stored| now.saturating_duration_since(stored.ready_at))
    }

    pub(crate) fn stats(&self) -> QueueStats {
        QueueStats {
            ready: self.ready.len() as u64,
            delayed: Some(self.delayed.len() as u64),
            in_flight: Some(self.in_flight.len() as u64),
        }
    }

    pub(crate) fn survey(&self, now: Instant) -> Survey {
        let oldest = self.in_flight.values().map(|entry| entry.stored.ready_at).min();
        Survey {
            stats: self.stats(),
            presence: Presence::known(!self.received_before.is_empty()),
            oldest_other: oldest.map(|time| now.saturating_duration_since(time)),
            remark: None,
        }
    }
}
