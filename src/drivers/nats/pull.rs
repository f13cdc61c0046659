//! Takes batches of messages from one consumer, and waits for its next message.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;

use super::api::Consumer;
use super::connection::{LIMIT, Session};
use super::wire::{self, Frame};
use crate::clock::{Clock, SystemClock};
use crate::error::{Error, ErrorKind, Result};

/// The limit for a batch. The server ends a connection for which 64 MiB wait.
const MAX_BYTES: usize = 8 << 20;

/// The limit for a batch whose size the server does not check, if each message is as large as possible.
const MAX_UNCHECKED_BYTES: usize = 32 << 20;

/// The lowest `max_waiting` for long requests. The server drops one without a reply while all places are taken.
const ENOUGH_PLACES: usize = 100;

/// The pause after the server has refused a request, because it has enough from other clients.
const CROWDED_PAUSE: Duration = Duration::from_millis(25);

/// The longest wait for a message without taking it.
pub(super) const LONG_WAIT: Duration = Duration::from_secs(30);

/// The time between two signs that a long request is still alive. They also make pings unnecessary.
const HEARTBEAT: Duration = Duration::from_secs(3);

/// The header of a status with the number of messages that the request has not got.
const UNFILLED: &str = "Nats-Pending-Messages";

/// A consumer, with the limits that it sets for requests.
pub(super) struct Puller {
    pub(super) stream: String,
    pub(super) consumer: String,
    pub(super) lease: Duration,
    /// The number of times that the consumer was found deleted. Its successor can use the same sequences.
    pub(super) deletions: AtomicU32,
    subject: Bytes,
    max_batch: usize,
    max_bytes: usize,
    max_wait: Duration,
    max_waiting: usize,
    /// True if the server would skip a message for ever, if a request has no room for it.
    skips_large: bool,
}

impl Puller {
    pub(super) fn new(api_prefix: &str, consumer: &Consumer) -> Self {
        let Consumer { name, stream_name, config, .. } = consumer;
        let limit = |value: i64| usize::try_from(value).ok().filter(|value| *value > 0).unwrap_or(usize::MAX);
        Self {
            stream: stream_name.clone(),
            consumer: name.clone(),
            lease: config.lease(),
            deletions: AtomicU32::new(0),
            subject: format!("{api_prefix}.CONSUMER.MSG.NEXT.{stream_name}.{name}").into(),
            // A request that reaches `max_ack_pending` keeps its messages back until it expires.
            max_batch: limit(config.max_batch).min(limit(config.max_ack_pending).div_ceil(4)),
            max_bytes: limit(config.max_bytes).min(MAX_BYTES),
            max_wait: Duration::from_nanos(limit(config.max_expires) as u64),
            max_waiting: limit(config.max_waiting),
            skips_large: config.deliver_policy == "last_per_subject",
        }
    }

    /// Takes the messages that are available. If there are none, waits for up to `wait`.
    pub(super) async fn pull(
        &self,
        session: &Session,
        max: usize,
        bytes: usize,
        wait: Duration,
    ) -> Result<Vec<Frame>> {
        let (max, bytes) = match self.skips_large {
            true => {
                (max.min(MAX_UNCHECKED_BYTES / session.server.max_payload.clamp(1, MAX_UNCHECKED_BYTES)), 0)
            }
            false => (max, bytes.clamp(1, self.max_bytes)),
        };
        match self.request(session, max.min(self.max_batch), bytes, wait).await? {
            (frames, End::TooLarge) if frames.is_empty() => Ok(self.request(session, 1, 0, wait).await?.0),
            (frames, End::Crowded) if frames.is_empty() => {
                SystemClock.sleep(CROWDED_PAUSE).await;
                Ok(frames)
            }
            (frames, _) => Ok(frames),
        }
    }

    /// Returns true if the settings of the consumer allow [`watch`](Self::watch).
    pub(super) fn may_watch(&self) -> bool {
        !self.skips_large && self.max_waiting >= ENOUGH_PLACES
    }

