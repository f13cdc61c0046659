//! Sends the pull requests (`CONSUMER.MSG.NEXT`) of one consumer, to fetch a batch or to wait for the next message.
//!
//! The size of a batch in bytes usually has four limits: the engine's, the consumer's, the measured throughput of
//! the link, and the [`Budget`] that `pool` gives the source on its connection.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;

use super::api::ConsumerConfig;
use super::connection::{REPLY_TIMEOUT, Session};
use super::durable::{Durable, repair_subjects};
use super::wire::{self, Frame};
use crate::clock::{Clock, SystemClock};
use crate::engine::Fetch;
use crate::error::{Error, ErrorKind, Result};

/// The limit for a batch. The server ends a connection for which 64 MiB wait.
const MAX_BYTES: usize = 8 << 20;

/// The limit for a batch until the speed of the link is known, on the slowest links, and on a shared connection.
const MIN_BYTES: usize = 256 << 10;

/// The time in which a batch should arrive. Its leases run meanwhile, and settlements wait behind it.
const TRANSFER_TIME: Duration = Duration::from_secs(2);

/// The limit for a batch whose size the server does not check, if each message is as large as possible.
const MAX_UNCHECKED_BYTES: usize = 32 << 20;

/// The limit for a batch of a busy source on a shared connection. All its sources together stay below the server's limit.
const MAX_SHARED_BYTES: usize = 4 << 20;

/// The lowest `max_waiting` for long requests. The server drops one without a reply while that many are waiting.
const MIN_MAX_WAITING: usize = 100;

/// The pause after the server has refused a request, because it has enough from other clients.
const MAX_WAITING_DELAY: Duration = Duration::from_millis(25);

/// The expiry of the long request in [`Puller::watch`].
pub(super) const LONG_WAIT: Duration = Duration::from_secs(30);

/// The `idle_heartbeat` of a long request. Heartbeats also make pings unnecessary.
const HEARTBEAT: Duration = Duration::from_secs(3);

/// The header of a status with the number of messages that the request has not got.
const PENDING_MESSAGES: &str = "Nats-Pending-Messages";

/// The share of its connection that a batch may take.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Budget {
    /// The source is quiet, and shares its connection.
    Quiet,
    /// The source is busy, but could not open a connection of its own.
    BusyShared,
    /// The source has the connection to itself.
    Dedicated,
}

impl Budget {
    /// Returns the limit for a batch. Only [`Quiet`](Self::Quiet) also applies it to a single large message.
    fn bytes(self) -> usize {
        match self {
            Self::Quiet => MIN_BYTES,
            Self::BusyShared => MAX_SHARED_BYTES,
            Self::Dedicated => MAX_UNCHECKED_BYTES,
        }
    }
}

/// The result of a pull.
pub(super) enum Pulled {
    /// A batch for which [`Budget::Quiet`] is enough.
    Small(Vec<Frame>),
    /// A batch that has reached that budget or its own limit in bytes, or had no such limit. The source then counts as busy.
    Large(Vec<Frame>),
    /// No message was taken, because the next batch needs more than [`Budget::Quiet`].
    OverBudget,
}

/// The limits that a consumer sets for requests.
struct Limits {
    batch: usize,
    bytes: usize,
    wait: Duration,
    waiting: usize,
    /// True if the server would skip a message for ever, if a request has no room for it.
    skips_large: bool,
}

impl Limits {
    fn of(config: &ConsumerConfig) -> Self {
        let limit = |value: i64| usize::try_from(value).ok().filter(|value| *value > 0).unwrap_or(usize::MAX);
        Self {
            // A request that reaches `max_ack_pending` keeps its messages back until it expires.
            batch: limit(config.max_batch).min(limit(config.max_ack_pending).div_ceil(4)),
            bytes: limit(config.max_bytes),
            wait: Duration::from_nanos(limit(config.max_expires) as u64),
            waiting: limit(config.max_waiting),
            skips_large: config.deliver_policy == "last_per_subject",
        }
    }
}

/// Sends the requests for the messages of a consumer.
pub(super) struct Puller {
    pub(super) durable: Durable,
    subject: Bytes,
    /// The number of bytes that the link has been seen to carry in the [`TRANSFER_TIME`].
    capacity: AtomicUsize,
}

