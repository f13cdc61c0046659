use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use redis::cmd;
use rmp::decode::{read_array_len, read_str_len};

use super::connection::Connection;
use super::queue::{Entry, Queue, milliseconds};
use crate::engine::{Action, Driver, json};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::{dead_letter_queue, missing};
use crate::source::Capabilities;

const ACK: &str = include_str!("ack.lua");
const FETCH: &str = concat!(include_str!("queue.lua"), include_str!("sweep.lua"), include_str!("fetch.lua"));
const SETTLE: &str = concat!(include_str!("queue.lua"), include_str!("settle.lua"));

/// The longest wait of the server for a message, in milliseconds. Then the engine polls anyway.
const LONGEST_BLOCK: u32 = 100;

/// The number of deliveries that one script settles. The server does nothing else meanwhile.
const BATCH: usize = 1_000;

/// Fetches and settles the messages of one queue.
///
/// Each delivery of a message is a new entry of the stream. An action on an earlier entry finds nothing, and changes
/// nothing.
pub(super) struct RedisDriver {
    queue: Queue,
    /// A connection that waits for a message answers nothing else.
    waiting: Connection,
    lease: Duration,
    /// The name of the consumer is its lease in milliseconds. So all consumers know the lease of each delivery.
    consumer: String,
}

impl RedisDriver {
    pub(super) fn new(queue: Queue, waiting: Connection, lease: Duration) -> Self {
        Self { queue, waiting, lease, consumer: milliseconds(lease).to_string() }
    }

    async fn ack(&self, batch: &[(String, Action)]) -> Result<Vec<Result<()>>> {
        let mut script = self.queue.script(ACK);
        script.arg(batch.iter().map(|(id, _)| id).collect::<Vec<_>>());
        let deleted: Vec<i8> = self.queue.run("settle", &script).await?;
        Ok((0..batch.len()).map(|index| self.result(deleted.get(index).copied().unwrap_or(1))).collect())
    }

    async fn act(&self, batch: &[(String, Action)]) -> Result<Vec<Result<()>>> {
        let mut script = self.queue.script(SETTLE);
        script.arg(&self.consumer);
        for (id, action) in batch {
            let (name, delay, message) = match action {
                Action::Remove => ("remove", 0, None),
                Action::Requeue => ("requeue", 0, None),
                Action::Extend => ("extend", 0, None),
                Action::Retry { message, delay } => ("retry", milliseconds(*delay), Some(message)),
                Action::DeadLetter(message) => ("dead-letter", 0, Some(message)),
            };
            script.arg(name).arg(id).arg(delay);
            match message {
                Some(message) => script
                    .arg(&message.body()[..])
                    .arg(json::write(message)?.unwrap_or_else(|| "{}".into()))
                    .arg(if name == "retry" { message.attempt() } else { 1 }),
                None => script.arg("").arg("").arg(""),
            };
        }
        let results: Vec<i8> = self.queue.run("settle", &script).await?;
        Ok(results.into_iter().map(|result| self.result(result)).collect())
    }

    fn result(&self, result: i8) -> Result<()> {
        match result {
            1 => Ok(()),
            0 => Err(Error::new(ErrorKind::Stale, "settle").with_context("queue", &self.queue.name)),
            _ => Err(missing("dead-letter", &dead_letter_queue(&self.queue.name))),
        }
    }
}

/// Reads one part of the reply to [`FETCH`]. Copies each value, so that a small message does not keep large ones in memory.
fn unpack(mut part: &[u8]) -> Option<Vec<Entry>> {
    fn text(part: &mut &[u8]) -> Option<Vec<u8>> {
        let length = read_str_len(part).ok()? as usize;
        part.split_off(..length).map(<[u8]>::to_vec)
    }
    let entry = |part: &mut &[u8]| {
        read_array_len(part).ok()?;
        let id = String::from_utf8(text(part)?).ok()?;
        let fields = (0..read_array_len(part).ok()? / 2).map(|_| Some((text(part)?, text(part)?.into())));
        Some((id, fields.collect::<Option<_>>()?))
    };
    (0..read_array_len(&mut part).ok()?).map(|_| entry(&mut part)).collect()
}

impl Driver for RedisDriver {
    type Token = String;

    fn queue_name(&self) -> &str {
        &self.queue.name
    }

    fn system(&self) -> &'static str {
        "redis"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities::new().with_lease(Some(self.lease))
    }

    async fn fetch(&self, max: usize) -> Result<Vec<(Message, String)>> {
        self.fetch_within(max, usize::MAX).await
    }

    async fn fetch_within(&self, max: usize, bytes: usize) -> Result<Vec<(Message, String)>> {
        let mut script = self.queue.script(FETCH);
        let parts: Vec<Bytes> =
            self.queue.run("receive", script.arg(&self.consumer).arg(max).arg(bytes)).await?;
        let entries: Option<Vec<_>> = parts.iter().map(|part| unpack(part)).collect();
        let entries = entries.ok_or_else(|| {
            let text = "the `cmsgpack` of the server returned invalid data; use Redis 6.2 or later";
            Error::new(ErrorKind::Other, "receive").with_message(text).with_context("queue", &self.queue.name)
        })?;
        Ok(entries.into_iter().flatten().map(|entry| self.queue.message(entry)).collect())
    }

    async fn settle(&self, batch: &[(String, Action)]) -> Result<Vec<Result<()>>> {
        let mut results = Vec::with_capacity(batch.len());
        for part in batch.chunks(BATCH) {
            let acks = part.iter().all(|(_, action)| matches!(action, Action::Remove));
            results.extend(if acks { self.ack(part).await? } else { self.act(part).await? });
        }
        Ok(results)
    }

    async fn wait(&self) {
        let arrival = async {
            let last = self.queue.group("wait", &self.waiting).await?.last_delivered_id;
            let mut read = cmd("XREAD");
            read.arg("COUNT").arg(1).arg("BLOCK").arg(LONGEST_BLOCK);
            read.arg("STREAMS").arg(self.queue.stream()).arg(last);
            self.waiting.run::<()>(&read).await.map_err(|error| self.queue.error("wait", error))
        };
        // Until this connection works again, the engine polls.
        if arrival.await.is_err() {
            pending().await
        }
    }

    async fn close(&self) -> Result<()> {
        self.waiting.close();
        self.queue.connection.close();
        Ok(())
    }
}
