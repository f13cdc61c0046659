//! Lists queues, and counts, reads and changes their messages without delivering them.
//!
//! A scan gives each message a [`StorageKey`], which `change.lua`, `hold.lua` and `keyed/change.lua` parse:
//!
//! | key | message |
//! |---|---|
//! | `s <id>` | an entry of the stream |
//! | `r <id>` | an entry of the group's retry stream |
//! | `d <score> <hash>` | a delayed message for all groups |
//! | `o <score> <hash>` | a delayed message only for this group |
//! | `t <ticket>` | an admitted message of a keyed queue, as `keyed/state.lua` describes |
//!
//! `is_exclusive` means that this group is the only reader of a stream that windlass may trim (see `group`). It is unrelated
//! to the exclusive queues of `claim` and `subscribe`.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use redis::cmd;
use redis::streams::StreamInfoGroupsReply;

use super::message::{self, Entry, Fields};
use super::names::{DEFAULT_GROUP, queue_at};
use super::queue::{Queue, explain_keyed};
use super::scripts;
use crate::broker::backend::{
    Change, Hold, KeyCounts, Part, Presence, Purpose, Remark, Retries, RetryingKey, StorageKey, Survey,
    Totals, Visitor,
};
use crate::broker::{ListedQueue, QueueStats};
use crate::drivers::redis::client::connection::Connection;
use crate::drivers::redis::client::errors::{is_denial, optional};
use crate::drivers::shared::escaping;
use crate::error::{ErrorKind, Result};

/// The number of streams that are inspected at once.
const MAX_CONCURRENT: usize = 64;

/// The number of entries that one script counts, and the limit for the pages of one count.
const PAGE: usize = 100;
const MAX_PAGES: usize = 1_000;

/// The limit for the messages of a scan whose lease is over. A killed redrive leaves fewer.
const MAX_RETURNING: usize = 20_000;

/// The key of a message that other readers may need, and that must therefore not be changed.
const SHARED: StorageKey = StorageKey::Fixed(
    "windlass does not change a stream that has other consumer groups or was created by another application; \
     to skip entries instead, use `XGROUP SETID`",
);

/// The prefix of the storage key of a message in a keyed queue.
const TICKET: &[u8] = b"t ";

/// The last delivered entry of a stream, and the entries whose lease is over.
type StreamScan = (String, Vec<Entry>);

/// The score, the hash, the id and the fields of a delayed message.
type Member = (String, String, String, Fields);

/// The reply of `activity.lua`: the age of the oldest pending entry in milliseconds, the presence of consumers, the
/// other groups if this one is missing, true for a keyed queue, true if the group exists, and the totals (settled,
/// retried, dead-lettered, position).
type Activity = (Option<u64>, String, Vec<String>, bool, bool, Option<(u64, u64, u64, u64)>);

/// The reply of `keyed/count.lua`: the limit for each key, the busiest keys, the milliseconds for which a message has
/// waited although its key is free, and the fields of a [`RetryingKey`].
type KeyedCounts = (u32, Vec<(Bytes, u64)>, Option<u64>, Option<(Bytes, u64)>);

/// The ticket, the end of the delay, the id and the fields of a message.
type ListedTicket = (Bytes, Option<u64>, String, Fields);

/// Finds the streams that are queues, and their groups.
pub(super) async fn list(connection: &Connection, in_cluster: bool) -> Result<Vec<ListedQueue>> {
    let keys = BTreeSet::from_iter(connection.search("stream", "*", in_cluster).await?);
    let queues =
        keys.iter().filter_map(|key| Some(entries(connection, key, queue_at(key, &keys, in_cluster)?)));
    stream::iter(Vec::from_iter(queues)).buffered(MAX_CONCURRENT).try_concat().await
}

