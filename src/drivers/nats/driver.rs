//! Fetches and settles the messages of one queue.

use std::collections::HashMap;
use std::future::pending;
use std::iter::once;
use std::ptr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::join_all;

use super::LOG;
use super::api::Api;
use super::connection::{Reply, Session};
use super::message::{self, Place};
use super::names::{self, Names, redrive_queue};
use super::parts;
use super::pull::{LONG_WAIT, Puller};
use super::queues::Queue;
use super::wire::{self, Frame};
use crate::clock::{Clock, LONGEST_WAIT, SystemClock, after, within};
use crate::drivers::common::driver::{BuiltinDriver, Credit, Fetch, SourceFacts};
use crate::drivers::common::reconnect::Reconnecting;
use crate::engine::Action;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::queue::missing;
use crate::source::{Capabilities, DeadLetter};

/// The time for which a fetch waits for a message. It is short, because a release waits for the fetch, and a message
/// that arrives meanwhile loses an attempt. After an empty fetch, the source waits without taking a message.
const WAIT: Duration = Duration::from_millis(200);

/// The first version of the server that keeps a redelivery, and its count, if a request has no room for it.
const WATCHING_SINCE: [u32; 3] = [2, 10, 16];

/// The time for which an ordered source only fetches, after it has found unacked messages.
const UNACKED_INTERVAL: Duration = Duration::from_secs(5);

/// The time between two looks at an empty redrive queue, and the time for which each one holds up the main queue.
const REDRIVE_INTERVAL: Duration = Duration::from_secs(1);
const REDRIVE_WAIT: Duration = Duration::from_millis(10);

/// The time limit for a batch of settlements.
const SETTLE_LIMIT: Duration = Duration::from_secs(6);

const ACK: &[u8] = b"+ACK";

pub(super) struct NatsDriver {
    connection: Reconnecting<Session>,
    names: Names,
    main: Arc<Puller>,
    /// The redrive queue of an existing stream, and the time of the next look at it.
    redriven: Option<(Arc<Puller>, Mutex<Instant>)>,
    /// True if the receiver depends on the order of the messages.
    is_ordered: AtomicBool,
    /// The time at which an ordered source looks for unacked messages again.
    unacked_until: Mutex<Instant>,
}

fn lock(time: &Mutex<Instant>) -> MutexGuard<'_, Instant> {
    time.lock().unwrap_or_else(PoisonError::into_inner)
}

/// One delivery.
pub(super) struct Delivered {
    /// The subject for settlements.
    reply: Bytes,
    /// The sequence in the stream.
    sequence: u64,
    puller: Arc<Puller>,
    /// The [`deletions`](Puller::deletions) when it arrived.
    deletions: u32,
    /// The connection on which it has arrived.
    session: Weak<Session>,
    /// The sequences of its parts, which are deleted after the ack.
    parts: Vec<u64>,
    /// True once the dead-letter queue has a copy. Then each further action only acks the message.
    is_copied: AtomicBool,
}

type Token = Arc<Delivered>;

impl NatsDriver {
    pub(super) async fn new(connection: Reconnecting<Session>, names: Names) -> Result<Self> {
        let session = connection.get().await?;
        let (main, redriven) =
            Box::pin(Queue::open(Api { session: &session, operation: "open" }, &names)).await?;
        let puller = |queue: Queue| Arc::new(Puller::new(&session.options.api_prefix, &queue.consumer));
        let redriven = redriven.map(|queue| (puller(queue), Mutex::new(SystemClock.now())));
        let (main, unacked_until) = (puller(main), Mutex::new(SystemClock.now()));
        Ok(Self { connection, names, main, redriven, is_ordered: false.into(), unacked_until })
    }

