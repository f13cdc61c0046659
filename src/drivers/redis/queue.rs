//! A queue as one group sees it: creates, joins, counts, browses and deletes it.

use std::sync::Arc;
use std::time::Duration;

use redis::streams::{StreamInfoGroup, StreamInfoGroupsReply};
use redis::{Cmd, FromRedisValue, cmd};

use super::message::{self, Entry};
use super::names::{DEFAULT_GROUP, Stream};
use super::{LOG, scripts};
use crate::broker::{QueueStats, Visitor};
use crate::drivers::common::redis::connection::Connection;
use crate::drivers::common::redis::errors::{Reply, is_denial, may_pass};
use crate::drivers::common::redis::lua::milliseconds;
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::queue::missing;
use crate::source::Body;

/// The number of entries that one script counts, and the limit for the pages of one count.
const PAGE: usize = 100;
const MAX_PAGES: usize = 1_000;

/// The limit for the messages of a scan whose delay or lease is over. A killed redrive leaves fewer.
const MAX_RETURNING: usize = 20_000;

/// The access rules without which the only group of an own queue can still receive and ack.
const DISPENSABLE: [&str; 10] =
    ["+del", "+get", "+xadd", "+xclaim", "+xgroup|create", "+xrange", "+xread", "+xtrim", "+zadd", "+zrem"];

#[derive(Clone)]
pub(super) struct Queue {
    pub(super) connection: Arc<Connection>,
    pub(super) name: String,
    pub(super) stream: Stream,
    pub(super) group: String,
    pub(super) body: Body,
    pub(super) lease: Duration,
    /// The key to which the scripts move dead letters.
    pub(super) dead_letters: String,
}

impl Queue {
    /// Returns the command that runs a script, with the keys and the arguments of `queue.lua`.
    pub(super) fn script(&self, script: &str) -> Cmd {
        let Self { stream, group, .. } = self;
        let keys = [
            stream.retries(group),
            stream.delayed(),
            stream.delayed_for(group),
            stream.delayed_for(DEFAULT_GROUP),
            stream.expiring(group),
            self.dead_letters.clone(),
            stream.dead_letters(DEFAULT_GROUP),
            stream.signal(),
        ];
        let mut command = self.short_script(script, &keys);
        command.arg(milliseconds(self.lease)).arg(self.body == Body::Standard);
        command
    }

    /// Returns the command that runs a script, with the keys and the argument of `stream.lua`, and further keys.
    pub(super) fn short_script(&self, script: &str, keys: &[String]) -> Cmd {
        let mut command = cmd("EVAL");
        command.arg(script).arg(2 + keys.len()).arg(&self.stream.key).arg(self.stream.trim()).arg(keys);
        command.arg(&self.group);
        command
    }

    pub(super) async fn run<T: FromRedisValue>(&self, operation: &'static str, command: &Cmd) -> Result<T> {
        self.connection.run(operation, &self.stream.key, command).await.map_err(|error| self.explain(error))
    }

    /// Refuses an argument of `size` bytes if the server reports a lower limit.
    pub(super) async fn check_argument(&self, operation: &'static str, size: usize) -> Result<()> {
        self.connection
            .check_argument(operation, &self.stream.key, size)
            .await
            .map_err(|error| self.explain(error))
    }

    /// Adds the queue to an error.
    pub(super) fn explain(&self, error: Error) -> Error {
        let Stream { key, prefix, .. } = &self.stream;
        let error = match error.kind() {
            ErrorKind::NotFound if Reply::of(&error).is_some() => {
                return missing(error.operation(), &self.name);
            }
            _ if is_denial(&error) => error.with_context("keys", format!("{key} and {prefix}.*")),
            _ => error,
        };
        let is_transient = may_pass(&error);
        error.with_transient(is_transient).with_context("queue", &self.name)
    }

    pub(super) async fn groups(&self, operation: &'static str) -> Result<Vec<StreamInfoGroup>> {
        let reply: StreamInfoGroupsReply =
            self.run(operation, cmd("XINFO").arg("GROUPS").arg(&self.stream.key)).await?;
        Ok(reply.groups)
    }

    /// Creates the queue and its dead-letter queue if they are missing.
    pub(super) async fn create(&self) -> Result<()> {
        let create = self.short_script(&scripts::CREATE, std::slice::from_ref(&self.dead_letters));
        let is_foreign = match self.run("create queue", &create).await {
            Err(error) if is_denial(&error) => return self.create_unchecked().await,
            created => created?,
        };
        if is_foreign {
            self.warn_of_growth();
        }
        Ok(())
    }