/// Returns an entry for each group of a stream.
async fn entries(connection: &Connection, key: &str, name: String) -> Result<Vec<ListedQueue>> {
    let groups = match connection.run("list queues", key, cmd("XINFO").arg("GROUPS").arg(key)).await {
        // `SCAN` also returns the keys of other users.
        Err(error) if is_denial(&error) || error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        reply => reply.map(|reply: StreamInfoGroupsReply| reply.groups)?,
    };
    // BullMQ keeps its logs in such streams.
    if groups.is_empty() && !key.ends_with(":events") {
        return Ok(vec![ListedQueue::new(name)]);
    }
    let groups = groups.into_iter().map(|group| Some(group.name).filter(|group| group != DEFAULT_GROUP));
    Ok(groups.map(|group| ListedQueue { group, ..ListedQueue::new(&name) }).collect())
}

impl Queue {
    /// Returns a survey with only the numbers.
    pub(super) async fn count(&self) -> Result<Survey> {
        // `last` is set if the entries after it are not yet in `ready`. `lag` is the server's estimate of their number.
        let (ready, delayed, in_flight, last, lag): (u64, u64, u64, Option<String>, Option<u64>) =
            self.run("stats", &self.script(&scripts::STATS)).await?;
        let mut survey =
            Survey::from(QueueStats { ready, delayed: Some(delayed), in_flight: Some(in_flight) });
        if let Some(last) = last {
            let (unread, is_estimate) = self.count_after(last, lag).await?;
            survey.stats.ready += unread;
            survey.estimates.ready = is_estimate;
        }
        Ok(survey)
    }

    pub(super) async fn survey(&self) -> Result<Survey> {
        let mut counted = self.count().await?;
        let activity = self.run::<Activity>("stats", &self.script(&scripts::ACTIVITY)).await;
        let Some((oldest, presence, mut others, is_keyed, has_group, totals)) = optional(activity)? else {
            return Ok(counted);
        };
        let presence = match &*presence {
            "present" => Presence::Present,
            "silent" => Presence::Silent,
            _ => Presence::Unknown,
        };
        // All leases have ended, and no consumer is left to return their messages.
        if presence == Presence::Silent && !is_keyed {
            counted.stats.ready += counted.stats.in_flight.replace(0).unwrap_or(0);
        }
        others.sort();
        others.truncate(5);
        let remark = (!others.is_empty()).then_some(Remark::NewGroup(others));
        let survey = Survey {
            presence,
            oldest_other: oldest.map(Duration::from_millis),
            totals: totals.map(|(settled, retried, dead, position)| Totals {
                dead_lettered: Some(dead),
                position: Some(position),
                ..Totals::new(settled, Retries::Counted(retried))
            }),
            purpose: if has_group { Purpose::Work } else { Purpose::Unread },
            remark,
            ..counted
        };
        if is_keyed { self.survey_keys(survey).await } else { Ok(survey) }
    }

    /// Counts the entries after `last`. Redis has no command for that, so `estimate` replaces a long count.
    /// Also returns whether the number is an estimate.
    async fn count_after(&self, mut last: String, estimate: Option<u64>) -> Result<(u64, bool)> {
        let mut total = 0;
        for _ in 0..MAX_PAGES {
            let mut count = cmd("EVAL");
            count.arg(&*scripts::COUNT).arg(1).arg(&self.stream.key).arg(&last).arg(PAGE);
            let (found, end): (usize, String) = self.run("stats", &count).await?;
            (total, last) = (total + found as u64, end);
            match estimate {
                _ if found < PAGE => return Ok((total, false)),
                Some(estimate) => return Ok((estimate.max(total), true)),
                None => {}
            }
        }
        Ok((total, true))
    }

    pub(super) async fn age_of_oldest(&self) -> Result<Option<Duration>> {
        Ok(self.run::<Option<u64>>("stats", &self.script(&scripts::OLDEST)).await?.map(Duration::from_millis))
    }

    /// Returns true if only this group reads the stream, so that copies go to the stream itself.
    pub(super) async fn is_exclusive(&self) -> Result<bool> {
        let (is_exclusive, ..): (bool, StreamScan, StreamScan, bool) =
            self.run("find queue", self.script(&scripts::BROWSE).arg(1)).await?;
        Ok(is_exclusive)
    }

