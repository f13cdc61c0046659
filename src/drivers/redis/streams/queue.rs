//! A queue as one consumer group sees it: builds and runs its script calls, and creates, converts and deletes it.
//!
//! Acks delete entries only from a stream that `create_queue` has created, or whose `trim` key allows it. The exception
//! is a stream that reappears after a loss of data, if a running source had the only group of that queue.
//!
//! `scripts/keyed/state.lua` has the design of keyed queues. The methods that count and read messages are in `browse`.

use std::sync::Arc;
use std::time::Duration;

use redis::streams::{StreamInfoGroup, StreamInfoGroupsReply};
use redis::{Cmd, FromRedisValue, cmd};

use super::names::{DEFAULT_GROUP, Stream};
use super::{LOG, scripts};
use crate::clock::{Clock, SystemClock, after};
use crate::codec::queue::{missing, taken};
use crate::drivers::redis::client::connection::Connection;
use crate::drivers::redis::client::errors::{Reply, is_denial, may_be_transient};
use crate::drivers::redis::client::lua::milliseconds;
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::source::Body;

const CONVERT: &str = "convert queue";

const CONVERT_SHARED: &str = "cannot convert a stream that has consumer groups other than `windlass` or was created \
                      by another application; create a new keyed queue, and move the messages to it";
const CONVERT_BUSY: &str = "the queue was not converted, because messages were still in flight; stop the consumers, \
                    or try again with a longer `lease_ms` in the URL";

/// The pause while a conversion waits for the messages in flight.
const CONVERT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The keys and settings of a queue, with the connection on which to reach it. Holds no state.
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
    /// True for the source that has claimed the queue, or subscribed with it.
    pub(super) is_owner: bool,
}

impl Queue {
    /// Returns the command that runs a script, with the keys and the arguments of `queue.lua`.
    ///
    /// The scripts address these keys by position, and `claimed.lua` expects the owner last. `ARGV[1]` to `ARGV[3]` are the
    /// group, the lease in milliseconds, and 1 for `Body::Standard`. So the arguments that a caller adds start at `ARGV[4]`.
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
            stream.expired(group),
            stream.swept(group),
            stream.limit(),
            stream.failures(group),
            stream.owner(),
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

