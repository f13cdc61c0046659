//! Builds the commands that add messages to a queue, and passes them to the [`Sender`]. Never creates a queue.
//!
//! A plain publish is one `XADD`. In a cluster, it is a script that records the publish in one of the
//! [`PublishRecords`]. A delayed message waits in a sorted set, until a fetch moves it to the stream.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use redis::{Cmd, cmd};
use uuid::Uuid;

use super::message::{self, Fields, ForeignFields};
use super::names::Stream;
use super::queue::Queue;
use super::scripts;
use crate::broker::{Once, Published};
use crate::clock::{Clock, SystemClock};
use crate::codec::queue::is_dead_letter_queue;
use crate::drivers::redis::client::errors::Reply;
use crate::drivers::redis::client::lua::milliseconds;
use crate::drivers::redis::client::sender::{PublishCommand, Sender};
use crate::drivers::shared::publishing::size::check_size;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::json;

/// The limit for the fields of an entry in a stream. No setting raises it.
const MAX_ENTRY_BYTES: usize = 1 << 30;

/// How long a [`Record`] is reused. Its key must still exist then, and `publish_in_cluster.lua` keeps it for 10 s.
const RECORD_REUSE: Duration = Duration::from_secs(5);

pub(super) struct Publisher {
    sender: Sender,
    /// Only a cluster has them.
    records: Option<PublishRecords>,
}

impl Publisher {
    pub(super) fn new(timeout: Option<Duration>, in_cluster: bool) -> Self {
        Self { sender: Sender::new(timeout), records: in_cluster.then(PublishRecords::new) }
    }

    pub(super) async fn publish(&self, queue: &Queue, message: &Message, delay: Duration) -> Result<()> {
        let (restored, properties) = (restore(queue, message)?, json::write(message)?);
        let fields = fields(queue, message, restored.as_ref(), properties.as_deref())?;
        if !delay.is_zero() {
            return self.publish_after(queue, &fields, delay).await;
        }
        let (stream, mut add) = (&queue.stream, Cmd::new());
        let Some(records) = &self.records else {
            add.arg("XADD").arg(&stream.key).arg("NOMKSTREAM").arg("*").arg(&fields);
            return self.add(queue, &add, false).await;
        };
        let record = records.take(stream);
        add.arg("EVAL").arg(&*scripts::PUBLISH_IN_CLUSTER).arg(1).arg(&stream.key);
        add.arg(&record.key).arg(record.is_new).arg(Uuid::new_v4().to_string()).arg(&fields);
        self.add(queue, &add, true).await?;
        records.free(stream, record);
        Ok(())
    }

    pub(super) async fn publish_once(
        &self,
        queue: &Queue,
        message: &Message,
        once: &Once,
    ) -> Result<Published> {
        let (restored, properties) = (restore(queue, message)?, json::write(message)?);
        let (stream, mut add) = (&queue.stream, cmd("EVAL"));
        let keys = [stream.delayed(), stream.key.clone(), stream.signal(), stream.keys(), stream.owner()];
        add.arg(&*scripts::PUBLISH_ONCE).arg(keys.len()).arg(&keys[..]);
        add.arg(Uuid::new_v4().to_string()).arg(milliseconds(once.delay()));
        add.arg(once.key()).arg(once.window().as_millis().to_string());
        add.arg(fields(queue, message, restored.as_ref(), properties.as_deref())?);
        // A repeated call would report the message as a duplicate of itself.
        let publish = PublishCommand { key: &stream.key, command: &add, may_repeat: false };
        self.sender.send_once(&queue.connection, publish).await.map_err(|error| queue.explain(error))
    }

    /// Adds a message to the streams of all subscribers. `topic` is the queue with the name of the topic.
    pub(super) async fn broadcast(&self, topic: &Queue, message: &Message) -> Result<()> {
        let (restored, properties) = (message::restore(message)?, json::write(message)?);
        let mut add = cmd("EVAL");
        add.arg(&*scripts::BROADCAST).arg(1).arg(topic.stream.subscribers());
        add.arg(fields(topic, message, restored.as_ref(), properties.as_deref())?);
        self.add(topic, &add, false).await
    }