    pub(super) async fn scan(&self, mut visitor: Visitor<'_>) -> Result<()> {
        let is_delayed = visitor.part() == Part::Delayed;
        let is_in_flight = visitor.part() == Part::InFlight;
        // The limit for the entries whose lease is over. They count as ready, so the other parts do not use them.
        let returning = if is_delayed || is_in_flight { 1 } else { visitor.left().min(MAX_RETURNING) };
        let (is_exclusive, main, retries, is_keyed): (bool, StreamScan, StreamScan, bool) =
            self.run("browse", self.script(&scripts::BROWSE).arg(returning)).await?;
        let key = |prefix: char, position: &str| match prefix {
            's' | 'd' if !is_exclusive => SHARED,
            _ => format!("{prefix} {position}").into(),
        };
        if is_keyed {
            self.scan_tickets(&mut visitor).await?;
        }
        if is_in_flight {
            return if is_keyed { Ok(()) } else { self.scan_pending(&mut visitor).await };
        }
        if !is_delayed {
            self.scan_stream(&self.stream.key, main.0, |id| key('s', id), &mut visitor).await?;
            self.scan_stream(&self.stream.retries(&self.group), retries.0, |id| key('r', id), &mut visitor)
                .await?;
            for (prefix, entries) in [('s', main.1), ('r', retries.1)] {
                for (id, fields) in entries {
                    visitor.visit_at(message::read(&id, fields, &self.body, &self.name), key(prefix, &id));
                }
            }
        }
        for prefix in ['d', 'o'] {
            self.scan_delayed(prefix, |position| key(prefix, position), &mut visitor).await?;
        }
        Ok(())
    }

    /// Visits the messages in flight, in the stream and then in the retry stream.
    async fn scan_pending(&self, visitor: &mut Visitor<'_>) -> Result<()> {
        for of_retries in [false, true] {
            let mut position = Some("0-0".to_owned());
            while let (Some(start), wanted @ 1..) = (&position, visitor.wanted()) {
                let mut script = self.script(&scripts::IN_FLIGHT);
                script.arg(of_retries).arg(start).arg(wanted).arg(Visitor::PAGE_BYTES);
                let page: Vec<Entry>;
                (position, page) = self.run("browse", &script).await?;
                for (id, fields) in page {
                    visitor.visit(message::read(&id, fields, &self.body, &self.name));
                }
            }
        }
        Ok(())
    }

    async fn scan_stream(
        &self,
        stream: &str,
        mut last: String,
        key: impl Fn(&str) -> StorageKey,
        visitor: &mut Visitor<'_>,
    ) -> Result<()> {
        while let wanted @ 1.. = visitor.wanted() {
            let mut range = cmd("EVAL");
            range.arg(&*scripts::PAGE).arg(1).arg(stream).arg(&last).arg(wanted).arg(Visitor::PAGE_BYTES);
            let page: Vec<Entry> = self.run("browse", &range).await?;
            let Some((next, _)) = page.last() else { break };
            last.clone_from(next);
            for (id, fields) in page {
                visitor.visit_at(message::read(&id, fields, &self.body, &self.name), key(&id));
            }
        }
        Ok(())
    }

    /// Visits the messages of a sorted set whose delay has not ended. For another part, visits those whose delay has.
    async fn scan_delayed(
        &self,
        prefix: char,
        key: impl Fn(&str) -> StorageKey,
        visitor: &mut Visitor<'_>,
    ) -> Result<()> {
        let (mut start, mut skip) = (Some("-inf".to_owned()), 0_u64);
        while let (Some(score), wanted @ 1..) = (&start, visitor.wanted()) {
            let mut range = self.script(&scripts::DELAYED_PAGE);
            range.arg(prefix.to_string()).arg(visitor.part() != Part::Delayed).arg(score).arg(skip);
            let page: Vec<Member>;
            (page, start, skip) = self.run("browse", range.arg(wanted).arg(Visitor::PAGE_BYTES)).await?;
            for (score, hash, id, fields) in page {
                let message = message::read(&id, fields, &self.body, &self.name)
                    .with_ready_at_millis(score.parse().ok());
                visitor.visit_at(message, key(&format!("{score} {hash}")));
            }
        }
        Ok(())
    }