    /// Returns the name of the consumer, as `queue.lua` forms it.
    pub(super) fn consumer(&self) -> String {
        let prefix = if self.group == DEFAULT_GROUP { "" } else { "windlass:" };
        format!("{prefix}{}", milliseconds(self.lease))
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

    /// Adds the queue to an error, and translates the errors `CLAIMED` and `KEYED` that the scripts raise.
    pub(super) fn explain(&self, error: Error) -> Error {
        let Stream { key, prefix, .. } = &self.stream;
        let error = match error.kind() {
            ErrorKind::NotFound if Reply::of(&error).is_some() => {
                return missing(error.operation(), &self.name);
            }
            _ if Reply::of(&error).is_some_and(|reply| reply.text().starts_with("CLAIMED ")) => {
                // An open source continues when the owner has left.
                let is_transient = !matches!(error.operation(), "open" | "create queue");
                return taken(error.operation(), &self.name).with_transient(is_transient);
            }
            _ if Reply::of(&error).is_some_and(|reply| reply.text().starts_with("KEYED ")) => {
                let text = format!(
                    "queue {:?} is keyed, so it supports only the default consumer group; remove the \
                     `group` option",
                    self.name
                );
                return Error::new(ErrorKind::Unsupported, error.operation()).with_message(text);
            }
            _ if is_denial(&error) => error.with_context("keys", format!("{key} and {prefix}.*")),
            _ => error,
        };
        let is_transient = may_be_transient(&error);
        error.with_transient(is_transient).with_context("queue", &self.name)
    }

    pub(super) async fn groups(&self, operation: &'static str) -> Result<Vec<StreamInfoGroup>> {
        let reply: StreamInfoGroupsReply =
            self.run(operation, cmd("XINFO").arg("GROUPS").arg(&self.stream.key)).await?;
        Ok(reply.groups)
    }

    /// Creates the queue and its dead-letter queue if they are missing.
    pub(super) async fn create(&self) -> Result<()> {
        let keys =
            [self.dead_letters.clone()].into_iter().chain(self.stream.keyed()).chain([self.stream.owner()]);
        let create = self.short_script(&scripts::CREATE, &Vec::from_iter(keys));
        let is_foreign = match self.run("create queue", &create).await {
            Err(error) if is_denial(&error) => return self.create_unchecked().await,
            created => created?,
        };
        if is_foreign {
            self.warn_of_growth();
        }
        Ok(())
    }

    /// Creates both streams for a user who may not look at existing ones.
    async fn create_unchecked(&self) -> Result<()> {
        self.create_group(&self.dead_letters, &["0", "MKSTREAM"]).await?;
        // No group can start at this id. The server says so only after it has found the stream.
        match self.create_group(&self.stream.key, &["invalid"]).await {
            // The group would mark this stream as ours, so that is left to the first source.
            Err(error) if Reply::of(&error).is_some_and(|reply| reply.says(&["Invalid stream ID"])) => Ok(()),
            Err(error) if Reply::of(&error).is_none() => Err(error),
            // Any other reply is taken to mean that the stream is missing.
            _ => self.create_group(&self.stream.key, &["0", "MKSTREAM"]).await,
        }
    }

    /// Creates the default group, unless it exists.
    async fn create_group(&self, key: &str, arguments: &[&str]) -> Result<()> {
        let create = cmd("XGROUP").arg(&["CREATE", key, DEFAULT_GROUP]).arg(arguments).take();
        match self.run("create queue", &create).await {
            Err(error) if Reply::of(&error).is_some_and(|reply| reply.has(&["BUSYGROUP"])) => Ok(()),
            created => created,
        }
    }

    pub(super) fn warn_of_growth(&self) {
        let key = self.stream.trim();
        tracing::warn!(
            target: LOG, queue = self.name, key = key.as_str(),
            "the stream will keep growing, because it was not created by `create_queue`; trim it yourself, \
             or run `SET {key} yes` to let windlass delete acked entries",
            key = Escaped(&key)
        );
    }

    /// Returns an error if the stream keeps its entries for other programs.
    async fn check_deletion(&self) -> Result<()> {
        // The first flag is `is_own`: windlass may delete the acked entries of this stream.
        match self.run::<(bool, bool)>("delete queue", &self.short_script(&scripts::OWNER, &[])).await {
            Ok((false, _)) => Err(Error::new(ErrorKind::Unsupported, "delete queue").with_message(format!(
                "other applications may read the stream {:?}, so windlass will not delete it; to allow that, \
                 run `SET {} yes`",
                self.stream.key,
                self.stream.trim()
            ))),
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Deletes the stream and its other keys, but not its dead-letter queue.
    pub(super) async fn delete(&self) -> Result<()> {
        self.check_deletion().await?;
        let groups = match self.groups("delete queue").await {
            Err(error) if error.kind() == ErrorKind::NotFound => Vec::new(),
            groups => groups?,
        };
        let (stream, mut unlink) = (&self.stream, cmd("UNLINK"));
        unlink
            .arg(&stream.key)
            .arg(stream.trim())
            .arg(stream.delayed())
            .arg(stream.signal())
            .arg(stream.keys())
            .arg(&stream.keyed())
            .arg(stream.owner());
        for group in groups.iter().map(|group| group.name.as_str()).chain([DEFAULT_GROUP]) {
            unlink.arg(stream.retries(group)).arg(stream.delayed_for(group)).arg(stream.expiring(group));
            unlink.arg(stream.expired(group)).arg(stream.swept(group)).arg(stream.failures(group));
        }
        self.run("delete queue", &unlink).await
    }

    /// Creates a keyed queue unless the queue exists. Returns its limit for each key, or `None` if it is plain.
    pub(super) async fn create_keyed(&self, max_per_key: u32) -> Result<Option<u32>> {
        self.run("create queue", self.script(&scripts::KEYED_CREATE).arg(max_per_key)).await
    }

    pub(super) async fn max_per_key(&self) -> Result<Option<u32>> {
        self.run("find queue", cmd("GET").arg(self.stream.limit())).await
    }

    /// Makes a queue keyed, changes its limit, or makes it plain.
    ///
    /// Waits for up to one lease while a keyed queue has messages in flight, because they would be delivered again.
    pub(super) async fn convert(&self, max_per_key: Option<u32>) -> Result<()> {
        let end = after(SystemClock.now(), self.lease + CONVERT_POLL_INTERVAL);
        let script = self.script(&scripts::KEYED_CONVERT).arg(max_per_key.unwrap_or(0)).take();
        let (kind, text) = loop {
            match &*self.run::<String>(CONVERT, &script).await.map_err(explain_keyed)? {
                "done" => return Ok(()),
                "shared" => break (ErrorKind::Unsupported, CONVERT_SHARED),
                _ if SystemClock.now() >= end => break (ErrorKind::Timeout, CONVERT_BUSY),
                _ => SystemClock.sleep(CONVERT_POLL_INTERVAL).await,
            }
        };
        Err(Error::new(kind, CONVERT).with_message(text).with_context("queue", &self.name))
    }
}

/// Names the further ACL rules of a keyed queue. A server may not say which command a script was denied.
pub(super) fn explain_keyed(error: Error) -> Error {
    let Some(denial) = error.message().filter(|_| is_denial(&error)) else { return error };
    let text = format!("{denial}; keyed queues also need `+hdel +hget +hset +zrange +zrangebylex`");
    error.with_message(text)
}
