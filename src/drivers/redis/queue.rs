use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use redis::streams::{StreamInfoGroup, StreamInfoGroupsReply};
use redis::{Cmd, FromRedisValue, RedisError, cmd};
use uuid::Uuid;

use super::connection::{Connection, classify};
use crate::broker::QueueStats;
use crate::engine::json;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::{dead_letter_queue, missing};

/// The consumer group of all consumers of a queue.
pub(super) const GROUP: &str = "windlass";

const PUBLISH_ONCE: &str = include_str!("publish_once.lua");
const PUBLISH_AFTER: &str = concat!(include_str!("queue.lua"), include_str!("publish_after.lua"));
const SWEEP: &str = concat!(include_str!("queue.lua"), include_str!("sweep.lua"));
const COUNT_DUE: &str =
    concat!(include_str!("queue.lua"), "return redis.call('ZCOUNT', delayed, '-inf', now)");

/// An entry of a stream: its id, and the names and values of its fields.
pub(super) type Entry = (String, Vec<(Vec<u8>, Bytes)>);

/// A queue and its keys.
pub(super) struct Queue {
    pub(super) connection: Arc<Connection>,
    pub(super) name: String,
    /// The stream, the delayed messages, the stream of the dead-letter queue, and a key that exists for 1 s after each
    /// search for expired leases. They have the same hash tag, because a script can use only one slot of a cluster.
    keys: [String; 4],
}

impl Queue {
    pub(super) fn new(connection: Arc<Connection>, name: &str) -> Self {
        let tagged = |name: &str| match name.strip_suffix(".dlq") {
            Some(origin) => format!("{{{origin}}}.dlq"),
            None => format!("{{{name}}}"),
        };
        let (own, dead_letters) = (tagged(name), tagged(&dead_letter_queue(name)));
        let stream = if own == dead_letters { own.clone() } else { name.to_owned() };
        let keys = [stream, format!("{own}.delayed"), dead_letters, format!("{own}.expiring")];
        Self { connection, name: name.to_owned(), keys }
    }

    pub(super) fn stream(&self) -> &str {
        &self.keys[0]
    }

    /// Returns the command that runs a script with all keys. Its first argument is the consumer group.
    pub(super) fn script(&self, script: &str) -> Cmd {
        let mut command = cmd("EVAL");
        command.arg(script).arg(self.keys.len()).arg(&self.keys).arg(GROUP);
        command
    }

    pub(super) async fn run<T: FromRedisValue>(&self, operation: &'static str, command: &Cmd) -> Result<T> {
        self.connection.run(command).await.map_err(|error| self.error(operation, error))
    }

    pub(super) fn error(&self, operation: &'static str, error: RedisError) -> Error {
        match classify(operation, error) {
            error if error.kind() == ErrorKind::NotFound => missing(operation, &self.name),
            // The connection has worked before, so even a refused login may work again.
            error => error.with_context("queue", &self.name).with_transient(true),
        }
    }

    /// Publishes a message. Does not create the queue.
    pub(super) async fn publish(&self, message: &Message, delay: Duration) -> Result<()> {
        let properties = json::write(message)?;
        let mut fields = vec![&b"id"[..], message.id().as_bytes(), b"body", message.body()];
        if let Some(properties) = &properties {
            fields.extend([b"properties", properties.as_bytes()]);
        }
        let mut add = if !delay.is_zero() {
            let mut add = self.script(PUBLISH_AFTER);
            add.arg(Uuid::new_v4().to_string()).arg(milliseconds(delay));
            add
        } else if self.connection.repeats() {
            let mut add = cmd("EVAL");
            let result = format!("{}.{}", self.keys[1], Uuid::new_v4());
            add.arg(PUBLISH_ONCE).arg(2).arg(self.stream()).arg(result);
            add
        } else {
            let mut add = cmd("XADD");
            add.arg(self.stream()).arg("NOMKSTREAM").arg("*");
            add
        };
        let _permit = self.connection.permit().await.map_err(|error| self.error("publish", error))?;
        match self.connection.run::<Option<String>>(add.arg(fields)).await {
            Ok(Some(_)) => Ok(()),
            Ok(None) => Err(Error::new(ErrorKind::Unroutable, "publish")),
            Err(error) => {
                let is_answered = error.code().is_some();
                let error = self.error("publish", error);
                Err(match error.kind() {
                    // The command was sent.
                    ErrorKind::Disconnected | ErrorKind::Timeout if !is_answered => {
                        Error::new(ErrorKind::Unconfirmed, "publish").with_source(error)
                    }
                    _ => error,
                })
            }
        }
    }