    pub(super) async fn change(&self, change: Change, keys: &[StorageKey]) -> Result<u64> {
        let mut script = self.script(&scripts::CHANGE);
        script.arg(change == Change::RunNow);
        keys.iter()
            .filter(|key| ticket_of(key).is_none())
            .filter_map(StorageKey::text)
            .for_each(|key| _ = script.arg(key));
        Ok(self.run::<u64>("change messages", &script).await? + self.change_tickets(change, keys).await?)
    }

    /// Takes or releases the lock on a dead letter that is being redriven. Returns true if it is held now.
    pub(super) async fn hold(&self, step: Hold, key: &StorageKey) -> Result<bool> {
        if step == Hold::Delete {
            self.change(Change::Delete, std::slice::from_ref(key)).await?;
        }
        let millis = if step == Hold::Take { Hold::MILLIS } else { 0 };
        self.run("redrive", self.script(&scripts::HOLD).arg(key.text()).arg(millis)).await
    }

    /// Adds the keys to a survey, whose oldest pending entry may only wait for its key.
    async fn survey_keys(&self, survey: Survey) -> Result<Survey> {
        let counted = self
            .run::<Option<KeyedCounts>>("stats", self.script(&scripts::KEYED_COUNT).arg(KeyCounts::BUSIEST))
            .await;
        let Some((max_per_key, busiest, unattended, retrying)) = optional(counted)?.flatten() else {
            return Ok(survey);
        };
        let busiest = busiest.iter().map(|(key, count)| (escaping::text(key), *count)).collect();
        let retrying = retrying.map(|(key, millis)| RetryingKey {
            key: escaping::text(&key),
            wait: Duration::from_millis(millis),
        });
        let keys = Some(KeyCounts { max_per_key, busiest, oldest: survey.oldest_other, retrying });
        Ok(Survey { keys, oldest_other: unattended.map(Duration::from_millis), ..survey })
    }

    /// Visits the admitted messages of a keyed queue.
    async fn scan_tickets(&self, visitor: &mut Visitor<'_>) -> Result<()> {
        let parts: &[_] = match visitor.part() {
            Part::Delayed => &["delayed"],
            Part::InFlight => &["in-flight"],
            // The tickets whose lease is over, whose delay is over, that have their turn, and that wait for their key.
            _ => &["expired", "due", "ready", "line"],
        };
        for part in parts {
            let mut position = Some(Bytes::new());
            while let (Some(start), wanted @ 1..) = (&position, visitor.wanted()) {
                let script = self
                    .script(&scripts::KEYED_PAGE)
                    .arg(part)
                    .arg(&start[..])
                    .arg(wanted)
                    .arg(Visitor::PAGE_BYTES)
                    .take();
                let page: Vec<ListedTicket>;
                (position, page) = self.run("browse", &script).await?;
                for (ticket, due, id, fields) in page {
                    let message = message::read(&id, fields, &self.body, &self.name);
                    let message = if due.is_some() { message.with_ready_at_millis(due) } else { message };
                    visitor.visit_at(message, StorageKey::Text([TICKET, &ticket].concat().into()));
                }
            }
        }
        Ok(())
    }

    async fn change_tickets(&self, change: Change, keys: &[StorageKey]) -> Result<u64> {
        let tickets = Vec::from_iter(keys.iter().filter_map(ticket_of));
        if tickets.is_empty() {
            return Ok(0);
        }
        let script = self.script(&scripts::KEYED_CHANGE).arg(change == Change::RunNow).arg(tickets).take();
        self.run("change messages", &script).await.map_err(explain_keyed)
    }
}

fn ticket_of(key: &StorageKey) -> Option<&[u8]> {
    key.text()?.strip_prefix(TICKET)
}