    /// Creates both groups for a user who may not look at an existing stream.
    async fn create_unchecked(&self) -> Result<()> {
        for key in [&self.dead_letters, &self.stream.key] {
            let create = ["CREATE", key, DEFAULT_GROUP, "0", "MKSTREAM"];
            match self.run("create queue", cmd("XGROUP").arg(&create)).await {
                Err(error) if Reply::of(&error).is_some_and(|reply| reply.has(&["BUSYGROUP"])) => {}
                created => created?,
            }
        }
        Ok(())
    }

    fn warn_of_growth(&self) {
        tracing::warn!(
            target: LOG, queue = self.name, key = self.stream.trim(),
            "another program has created this stream, so acked entries stay; trim it there, or set this key to `yes`"
        );
    }

    /// Returns an error that names the access rules that a consumer lacks, or logs them if it can work without.
    pub(super) async fn check_permissions(&self) -> Result<()> {
        let failed: Vec<(String, String)> = self.run("open", &self.script(&scripts::PROBE)).await?;
        let denied = failed.iter().filter(|(_, reply)| Reply::new(reply).is_denial());
        let rules: Vec<_> = denied.map(|(rule, _)| rule.as_str()).collect();
        if rules.is_empty() {
            return Ok(());
        }
        let text = format!("the user lacks permissions; add `{}` to its access rules", rules.join(" "));
        match self.run::<(bool, bool)>("open", &self.short_script(&scripts::OWNER, &[])).await {
            Ok((false, _)) if rules == ["+xtrim"] => Ok(()),
            Ok((_, true)) if rules.iter().all(|rule| DISPENSABLE.contains(rule)) => {
                tracing::warn!(target: LOG, queue = self.name, "retries, leases or a second group can fail: {}", Escaped(&text));
                Ok(())
            }
            Err(error) if !is_denial(&error) => Err(error),
            _ => {
                Err(self
                    .explain(Error::new(ErrorKind::Refused, "open").with_message(text).with_transient(false)))
            }
        }
    }

    /// Returns an error unless the user can add entries to this queue.
    pub(super) async fn check_writable(&self) -> Result<()> {
        self.groups("open").await?;
        // No entry can have this id, so the command fails after the check of the permission.
        match self.run::<()>("open", cmd("XADD").arg(&self.stream.key).arg(&["0-0", "", ""])).await {
            Err(error) if is_denial(&error) || Reply::of(&error).is_none() => Err(error),
            _ => Ok(()),
        }
    }

    /// Creates the group if it is missing. Returns true if it is the only group of an own queue.
    pub(super) async fn join(
        &self,
        operation: &'static str,
        was_exclusive: bool,
        with_dead_letters: bool,
    ) -> Result<bool> {
        let mut join = self.script(&scripts::JOIN);
        let (is_exclusive, is_foreign, is_held_back, lacks_dead_letters): (bool, bool, bool, bool) =
            self.run(operation, join.arg(was_exclusive).arg(with_dead_letters)).await?;
        if is_foreign {
            self.warn_of_growth();
        }
        if is_held_back && operation == "open" {
            tracing::warn!(
                target: LOG, queue = self.name,
                "entries stay until the group `windlass` has read them; if it is unused, remove it with `XGROUP DESTROY`"
            );
        }
        if lacks_dead_letters && operation == "open" {
            tracing::warn!(target: LOG, queue = self.name, "the dead-letter queue is missing; create it with `create_queue`");
        }
        Ok(is_exclusive)
    }

    pub(super) async fn delete(&self) -> Result<()> {
        let groups = match self.groups("delete queue").await {
            Err(error) if error.kind() == ErrorKind::NotFound || is_denial(&error) => Vec::new(),
            groups => groups?,
        };
        let (stream, mut unlink) = (&self.stream, cmd("UNLINK"));
        unlink.arg(&stream.key).arg(stream.trim()).arg(stream.delayed()).arg(stream.signal());
        for group in groups.iter().map(|group| group.name.as_str()).chain([DEFAULT_GROUP]) {
            unlink.arg(stream.retries(group)).arg(stream.delayed_for(group)).arg(stream.expiring(group));
        }
        self.run("delete queue", &unlink).await
    }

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
