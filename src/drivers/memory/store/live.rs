//! Counts, reads and changes the messages of a queue in their place.

use std::collections::HashSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant, SystemTime};

use super::{Delayed, Queue, Stored};
use crate::broker::{
    Change, Emptying, Key, KeyCounts, LiveFacts, Part, Presence, QueueStats, Retries, RetryPlace, Survey,
    Totals,
};
use crate::message::Message;

fn key(number: u64) -> Key {
    Key::Number(number.cast_signed())
}

impl Queue {
    /// Returns the ready messages, and those that wait for their keys.
    pub(crate) fn messages(&self) -> Vec<Message> {
        self.backlog_after(None, usize::MAX).into_iter().map(|stored| stored.message.clone()).collect()
    }

    /// Returns the place of a message in a listing. In a keyed queue, its position changes when it gets its turn.
    fn place_of(&self, stored: &Stored) -> u64 {
        if self.max_per_key().is_some() { stored.number } else { stored.position }
    }

    fn backlog_after(&self, last: Option<u64>, limit: usize) -> Vec<&Stored> {
        if self.max_per_key().is_none() {
            let first = self.ready.partition_point(|stored| Some(stored.position) <= last);
            return self.ready.range(first..).take(limit).collect();
        }
        let waiting = self.turns.waiting.range((last.map_or(Unbounded, Excluded), Unbounded)).take(limit);
        let ready = self.ready.iter().filter(|stored| Some(stored.number) > last);
        let mut backlog = Vec::from_iter(ready.chain(waiting.map(|(_, stored)| stored)));
        backlog.sort_by_key(|stored| stored.number);
        backlog.truncate(limit);
        backlog
    }

    /// Returns the messages behind the place `last`, and moves `last` past them.
    pub(crate) fn page(
        &self,
        part: Part,
        last: &mut Option<(Instant, u64)>,
        limit: usize,
        (now, wall): (Instant, SystemTime),
    ) -> Vec<(Message, Key)> {
        if part == Part::InFlight {
            let start = last.map_or(Unbounded, |(_, delivery)| Excluded(delivery));
            let page = self.in_flight.range((start, Unbounded)).take(limit).map(|(delivery, entry)| {
                *last = Some((now, *delivery));
                let since =
                    entry.fetched_at.and_then(|time| wall.checked_sub(now.saturating_duration_since(time)));
                (entry.stored.message_at(now, wall), Key::InFlight(since))
            });
            return page.collect();
        }
        if part == Part::Delayed {
            let page = self.delayed.range((last.map_or(Unbounded, Excluded), Unbounded)).take(limit);
            let read = |(&(due, number), Delayed { message, .. }): (&(Instant, u64), &Delayed)| {
                *last = Some((due, number));
                (message.clone().with_ready_at(wall.checked_add(due - now)), key(number))
            };
            return page.map(read).collect();
        }
        let page = self.backlog_after(last.map(|(_, last)| last), limit);
        *last = page.last().map(|stored| (now, self.place_of(stored))).or(*last);
        page.into_iter().map(|stored| (stored.message_at(now, wall), key(stored.number))).collect()
    }

    /// Returns the number of changed messages.
    pub(crate) fn change(&mut self, change: Change, keys: &[Key], now: Instant) -> u64 {
        let numbers: HashSet<_> = keys.iter().filter_map(Key::number).map(i64::cast_unsigned).collect();
        let delayed = Vec::from_iter(self.delayed.keys().copied());
        let chosen = delayed.into_iter().filter(|(_, number)| numbers.contains(number));
        let taken = Vec::from_iter(chosen.filter_map(|place| self.delayed.remove(&place)));
        let count = taken.len();
        if change == Change::RunNow {
            taken.into_iter().for_each(|delayed| self.make_ready(delayed, now));
            return count as u64;
        }
        // Waiting messages go first, so that none of them gets the turn of another deleted one.
        let mut deleted =
            Vec::from_iter(numbers.iter().copied().filter(|number| self.turns.waiting.contains_key(number)));
        deleted
            .extend(self.ready.iter().map(|stored| stored.number).filter(|number| numbers.contains(number)));
        self.ready.retain(|stored| !numbers.contains(&stored.number));
        let retries = taken.iter().filter_map(|delayed| delayed.number);
        deleted.iter().copied().chain(retries).for_each(|number| self.leave_line(number));
        (count + deleted.len()) as u64
    }

    /// Deletes the messages that a purge takes on the imitated broker, and returns their number.
    pub(crate) fn empty(&mut self, facts: &LiveFacts) -> u64 {
        let before = Survey::from(self.stats()).known();
        self.ready.clear();
        if facts.retries != RetryPlace::WaitQueues {
            self.delayed.clear();
        }
        if matches!(facts.emptying, Emptying::AtOnce { takes_all: true, .. }) {
            self.turns.clear();
            self.in_flight.clear();
            self.lease_ends.clear();
            self.notes.clear();
        }
        before - Survey::from(self.stats()).known()
    }

    pub(crate) fn age_of_oldest(&self, now: Instant) -> Option<Duration> {
        self.ready.front().map(|stored| now.saturating_duration_since(stored.ready_at))
    }

    pub(crate) fn stats(&self) -> QueueStats {
        QueueStats {
            ready: (self.ready.len() + self.turns.waiting.len()) as u64,
            delayed: Some(self.delayed.len() as u64),
            in_flight: Some(self.in_flight.len() as u64),
        }
    }

    /// Returns the time at which the oldest message that has failed was published.
    fn oldest_retry(&self) -> Option<Instant> {
        let delayed = self.delayed.values().map(|delayed| (&delayed.message, delayed.published_at));
        let due = self.in_flight.values().map(|entry| &entry.stored).chain(&self.ready);
        let all = delayed.chain(due.map(|stored| (&stored.message, stored.published_at)));
        all.filter(|(message, _)| message.last_error().is_some()).map(|(_, time)| time).min()
    }

    pub(crate) fn survey(&self, facts: &LiveFacts, now: Instant) -> Survey {
        let mut stats = self.stats();
        // As on SQS, where only the growing number in flight shows that calls fail.
        let hides_retries = facts.retries == RetryPlace::InFlight && !facts.has_totals;
        if hides_retries {
            let retries =
                self.delayed.values().filter(|delayed| delayed.message.last_error().is_some()).count();
            stats.delayed = Some((self.delayed.len() - retries) as u64);
            stats.in_flight = Some((self.in_flight.len() + retries) as u64);
        }
        let oldest = self.in_flight.values().map(|entry| entry.stored.ready_at).min();
        Survey {
            presence: Presence::known(!self.received_before.is_empty()),
            oldest_other: oldest.map(|time| now.saturating_duration_since(time)),
            oldest_retry: self.oldest_retry().map(|time| now.saturating_duration_since(time)),
            totals: Some(Totals {
                dead_lettered: Some(self.settled - self.acked - self.retried),
                ..Totals::new(self.settled, Retries::Counted(self.retried))
            }),
            keys: self.turns.count(now).map(|keys| KeyCounts {
                retrying: if hides_retries { None } else { self.retrying_key(now) },
                ..keys
            }),
            hides_retries: hides_retries && stats.in_flight > Some(0),
            ..stats.into()
        }
    }
}