    /// Takes a batch from the redrive queue if one is due, or else from the main queue.
    async fn pull(&self, api: Api<'_>, max: usize, bytes: usize) -> Result<(&Arc<Puller>, Vec<Frame>)> {
        if let Some((puller, due)) = &self.redriven {
            let due = || lock(due);
            if *due() <= SystemClock.now() {
                let pulled = puller.pull(api.session, max, bytes, REDRIVE_WAIT).await;
                if pulled.as_ref().is_ok_and(|frames| !frames.is_empty()) {
                    return Ok((puller, pulled?));
                }
                // Also after an error, so that the main queue goes on.
                *due() = after(SystemClock.now(), REDRIVE_INTERVAL);
                if let Err(error) = pulled {
                    let queue = redrive_queue(&self.names.queue, &self.names.group);
                    return Err(explain(api, error, puller, &queue, names::DEFAULT_GROUP).await);
                }
            }
        }
        match self.main.pull(api.session, max, bytes, WAIT).await {
            Ok(frames) => Ok((&self.main, frames)),
            Err(error) => Err(explain(api, error, &self.main, &self.names.queue, &self.names.group).await),
        }
    }

    fn pullers(&self) -> impl Iterator<Item = &Puller> {
        once(&*self.main).chain(self.redriven.as_ref().map(|(puller, _)| &**puller))
    }

    /// Waits until the main queue or the redrive queue may have a message. Returns at once if only fetching is safe.
    async fn watch(&self) -> Result<()> {
        let session = self.connection.get().await?;
        let may_watch = session.server.is_at_least(WATCHING_SINCE) && self.pullers().all(Puller::may_watch);
        if !may_watch || self.could_reorder(&session).await? {
            return Ok(());
        }
        let redrive = async {
            let Some((puller, due)) = &self.redriven else { return pending().await };
            if puller.watch(&session).await? {
                *lock(due) = SystemClock.now();
            }
            Ok(())
        };
        tokio::select! {
            watched = self.main.watch(&session) => watched.map(drop),
            watched = redrive => watched,
        }
    }

    /// Returns true if watching could change an order that the receiver depends on. If several messages return at once,
    /// the server moves the one that ends the wait behind the others.
    async fn could_reorder(&self, session: &Session) -> Result<bool> {
        if !self.is_ordered.load(Ordering::Relaxed) {
            return Ok(false);
        }
        if SystemClock.now() < *lock(&self.unacked_until) {
            return Ok(true);
        }
        let api = Api { session, operation: "wait" };
        for puller in self.pullers() {
            let found = Box::pin(api.consumer(&puller.stream, &puller.consumer)).await;
            if !found
                .as_ref()
                .is_ok_and(|found| found.as_ref().is_some_and(|found| found.num_ack_pending == 0))
            {
                *lock(&self.unacked_until) = after(SystemClock.now(), UNACKED_INTERVAL);
                return found.map(|_| true);
            }
        }
        Ok(false)
    }

    async fn convert(
        &self,
        session: &Arc<Session>,
        puller: &Arc<Puller>,
        frame: Frame,
    ) -> Result<(Message, Token)> {
        let (api, reply) = (Api { session, operation: "receive" }, frame.reply.clone());
        let (deliveries, sequence) = position(&reply)
            .ok_or_else(|| api.error(ErrorKind::Other, "the subject for acks has an unknown form"))?;
        let place = Place { queue: &self.names.queue, stream: &puller.stream, sequence };
        let (message, parts) = parts::read(api, frame, &place, deliveries).await?;
        let (puller, session) = (Arc::clone(puller), Arc::downgrade(session));
        let deletions = puller.deletions.load(Ordering::Relaxed);
        let delivered =
            Delivered { reply, sequence, puller, deletions, session, parts, is_copied: false.into() };
        Ok((message, Arc::new(delivered)))
    }

