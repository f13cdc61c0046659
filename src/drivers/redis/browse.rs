//! Lists, counts and browses queues, and changes nothing.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use redis::cmd;
use redis::streams::StreamInfoGroupsReply;

use super::message::{self, Entry};
use super::names::{DEFAULT_GROUP, queue_at};
use super::queue::Queue;
use super::scripts;
use crate::broker::{ListedQueue, QueueStats, Visitor};
use crate::drivers::common::redis::connection::Connection;
use crate::drivers::common::redis::errors::is_denial;
use crate::error::{ErrorKind, Result};

/// The number of streams that are inspected at once.
const MAX_CONCURRENT: usize = 64;

/// The number of entries that one script counts, and the limit for the pages of one count.
const PAGE: usize = 100;
const MAX_PAGES: usize = 1_000;

/// The limit for the messages of a scan whose delay or lease is over. A killed redrive leaves fewer.
const MAX_RETURNING: usize = 20_000;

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
    pub(super) async fn stats(&self) -> Result<QueueStats> {
        let (mut ready, delayed, in_flight, last, lag): (u64, u64, u64, Option<String>, Option<u64>) =
            self.run("stats", &self.script(&scripts::STATS)).await?;
        if let Some(last) = last {
            ready += self.count_after(last, lag).await?;
        }
        Ok(QueueStats { ready, delayed: Some(delayed), in_flight: Some(in_flight) })
    }

    /// Counts the entries after `last`. Redis has no command for that, so `estimate` replaces a long count.
    async fn count_after(&self, mut last: String, estimate: Option<u64>) -> Result<u64> {
        let mut total = 0;
        for _ in 0..MAX_PAGES {
            let mut count = cmd("EVAL");
            count.arg(&*scripts::COUNT).arg(1).arg(&self.stream.key).arg(&last).arg(PAGE);
            let (found, end): (usize, String) = self.run("stats", &count).await?;
            (total, last) = (total + found as u64, end);
            match estimate {
                _ if found < PAGE => break,
                Some(estimate) => return Ok(estimate.max(total)),
                None => {}
            }
        }
        Ok(total)
    }

    pub(super) async fn age_of_oldest(&self) -> Result<Option<Duration>> {
        Ok(self.run::<Option<u64>>("stats", &self.script(&scripts::OLDEST)).await?.map(Duration::from_millis))
    }

    pub(super) async fn scan(&self, mut visitor: Visitor<'_>) -> Result<()> {
        let (last, last_retry, returning): (String, String, Vec<Entry>) =
            self.run("browse", self.script(&scripts::BROWSE).arg(visitor.left().min(MAX_RETURNING))).await?;
        let read = |(id, fields): Entry| message::read(&id, fields, &self.body, &self.name);
        for (key, mut last) in
            [(self.stream.key.clone(), last), (self.stream.retries(&self.group), last_retry)]
        {
            while let wanted @ 1.. = visitor.wanted() {
                let mut range = cmd("EVAL");
                range.arg(&*scripts::PAGE).arg(1).arg(&key).arg(&last).arg(wanted).arg(Visitor::PAGE_BYTES);
                let page: Vec<Entry> = self.run("browse", &range).await?;
                let next = page.last().map(|(id, _)| id.clone());
                page.into_iter().for_each(|entry| visitor.visit(read(entry)));
                let Some(next) = next else { break };
                last = next;
            }
        }
        returning.into_iter().for_each(|entry| visitor.visit(read(entry)));
        Ok(())
    }
}