impl Puller {
    pub(super) fn new(api_prefix: &str, durable: Durable) -> Self {
        let subject = format!("{api_prefix}.CONSUMER.MSG.NEXT.{}.{}", durable.stream, durable.name).into();
        Self { durable, subject, capacity: AtomicUsize::new(MIN_BYTES) }
    }

    /// Returns the limits from the cached consumer info.
    fn limits(&self) -> Limits {
        Limits::of(&self.durable.known().config)
    }

    /// Returns an error if the user may not ask for messages. The request is invalid, so it takes none.
    pub(super) async fn check_permission(&self, session: &Session) -> Result<()> {
        match session
            .await_reply(REPLY_TIMEOUT, session.send("open", self.subject.clone(), b"", "{").get())
            .await
        {
            Some(Err(error)) if !error.is_transient() => Err(error),
            // The first fetch reports any other fault that lasts.
            _ => Ok(()),
        }
    }

    /// Takes the messages that are available. If there are none, waits for up to `wait`.
    ///
    /// If a redelivery exceeds the limit in bytes, the server moves it behind all other redeliveries. So while there can be
    /// any, the pull of a source that `is_ordered` has only a limit in messages.
    pub(super) async fn pull(
        &self,
        session: &Session,
        budget: Budget,
        Fetch { max, bytes }: Fetch,
        wait: Duration,
        is_ordered: bool,
    ) -> Result<Pulled> {
        let (limits, capacity) = (self.limits(), self.capacity.load(Ordering::Relaxed));
        // 0 `bytes` means no limit. The number of messages must then fit the budget even if each has `max_payload`, and
        // a quiet source needs a larger budget first.
        let (max, bytes) = match limits.skips_large || is_ordered && self.durable.may_redeliver() {
            true if budget == Budget::Quiet => return Ok(Pulled::OverBudget),
            true => (max.min(budget.bytes() / session.server.max_payload.clamp(1, budget.bytes())), 0),
            false => (max, bytes.clamp(1, limits.bytes.min(capacity).min(budget.bytes()))),
        };
        let wait = wait.min(limits.wait);
        let (frames, end) = self.request(session, max.min(limits.batch), bytes, wait).await?;
        Ok(match end {
            End::TooLarge if frames.is_empty() && budget == Budget::Quiet => Pulled::OverBudget,
            // One message exceeds the limit by itself, so it is taken alone, without a limit.
            End::TooLarge if frames.is_empty() => Pulled::Large(self.request(session, 1, 0, wait).await?.0),
            End::TooManyWaiting if frames.is_empty() => {
                SystemClock.sleep(MAX_WAITING_DELAY).await;
                Pulled::Small(frames)
            }
            End::TooLarge => Pulled::Large(frames),
            _ if bytes == 0 || frames.iter().map(Frame::size).sum::<usize>() >= MIN_BYTES => {
                Pulled::Large(frames)
            }
            _ => Pulled::Small(frames),
        })
    }

    /// Returns true if the settings of the consumer allow [`watch`](Self::watch).
    pub(super) fn may_watch(&self) -> bool {
        let limits = self.limits();
        !limits.skips_large && limits.waiting >= MIN_MAX_WAITING && self.durable.fault().is_none()
    }