    /// Waits for up to [`LONG_WAIT`], and returns true if a message is available. Cancel safe.
    ///
    /// The request has room for one byte. So the server ends it at the next message, and counts no delivery.
    pub(super) async fn watch(&self, session: &Session) -> Result<bool> {
        let expires = LONG_WAIT.min(self.max_wait);
        // The server refuses a request that is shorter than two heartbeats.
        let heartbeat = if expires > HEARTBEAT * 2 { HEARTBEAT } else { Duration::ZERO };
        let request = json!({
            "batch": 1, "max_bytes": 1, "expires": expires.as_nanos() as u64, "idle_heartbeat": heartbeat.as_nanos() as u64,
        });
        let mut replies =
            session.send_for_many("wait", self.subject.clone(), request.to_string().as_bytes(), 1);
        loop {
            let frame = replies.next(HEARTBEAT + LIMIT).await?;
            if !matches!(frame.status(), Some((100, _))) {
                return Ok(matches!(self.end_of(&frame)?, End::TooLarge));
            }
        }
    }

    /// Reads a status, and counts it if the consumer was deleted.
    fn end_of(&self, frame: &Frame) -> Result<End> {
        End::of(frame).inspect_err(|error| {
            self.deletions.fetch_add((error.kind() == ErrorKind::NotFound).into(), Ordering::Relaxed);
        })
    }

    /// Sends one request. With 0 `bytes`, the size has no limit. Returns an error only if no message has arrived.
    async fn request(
        &self,
        session: &Session,
        max: usize,
        bytes: usize,
        wait: Duration,
    ) -> Result<(Vec<Frame>, End)> {
        // Without `expires`, a request to a paused or full consumer would never end.
        let expires = wait.min(self.max_wait).as_nanos() as u64;
        let request = json!({ "batch": max, "max_bytes": bytes, "expires": expires, "no_wait": true });
        let mut replies =
            session.send_for_many("receive", self.subject.clone(), request.to_string().as_bytes(), max);
        let (mut frames, mut expected, mut size, mut end) = (Vec::new(), max, 0, End::Done);
        // The server sends no status after a batch that has exactly the allowed size.
        while frames.len() < expected && (bytes == 0 || size < bytes) {
            let status = match replies.next(LIMIT).await {
                Ok(frame) if !frame.reply.is_empty() => {
                    size += frame.subject.len() + frame.reply.len() + frame.headers.len() + frame.body.len();
                    frames.push(frame);
                    continue;
                }
                Ok(frame) => self.end_of(&frame).map(|end| (end, frame)),
                Err(error) => Err(error),
            };
            match status {
                // In a cluster, the status can overtake messages that are being replicated.
                Ok((reason, frame)) => {
                    let unfilled = frame.header(UNFILLED).and_then(wire::number).unwrap_or(max);
                    (end, expected) = (reason, max.saturating_sub(unfilled));
                }
                Err(error) if frames.is_empty() => return Err(error),
                // The next request meets the same fault.
                Err(_) => break,
            }
        }
        Ok((frames, end))
    }
}

/// The reason for the end of a request.
enum End {
    Done,
    /// The next message exceeds the limit in bytes.
    TooLarge,
    Crowded,
}

impl End {
    fn of(frame: &Frame) -> Result<Self> {
        let error =
            |kind, text| Err(Error::new(kind, "receive").with_message(format!("the server reports: {text}")));
        match frame.status().unwrap_or((0, "a reply without a status")) {
            (408, "Requests Pending") | (409, "Exceeded MaxWaiting") => Ok(Self::Crowded),
            (404 | 408, _) | (409, "Batch Completed" | "Leadership Change") => Ok(Self::Done),
            (409, "Message Size Exceeds MaxBytes") => Ok(Self::TooLarge),
            (409, text @ "Consumer Deleted") => error(ErrorKind::NotFound, text),
            (_, text) => error(ErrorKind::Refused, text),
        }
    }
}