    /// Returns the last delivered sequence of each stream, if the batch has deliveries of an earlier connection.
    ///
    /// A server that has crashed forgets its latest deliveries. It does not answer an ack for one of them, and older
    /// versions skip all messages before it.
    async fn positions<'a>(api: Api<'_>, batch: &'a [(Token, Action)]) -> Result<HashMap<&'a str, u64>> {
        let mut positions = HashMap::new();
        for (token, _) in batch.iter().filter(|(token, _)| !ptr::eq(token.session.as_ptr(), api.session)) {
            let Puller { stream, consumer, .. } = &*token.puller;
            if !positions.contains_key(stream.as_str()) {
                let found = Box::pin(api.consumer(stream, consumer)).await?;
                positions.insert(stream.as_str(), found.map_or(0, |found| found.delivered.stream_seq));
            }
        }
        Ok(positions)
    }

    async fn finish(&self, api: Api<'_>, token: &Token, started: Started<'_>) -> Result<()> {
        let ack = match started {
            Started::Ack(reply) => reply,
            Started::Other(reply) => return reply.get().await.map(drop),
            Started::DeadLetter(letter) => {
                Box::pin(self.copy(api, letter)).await?;
                token.is_copied.store(true, Ordering::Relaxed);
                api.session.send("settle", token.reply.clone(), b"", ACK)
            }
            Started::Stale => return Err(Error::new(ErrorKind::Stale, "settle")),
            // A nak cannot carry the cause, so the handler would get the message again. The engine keeps it instead.
            Started::Refused => {
                let text = "the dead-letter queue has refused the message";
                return Err(api.error(ErrorKind::Refused, text).with_transient(false));
            }
        };
        ack.get().await?;
        parts::delete(api, &token.puller.stream, &token.parts).await;
        Ok(())
    }

    async fn copy(&self, api: Api<'_>, letter: &Message) -> Result<()> {
        let Names { group, dead_letters, .. } = &self.names;
        let group =
            if self.names.is_dead_letter_queue() { message::group(letter) } else { Some(group.as_str()) };
        let stored = parts::store_copy(api, &names::stream(dead_letters), letter, group).await;
        stored.map_err(|error| match error.kind() {
            ErrorKind::NotFound => missing("dead-letter", dead_letters),
            _ => error.with_context("dead_letter_queue", dead_letters),
        })
    }
}

