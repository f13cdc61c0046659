//! The methods of a [`Queue`] for the tools: they count, list, delete and expedite messages without delivering them.
//!
//! The *backlog* is the ready messages together with those that wait for their key. Callers get the queue from
//! `Store::queue_at`, so that ended delays and leases are already applied.

use std::cmp::Reverse;
use std::collections::HashSet;
use std::ops::Bound::{Excluded, Unbounded};
use std::time::{Duration, Instant, SystemTime};

use super::{Delayed, LeaseEnds, Queue, Ready, Stored};
use crate::broker::QueueStats;
use crate::broker::backend::{
    Change, Emptying, KeyCounts, LiveFacts, Part, Presence, Retries, RetryPlace, RetryingKey, StorageKey,
    Survey, Totals,
};
use crate::message::Message;

fn key(number: u64) -> StorageKey {
    StorageKey::Number(number.cast_signed())
}

/// The place of a message in the list of the backlog: its level and its position.
///
/// In a keyed queue, both change when the message becomes active. So it is ranked by its number alone there.
type Rank = (Reverse<u8>, u64);

/// The last message that a scan has seen. Each part of a queue has its own order.
#[derive(Default)]
pub(crate) struct ScanCursor {
    backlog: Option<Rank>,
    delayed: Option<(Instant, u64)>,
    in_flight: Option<u64>,
}

impl Queue {
    /// Returns the ready messages, and those that wait for their keys.
    pub(crate) fn messages(&self) -> Vec<Message> {
        self.backlog_after(None, usize::MAX).into_iter().map(|(_, stored)| stored.message.clone()).collect()
    }

    /// Returns up to `limit` messages of the backlog that rank after `last`, or from its start for `None`.
    fn backlog_after(&self, last: Option<Rank>, limit: usize) -> Vec<(Rank, &Stored)> {
        if self.max_per_key().is_none() {
            let rest = self.ready.levels().flat_map(|(level, messages)| {
                let rank = move |stored: &Stored| (Reverse(level), stored.position);
                let first = messages.partition_point(|stored| Some(rank(stored)) <= last);
                messages.range(first..).map(move |stored| (rank(stored), stored))
            });
            return rest.take(limit).collect();
        }
        let last = last.map(|(_, number)| number);
        let waiting =
            self.key_groups.waiting().range((last.map_or(Unbounded, Excluded), Unbounded)).take(limit);
        let ready = self.ready.iter().filter(|stored| Some(stored.number) > last);
        let backlog = ready.chain(waiting.map(|(_, stored)| stored));
        let mut backlog = Vec::from_iter(backlog.map(|stored| ((Reverse(0), stored.number), stored)));
        backlog.sort_by_key(|(rank, _)| *rank);
        backlog.truncate(limit);
        backlog
    }

    /// Returns the messages behind `last`, and moves it past them.
    pub(crate) fn page(
        &self,
        part: Part,
        last: &mut ScanCursor,
        limit: usize,
        (now, wall): (Instant, SystemTime),
    ) -> Vec<(Message, StorageKey)> {
        if part == Part::InFlight {
            let start = last.in_flight.map_or(Unbounded, Excluded);
            let page = self.in_flight.range((start, Unbounded)).take(limit).map(|(delivery, entry)| {
                last.in_flight = Some(*delivery);
                let since =
                    entry.fetched_at.and_then(|time| wall.checked_sub(now.saturating_duration_since(time)));
                (entry.stored.message_at(now, wall), StorageKey::InFlight(since))
            });
            return page.collect();
        }
        if part == Part::Delayed {
            let page = self.delayed.range((last.delayed.map_or(Unbounded, Excluded), Unbounded)).take(limit);
            let read = |(&(due, number), Delayed { message, .. }): (&(Instant, u64), &Delayed)| {
                last.delayed = Some((due, number));
                (message.clone().with_ready_at(wall.checked_add(due - now)), key(number))
            };
            return page.map(read).collect();
        }
        let page = self.backlog_after(last.backlog, limit);
        last.backlog = page.last().map(|(rank, _)| *rank).or(last.backlog);
        page.into_iter().map(|(_, stored)| (stored.message_at(now, wall), key(stored.number))).collect()
    }