    /// Creates the stream and its group if they are missing.
    pub(super) async fn create(&self) -> Result<()> {
        let mut create = cmd("XGROUP");
        create.arg("CREATE").arg(self.stream()).arg(GROUP).arg(0).arg("MKSTREAM");
        match self.connection.run(&create).await {
            Err(error) if error.code() == Some("BUSYGROUP") => Ok(()),
            created => created.map_err(|error| self.error("create queue", error)),
        }
    }

    pub(super) async fn delete(&self) -> Result<()> {
        let [stream, delayed, _, expiring] = &self.keys;
        self.run("delete queue", cmd("UNLINK").arg(&[stream, delayed, expiring])).await
    }

    /// Moves messages back to the queue when their delay or their lease is over.
    pub(super) async fn sweep(&self, operation: &'static str, lease: Duration) -> Result<()> {
        self.run(operation, self.script(SWEEP).arg(milliseconds(lease))).await
    }

    pub(super) async fn stats(&self) -> Result<QueueStats> {
        let in_flight = self.group("stats", &self.connection).await?.pending as u64;
        let entries: u64 = self.run("stats", cmd("XLEN").arg(self.stream())).await?;
        // Without a consumer, nothing moves them back to the queue.
        let due: u64 = self.run("stats", &self.script(COUNT_DUE)).await?;
        let delayed: u64 = self.run("stats", cmd("ZCARD").arg(&self.keys[1])).await?;
        Ok(QueueStats {
            ready: entries.saturating_sub(in_flight) + due,
            delayed: Some(delayed.saturating_sub(due)),
            in_flight: Some(in_flight),
        })
    }

    /// Returns the state of the consumer group. The entries after `last_delivered_id` are ready.
    pub(super) async fn group(
        &self,
        operation: &'static str,
        connection: &Connection,
    ) -> Result<StreamInfoGroup> {
        let groups = connection.run(cmd("XINFO").arg("GROUPS").arg(self.stream())).await;
        let groups: StreamInfoGroupsReply = groups.map_err(|error| self.error(operation, error))?;
        groups
            .groups
            .into_iter()
            .find(|group| group.name == GROUP)
            .ok_or_else(|| missing(operation, &self.name))
    }

    pub(super) async fn browse(&self, limit: usize) -> Result<Vec<Message>> {
        let last = self.group("browse", &self.connection).await?.last_delivered_id;
        let mut range = cmd("XRANGE");
        range.arg(self.stream()).arg(format!("({last}")).arg("+");
        range.arg("COUNT").arg(limit.min(u32::MAX as usize));
        let entries: Vec<Entry> = self.run("browse", &range).await?;
        Ok(entries.into_iter().map(|entry| self.message(entry).0).collect())
    }

    /// Returns the message of an entry, and the id of the entry.
    pub(super) fn message(&self, (entry, fields): Entry) -> (Message, String) {
        let text = |value: &Bytes| String::from_utf8_lossy(value).into_owned();
        let number = |value: &Bytes| std::str::from_utf8(value).ok()?.parse().ok();
        let (mut id, mut body, mut properties) = (None, Bytes::new(), None);
        let (mut attempt, mut unsettled) = (None, None);
        for (name, value) in fields {
            match &name[..] {
                b"id" => id = Some(text(&value)),
                b"body" => body = value,
                b"properties" => properties = Some(text(&value)),
                b"attempt" => attempt = number(&value),
                b"unsettled" => unsettled = number(&value),
                _ => {}
            }
        }
        let message = Message::identified(id.unwrap_or_else(|| entry.clone()), body)
            .with_attempt(attempt.unwrap_or(1))
            .with_unsettled_deliveries(unsettled.unwrap_or(0));
        (json::received(message, properties.as_deref(), &self.name), entry)
    }
}

/// Rounds up to milliseconds.
pub(super) fn milliseconds(delay: Duration) -> u64 {
    u64::try_from(delay.as_micros().div_ceil(1_000)).unwrap_or(u64::MAX)
}
