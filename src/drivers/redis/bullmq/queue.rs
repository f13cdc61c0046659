//! A BullMQ queue: names its keys, runs its scripts, and creates, counts and deletes it.
//!
//! All keys start with `<prefix>:<name>:`. A script gets the `meta` key, and derives the others from it, as `base.lua`
//! describes.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use redis::{Cmd, FromRedisValue, cmd};

use super::scripts;
use crate::broker::QueueStats;
use crate::codec::queue::{dead_letter_queue, missing};
use crate::drivers::redis::client::connection::Connection;
use crate::drivers::redis::client::errors::{Reply, is_denial, is_worth_repeating, may_be_transient};
use crate::drivers::redis::client::listener::FALLBACK_POLL_INTERVAL;
use crate::engine::SourceFacts;
use crate::error::{Error, ErrorKind, Result};
use crate::source::{Capabilities, Destination};

/// The jobs of a queue that a name stands for.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Part {
    /// The queue itself, such as `orders`.
    All,
    /// Its failed jobs, such as `orders.dlq`.
    Failed,
}

/// A queue of BullMQ, with the connection that reaches it.
#[derive(Clone)]
pub(super) struct Queue {
    pub(super) connection: Arc<Connection>,
    pub(super) name: String,
    pub(super) part: Part,
    /// The prefix of the URL.
    pub(super) prefix: String,
    /// The key whose existence stands for that of the queue, such as `bull:orders:meta`.
    pub(super) meta: String,
    pub(super) lease: Duration,
    /// True if the source discards dead letters, so that a job is deleted when it fails, as with `removeOnFail`.
    pub(super) removes_failed_jobs: bool,
}

impl Queue {
    pub(super) fn key(&self, suffix: &str) -> String {
        format!("{}:{}:{suffix}", self.prefix, self.name)
    }

    /// Returns an error if BullMQ cannot use this name.
    pub(super) fn check_name(&self, operation: &'static str, in_cluster: bool) -> Result<()> {
        let tag = self.meta.split_once('{').and_then(|(_, rest)| rest.split_once('}'));
        let text = if self.name.contains(':') {
            "BullMQ does not allow a colon in a queue name; move the part before the colon to the \
             `prefix` parameter"
        } else if in_cluster && tag.is_none_or(|(tag, _)| tag.is_empty()) {
            "in Redis Cluster, a queue's keys must share a hash slot; put the queue name or the `prefix` in \
             braces, such as `{bull}`"
        } else {
            return Ok(());
        };
        Err(self.explain(Error::new(ErrorKind::Invalid, operation).with_message(text)))
    }

    /// Starts the call of a script. Its last key never exists, so a cluster refuses the call while it moves the slot.
    /// Otherwise, the script would run on the server that has `meta`, and see only a part of the queue.
    pub(super) fn script(&self, script: &str) -> Cmd {
        let mut command = cmd("EVAL");
        match self.part {
            Part::All => command.arg(script).arg(2).arg(&self.meta),
            Part::Failed => command.arg(script).arg(3).arg(&self.meta).arg(self.key("failed")),
        };
        command.arg(self.key("windlass:absent")).take()
    }

    pub(super) async fn run<T: FromRedisValue>(&self, operation: &'static str, command: &Cmd) -> Result<T> {
        self.connection.run(operation, &self.meta, command).await.map_err(|error| self.explain(error))
    }

    /// Runs a script that returns nil if the queue does not exist.
    pub(super) async fn run_or_missing<T: FromRedisValue>(
        &self,
        operation: &'static str,
        command: &Cmd,
    ) -> Result<T> {
        self.run::<Option<T>>(operation, command).await?.ok_or_else(|| missing(operation, &self.name))
    }

    /// Adds the queue to an error, and the advice for BullMQ.
    pub(super) fn explain(&self, error: Error) -> Error {
        let error = match Reply::of(&error) {
            Some(reply) if reply.is_denial() => {
                let text = format!("{reply}; see the permissions in `docs/reference/bullmq.md`");
                error.with_message(text).with_context("keys", self.key("*"))
            }
            Some(reply) if reply.has(&["WRONGTYPE"]) => error.with_message(
                "a Redis key for this queue already exists with the wrong type; choose another queue \
                 name or `prefix`",
            ),
            _ => error,
        };
        let is_transient = may_be_transient(&error);
        error.with_transient(is_transient).with_context("queue", &self.name)
    }

    /// Converts the result that a script returns for one job: `done`, `stale`, `missing`, or the text of a Redis error.
    pub(super) fn outcome(&self, operation: &'static str, reply: &str) -> Result<()> {
        match reply {
            "done" => Ok(()),
            "stale" => Err(self.explain(Error::new(ErrorKind::Stale, operation))),
            "missing" => Err(self.explain(Error::new(ErrorKind::Unroutable, operation))),
            error => Err(self.explain(Reply::new(error).into_error(operation))),
        }
    }

    /// Returns the place of a job that has failed permanently.
    pub(super) fn dead_letter_destination(&self) -> Destination {
        match self.removes_failed_jobs {
            true => Destination::Discarded,
            false => Destination::Queue(dead_letter_queue(&self.name)),
        }
    }

    /// Returns the facts that the sources of both parts share.
    pub(super) fn facts(&self) -> SourceFacts {
        SourceFacts {
            is_worth_repeating,
            poll_interval: FALLBACK_POLL_INTERVAL,
            needs_checks: true,
            lost_connections: self.connection.lost_connections(),
            ..SourceFacts::new("bullmq", Capabilities::new().with_lease(Some(self.lease)))
        }
    }

    /// Creates the queue if it is missing, with BullMQ's default for the number of events.
    pub(super) async fn create(&self) -> Result<()> {
        self.run("create queue", cmd("HSETNX").arg(&self.meta).arg("opts.maxLenEvents").arg(10_000)).await
    }

    pub(super) async fn delete(&self) -> Result<()> {
        // Each call deletes a part of the queue, and returns true when nothing is left.
        while !self.run::<bool>("delete queue", &self.script(&scripts::DELETE)).await? {}
        Ok(())
    }

    pub(super) async fn count(&self) -> Result<QueueStats> {
        let (ready, delayed, active, failed) =
            self.run_or_missing("stats", &self.script(&scripts::COUNT)).await?;
        Ok(match self.part {
            Part::All => QueueStats { ready, delayed: Some(delayed), in_flight: Some(active) },
            Part::Failed => QueueStats { ready: failed, ..QueueStats::default() },
        })
    }

    /// Returns the ids of the next failed jobs, and the score after which to go on. Returns neither at the end.
    pub(super) async fn failed_after(
        &self,
        operation: &'static str,
        score: Option<String>,
    ) -> Result<(Vec<Bytes>, Option<String>)> {
        self.run_or_missing(
            operation,
            self.script(&scripts::FAILED_PAGE).arg(score.as_deref().unwrap_or("-inf")),
        )
        .await
    }

    /// Returns true if the queue exists, and the user may know that.
    pub(super) async fn is_visible(&self, operation: &'static str) -> Result<bool> {
        match self.run(operation, cmd("EXISTS").arg(&self.meta)).await {
            Err(error) if is_denial(&error) => Ok(false),
            exists => exists,
        }
    }

    /// Returns the name of the connection of a worker. BullMQ can append `:w:` and a name.
    pub(super) fn worker_name(&self) -> String {
        format!("{}:{}", self.prefix, STANDARD.encode(&self.name))
    }
}