    /// Waits for up to [`LONG_WAIT`], and returns true if a message is available. Cancel safe.
    ///
    /// The request has room for one byte. So the server ends it at the next message, and counts no delivery.
    pub(super) async fn watch(&self, session: &Session) -> Result<bool> {
        let expires = LONG_WAIT.min(self.limits().wait);
        // The server refuses a request that is shorter than two heartbeats.
        let heartbeat = if expires > HEARTBEAT * 2 { HEARTBEAT } else { Duration::ZERO };
        let request = json!({
            "batch": 1, "max_bytes": 1, "expires": expires.as_nanos() as u64, "idle_heartbeat": heartbeat.as_nanos() as u64,
        });
        let mut replies = session.send_for_many("wait", self.subject.clone(), request.to_string(), 1);
        let end = loop {
            match replies.next(HEARTBEAT + REPLY_TIMEOUT).await {
                // The status 100 is a heartbeat.
                Ok(frame) if matches!(frame.status(), Some((100, _))) => {}
                reply => break reply.and_then(|frame| End::of(&frame)),
            }
        };
        end.map(|end| matches!(end, End::TooLarge)).inspect_err(|_| self.durable.invalidate())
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
        let (expires, began) = (wait.as_nanos() as u64, SystemClock.now());
        let request = json!({ "batch": max, "max_bytes": bytes, "expires": expires, "no_wait": true });
        let mut replies = session.send_for_many("receive", self.subject.clone(), request.to_string(), max);
        let (mut frames, mut expected, mut size, mut end) = (Vec::new(), max, 0, End::Done);
        // The server sends no status after a batch that has exactly the allowed size.
        while frames.len() < expected && (bytes == 0 || size < bytes) {
            let status = match replies.next(REPLY_TIMEOUT).await {
                Ok(mut frame) if !frame.reply.is_empty() => {
                    repair_subjects(&mut frame);
                    size += frame.size();
                    frames.push(frame);
                    continue;
                }
                Ok(frame) => End::of(&frame).map(|end| (end, frame)),
                Err(error) => Err(error),
            };
            match status.inspect_err(|_| self.durable.invalidate()) {
                // In a cluster, the status can overtake messages that are being replicated.
                Ok((reason, frame)) => {
                    let unfilled = frame.header(PENDING_MESSAGES).and_then(wire::number).unwrap_or(max);
                    (end, expected) = (reason, max.saturating_sub(unfilled));
                }
                Err(error) if frames.is_empty() => return Err(error),
                // The next request meets the same fault.
                Err(_) => break,
            }
        }
        let (capacity, took) = (self.capacity.load(Ordering::Relaxed), SystemClock.now() - began);
        self.capacity.store(next_capacity(capacity, size, took), Ordering::Relaxed);
        Ok((frames, end))
    }
}

/// Returns the capacity of a link after a batch of `size` bytes. A small batch proves little, so it grows in steps.
fn next_capacity(capacity: usize, size: usize, took: Duration) -> usize {
    let measured = (size as f64 * TRANSFER_TIME.div_duration_f64(took).min(4.0)) as usize;
    (if took > TRANSFER_TIME { measured } else { measured.max(capacity) }).clamp(MIN_BYTES, MAX_BYTES)
}

/// The reason for the end of a request.
enum End {
    Done,
    /// The next message exceeds the limit in bytes.
    TooLarge,
    /// The consumer has reached its `max_waiting`.
    TooManyWaiting,
}

impl End {
    fn of(frame: &Frame) -> Result<Self> {
        let error =
            |kind, text| Err(Error::new(kind, "receive").with_message(format!("the server reports: {text}")));
        match frame.status().unwrap_or((0, "")) {
            (0, "") => Err(Error::new(ErrorKind::Refused, "receive")
                .with_message("the server's reply to a pull request has no status code")),
            (408, "Requests Pending") | (409, "Exceeded MaxWaiting") => Ok(Self::TooManyWaiting),
            (404 | 408, _) | (409, "Batch Completed" | "Leadership Change" | "Server Shutdown") => {
                Ok(Self::Done)
            }
            (409, "Message Size Exceeds MaxBytes") => Ok(Self::TooLarge),
            (409, text @ "Consumer Deleted") => error(ErrorKind::NotFound, text),
            (_, text) => error(ErrorKind::Refused, text),
        }
    }
}

#[test]
fn batches_grow_on_a_fast_link_and_shrink_on_a_slow_one() {
    let (millisecond, second) = (Duration::from_millis(1), Duration::from_secs(1));
    assert_eq!(next_capacity(MIN_BYTES, MIN_BYTES, millisecond), MIN_BYTES * 4);
    assert_eq!(next_capacity(MAX_BYTES, MAX_BYTES, Duration::ZERO), MAX_BYTES);
    assert_eq!(next_capacity(MAX_BYTES, 0, second), MAX_BYTES);
    assert_eq!(next_capacity(MAX_BYTES, MAX_BYTES, second * 8), MAX_BYTES / 4);
    assert_eq!(next_capacity(MAX_BYTES, 900_000, second * 20), MIN_BYTES);
}