    /// Deletes the messages with these keys, or ends their delays. Leaves messages in flight alone. Returns the number
    /// of changed messages.
    pub(crate) fn change(&mut self, change: Change, keys: &[StorageKey], now: Instant) -> u64 {
        let numbers: HashSet<_> =
            keys.iter().filter_map(StorageKey::number).map(i64::cast_unsigned).collect();
        let delayed = Vec::from_iter(self.delayed.keys().copied());
        let chosen = delayed.into_iter().filter(|(_, number)| numbers.contains(number));
        let taken = Vec::from_iter(chosen.filter_map(|place| self.delayed.remove(&place)));
        let count = taken.len();
        if change == Change::RunNow {
            taken.into_iter().for_each(|delayed| self.make_ready(delayed, now));
            return count as u64;
        }
        // Waiting messages go first, so that none of them becomes ready in place of another deleted one.
        let mut deleted = Vec::from_iter(
            numbers.iter().copied().filter(|number| self.key_groups.waiting().contains_key(number)),
        );
        let ready = self.ready.extract(|stored| numbers.contains(&stored.number));
        deleted.extend(ready.iter().map(|stored| stored.number));
        let retries = taken.iter().filter_map(|delayed| delayed.number);
        deleted.iter().copied().chain(retries).for_each(|number| self.release_key(number));
        (count + deleted.len()) as u64
    }

    /// Deletes the messages that a purge takes on the imitated broker, and returns their number.
    ///
    /// Without `takes_all`, this does not release the keys of the deleted messages. That is safe only because such a purge
    /// is RabbitMQ's, whose keyed queues have a single consumer instead of `key_groups`.
    pub(crate) fn empty(&mut self, facts: &LiveFacts) -> u64 {
        let before = Survey::from(self.stats()).known();
        self.ready = Ready::default();
        if facts.retries != RetryPlace::WaitQueues {
            self.delayed.clear();
        }
        if matches!(facts.emptying, Emptying::AtOnce { takes_all: true, .. }) {
            self.key_groups.clear();
            self.in_flight.clear();
            self.lease_ends = LeaseEnds::default();
            self.notes.clear();
        }
        before - Survey::from(self.stats()).known()
    }

    pub(crate) fn age_of_oldest(&self, now: Instant) -> Option<Duration> {
        let heads = self.ready.levels().filter_map(|(_, messages)| messages.front());
        heads.map(|stored| now.saturating_duration_since(stored.ready_at)).max()
    }

    pub(crate) fn stats(&self) -> QueueStats {
        QueueStats {
            ready: (self.ready.len() + self.key_groups.waiting().len()) as u64,
            delayed: Some(self.delayed.len() as u64),
            in_flight: Some(self.in_flight.len() as u64),
        }
    }

    /// Returns the time at which the oldest message that has failed was published.
    fn oldest_retry(&self) -> Option<Instant> {
        let delayed = self.delayed.values().map(|delayed| (&delayed.message, delayed.published_at));
        let due = self.in_flight.values().map(|entry| &entry.stored).chain(self.ready.iter());
        let all = delayed.chain(due.map(|stored| (&stored.message, stored.published_at)));
        all.filter(|(message, _)| message.last_error().is_some()).map(|(_, time)| time).min()
    }

    /// Returns the key whose next message has waited longest behind a retry.
    fn retrying_key(&self, now: Instant) -> Option<RetryingKey> {
        let delayed = self.delayed.values().filter_map(|delayed| delayed.number);
        let due = self.in_flight.values().map(|entry| &entry.stored).chain(self.ready.iter());
        let due = due.filter(|stored| stored.message.last_error().is_some()).map(|stored| stored.number);
        delayed
            .chain(due)
            .filter_map(|number| self.key_groups.blocked_by_retry(number, now))
            .max_by_key(|key| key.wait)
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
            keys: self.key_groups.count(now).map(|keys| KeyCounts {
                retrying: if hides_retries { None } else { self.retrying_key(now) },
                ..keys
            }),
            hides_retries: hides_retries && stats.in_flight > Some(0),
            ..stats.into()
        }
    }
}