    async fn publish_after(&self, queue: &Queue, fields: &[(&[u8], &[u8])], delay: Duration) -> Result<()> {
        let (stream, unique) = (&queue.stream, Uuid::new_v4().to_string());
        let script = |keys: &[String]| {
            let mut add = cmd("EVAL");
            add.arg(&*scripts::PUBLISH_AFTER).arg(keys.len()).arg(keys);
            add.arg(&unique).arg(milliseconds(delay)).arg(fields);
            add
        };
        let command = script(&[stream.delayed(), stream.key.clone(), stream.signal(), stream.owner()]);
        let publish = PublishCommand { key: &stream.key, command: &command, may_repeat: false };
        match self.sender.send_with(&queue.connection, publish, false).await {
            // While the slot moves, each command can have only one key.
            Err(error) if Reply::of(&error).is_some_and(|reply| reply.has(&["TRYAGAIN"])) => {
                if !queue.run::<bool>("find queue", cmd("EXISTS").arg(&stream.key)).await? {
                    return Err(queue.explain(Error::new(ErrorKind::Unroutable, "publish")));
                }
                Box::pin(self.add(queue, &script(&[stream.delayed()]), false)).await
            }
            sent => sent.map(drop).map_err(|error| queue.explain(error)),
        }
    }

    /// Publishes a message for the group of `queue` only.
    pub(super) async fn republish(&self, queue: &Queue, message: &Message) -> Result<()> {
        let fields = restore(queue, message)?.map_or_else(|| message::copy(message, 1, 0), Ok)?;
        self.add(queue, queue.script(&scripts::REPUBLISH).arg(message::arguments(&fields)), false).await
    }

    async fn add(&self, queue: &Queue, command: &Cmd, may_repeat: bool) -> Result<()> {
        let publish = PublishCommand { key: &queue.stream.key, command, may_repeat };
        self.sender.send(&queue.connection, publish).await.map_err(|error| queue.explain(error))
    }
}

/// Returns the names and values for the entry of a message, unless they are too large.
fn fields<'a>(
    queue: &Queue,
    message: &'a Message,
    restored: Option<&'a Fields>,
    properties: Option<&'a str>,
) -> Result<Vec<(&'a [u8], &'a [u8])>> {
    let mut fields = vec![(&b"id"[..], message.id().as_bytes()), (b"body", message.body())];
    fields.extend(properties.map(|properties| (&b"properties"[..], properties.as_bytes())));
    let fields = restored.map_or(fields, message::arguments);
    let size = fields.iter().map(|(_, value)| value.len()).sum();
    check_size(
        "publish",
        size,
        MAX_ENTRY_BYTES,
        "send a smaller message, because Redis does not support larger stream entries",
    )
    .map_err(|error| queue.explain(error))?;
    Ok(fields)
}

/// Returns the original fields of another program's message that a redrive, a move or an import publishes again. In a
/// dead-letter queue, it needs those of windlass, too. `None` if the usual fields apply.
fn restore(queue: &Queue, message: &Message) -> Result<Option<Fields>> {
    if message.is_copy() && is_dead_letter_queue(&queue.name) && ForeignFields::of(message).is_some() {
        return message::copy(message, 1, 0).map(Some);
    }
    message::restore(message)
}

/// A key that serves one publish at a time.
struct Record {
    key: String,
    /// True if no server has this key yet.
    is_new: bool,
    /// The start of the [`Period`] to which the key belongs.
    period: Instant,
}

/// A pool of the keys in which a cluster records the publishes in flight, so that a repeated call adds no duplicate.
///
/// The key of a confirmed publish is used again, so their number follows the publishes in flight, and not the
/// throughput.
struct PublishRecords(Mutex<Period>);

/// The keys that were first used since `start`. All are dropped after [`RECORD_REUSE`].
struct Period {
    start: Instant,
    /// The free keys, by the key of their stream.
    free: HashMap<String, Vec<String>>,
}

impl PublishRecords {
    pub(super) fn new() -> Self {
        Self(Mutex::new(Period { start: SystemClock.now(), free: HashMap::new() }))
    }

    fn period(&self) -> MutexGuard<'_, Period> {
        self.0.lock()
    }

    fn take(&self, stream: &Stream) -> Record {
        let (mut period, now) = (self.period(), SystemClock.now());
        if now - period.start >= RECORD_REUSE {
            *period = Period { start: now, free: HashMap::new() };
        }
        let free = period.free.get_mut(&stream.key).and_then(Vec::pop);
        let is_new = free.is_none();
        let key = free.unwrap_or_else(|| format!("{}.{}", stream.delayed(), Uuid::new_v4()));
        Record { key, is_new, period: period.start }
    }

    /// Frees the key of a confirmed publish. After any other, a late command could still overwrite the key.
    fn free(&self, stream: &Stream, record: Record) {
        let mut period = self.period();
        if record.period == period.start {
            period.free.entry(stream.key.clone()).or_default().push(record.key);
        }
    }
}