/// An action that has begun.
enum Started<'a> {
    Ack(Reply<'a>),
    Other(Reply<'a>),
    DeadLetter(&'a Message),
    /// The retry of a dead letter that its queue has refused.
    Refused,
    /// The server has forgotten the delivery.
    Stale,
}

impl<'a> Started<'a> {
    /// Starts an action. The server gets all actions in the order of these calls, except the acks of dead letters.
    fn new(session: &'a Session, token: &Token, action: &'a Action) -> Self {
        let send = |command: &[u8]| session.send("settle", token.reply.clone(), b"", command);
        match action {
            _ if token.is_copied.load(Ordering::Relaxed) => Self::Ack(send(ACK)),
            Action::Remove => Self::Ack(send(ACK)),
            Action::DeadLetter(letter) => Self::DeadLetter(letter),
            Action::Retry { message, .. } if DeadLetter::pending(message).is_some() => Self::Refused,
            Action::Retry { delay, .. } if !delay.is_zero() => {
                let nanoseconds = LONGEST_WAIT.min(*delay).as_nanos();
                Self::Other(send(format!("-NAK {{\"delay\":{nanoseconds}}}").as_bytes()))
            }
            Action::Retry { .. } | Action::Requeue => Self::Other(send(b"-NAK")),
            Action::Extend => Self::Other(send(b"+WPI")),
        }
    }
}

/// Names the stream or the consumer whose deletion has caused the error of a fetch.
async fn explain(api: Api<'_>, error: Error, puller: &Puller, queue: &str, group: &str) -> Error {
    if error.kind() != ErrorKind::NotFound {
        return error;
    }
    let found = Box::pin(Queue::get(api, queue, group)).await;
    let Some(cause) = found.err().filter(|cause| cause.kind() == ErrorKind::NotFound) else { return error };
    puller.deletions.fetch_add(1, Ordering::Relaxed);
    cause
}

/// Returns the number of deliveries and the sequence in the stream, from the subject for acks.
fn position(reply: &[u8]) -> Option<(u32, u64)> {
    let tokens = || reply.split(|byte| *byte == b'.');
    // The longer form has a domain and an account before the stream.
    let mut numbers = tokens().skip(if tokens().count() == 9 { 4 } else { 6 }).map(wire::number::<u64>);
    Some((numbers.next()??.try_into().unwrap_or(u32::MAX), numbers.next()??))
}

impl BuiltinDriver for NatsDriver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        &self.names.queue
    }

    fn facts(&self) -> SourceFacts {
        let lease = self.redriven.iter().fold(self.main.lease, |lease, (puller, _)| lease.min(puller.lease));
        let capabilities = Capabilities::new()
            .with_lease(Some(lease))
            .with_exact_attempts(false)
            .with_retries_overtake(true);
        SourceFacts { poll_interval: LONG_WAIT * 2, ..SourceFacts::new("nats", capabilities) }
    }

    async fn fetch(&self, Fetch { max, bytes }: Fetch) -> Result<Vec<(Message, Token)>> {
        let session = self.connection.get().await?;
        let api = Api { session: &session, operation: "receive" };
        let (puller, frames) = self.pull(api, max, bytes).await?;
        let mut messages = Vec::with_capacity(frames.len());
        for frame in frames {
            match self.convert(&session, puller, frame).await {
                Ok(message) => messages.push(message),
                Err(error) => tracing::warn!(
                    target: LOG, queue = self.names.queue, error = %Escaped(Chain(&error)),
                    "cannot read a message; it returns when its lease ends"
                ),
            }
        }
        Ok(messages)
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        let session = self.connection.get().await?;
        let api = Api { session: &session, operation: "settle" };
        let positions = Self::positions(api, batch).await?;
        let all = batch.iter().map(|(token, action)| {
            let is_forgotten =
                positions.get(token.puller.stream.as_str()).is_some_and(|last| *last < token.sequence)
                    || token.deletions != token.puller.deletions.load(Ordering::Relaxed);
            let started = if is_forgotten { Started::Stale } else { Started::new(&session, token, action) };
            self.finish(api, token, started)
        });
        let results = within(&SystemClock, SETTLE_LIMIT, join_all(all)).await;
        let results = results.ok_or_else(|| Error::new(ErrorKind::Timeout, "settle"))?;
        // A delivery outlives its connection, so the engine can repeat the batch on a new one.
        let mut errors = results.iter().filter_map(|result| result.as_ref().err());
        match errors.find(|error| error.kind() == ErrorKind::Disconnected) {
            Some(error) => Err(error.clone()),
            None => Ok(results),
        }
    }

    /// Needs no pause after an error, because each fetch waits for messages, and reports a fault that lasts.
    async fn wait(&self) {
        if let Err(error) = self.watch().await {
            let (queue, error) = (&self.names.queue, Chain(&error));
            tracing::debug!(target: LOG, queue, error = %Escaped(&error), "cannot wait for messages; fetching instead");
        }
    }

    async fn prefetch(&self, Credit { limits, .. }: Credit) -> Result<()> {
        self.is_ordered.store(limits.ordered, Ordering::Relaxed);
        Ok(())
    }

    async fn close(&self) -> Result<()> {
        self.connection.close();
        Ok(())
    }
}

#[test]
fn both_forms_of_the_subject_for_acks_are_read() {
    for start in ["$JS.ACK.orders.windlass", "$JS.ACK._.hash.orders.windlass"] {
        assert_eq!(position(format!("{start}.3.70.9.1700000000.0").as_bytes()), Some((3, 70)));
    }
    assert_eq!(position(b"_INBOX.1"), None);
}
