//! Implements [`Driver`] for one queue.
//!
//! [`NatsDriver`] adapts the engine's calls to a [`Receiver`], which fetches from the queue and from its redrive queue,
//! and waits for their messages. Two child modules work on the receiver's state: [`settle`] sends acks and naks, and
//! [`checker`] runs the periodic check. The pull requests themselves are in `pull`.
//!
//! A *consumer* here is a JetStream consumer. The *redrive queue* holds the redriven messages of a source whose stream has
//! other readers (see `queues`). An idle source *watches*: it sends a long pull request that ends at the next message, but
//! does not take it. `+WPI` is the in-progress ack, which renews a lease. Each redelivery counts as an attempt, so taking
//! a message and requeuing it is not free.

mod checker;
mod settle;

use std::future::pending;
use std::iter::once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;

use self::checker::Checker;
use self::settle::{Settler, is_nak};
use super::api::{Api, Stream};
use super::connection::Session;
use super::durable::{AckMetadata, Durable, Epoch};
use super::errors::lost_exclusive_queue;
use super::message::{Location, is_marker};
use super::names::{DEFAULT_GROUP, Names, redrive_queue};
use super::pool::PooledConnection;
use super::pull::{LONG_WAIT, Pulled, Puller};
use super::queues::{self, Queue, is_private};
use super::wire::Frame;
use super::{LOG, multipart};
use crate::clock::{Clock, SystemClock, after, within};
use crate::codec::queue::taken;
use crate::drivers::shared::facts::BrokerKind;
use crate::engine::{Action, Check, Credit, Driver, Fetch, Findings, SourceFacts};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{Capabilities, Destination, RetryLimits};

/// The time after which a fetch returns, and leaves its transfer to the next one. The engine would requeue the messages
/// of a fetch that takes 10 s, so it would never get one that is too large for that.
const FETCH_TIMEOUT: Duration = Duration::from_secs(8);

/// The time within which the next fetch must continue a transfer. Later, the leases of its messages may have ended.
const RESUME_TIMEOUT: Duration = Duration::from_secs(1);

/// The shortest time between two reads of a consumer that only naks cause.
const NAK_CHECK_GAP: Duration = Duration::from_millis(50);

/// The time for which a fetch waits for a message. It is short, because a release waits for the fetch, and a message
/// that arrives meanwhile loses an attempt. After an empty fetch, the source waits without taking a message.
const FETCH_WAIT: Duration = Duration::from_millis(200);

/// The first version of the server that keeps a redelivery, and its count, if a request has no room for it.
const WATCHING_SINCE: [u32; 3] = [2, 10, 16];

/// The time for which an ordered source only fetches, after it has found unacked messages.
const UNACKED_INTERVAL: Duration = Duration::from_secs(5);

/// The time between two fetches from an empty redrive queue, and the time for which each one holds up the main queue.
const REDRIVE_INTERVAL: Duration = Duration::from_secs(1);
const REDRIVE_WAIT: Duration = Duration::from_millis(10);

/// The time for which the dead letters of an exclusive queue share one search for their queue.
const PREPARED_TIME: Duration = Duration::from_secs(1);

/// The header that takes the place of the body if a consumer has `headers_only`.
const BODY_SIZE: &str = "Nats-Msg-Size";

/// The header of a [per-message TTL](https://docs.nats.io/learn/jetstream/message-ttl): seconds, a duration such as
/// `1h30m`, or `never`.
const TTL_HEADER: &str = "Nats-TTL";

/// The facts that the deliveries of one fetch share.
struct Batch {
    puller: Arc<Puller>,
    /// The connection on which the batch has arrived. After a reconnect, the server may have forgotten it.
    session: Weak<Session>,
    /// The time at which the pull request was sent. The leases count from here.
    asked_at: Instant,
    arrived_at: Instant,
    epoch: Arc<Epoch>,
}

/// One delivery.
pub(super) struct Delivered {
    batch: Arc<Batch>,
    /// Shares its bytes with the message.
    frame: Frame,
    metadata: AckMetadata,
    /// The sequences of its parts, if it is a large copy (see `multipart`). They are deleted after the ack.
    parts: Vec<u64>,
    /// True once the dead-letter queue has a copy. Then each further action only acks the message.
    is_copied: AtomicBool,
    /// The time at which the request for the message, or its last renewal, was sent.
    leased_at: Mutex<Instant>,
}

impl Delivered {
    fn durable(&self) -> &Durable {
        &self.batch.puller.durable
    }

    fn sequence(&self) -> u64 {
        self.metadata.position.stream_seq
    }

    /// Returns true if the consumer was replaced or reset since this delivery, so that it must not be acked.
    fn is_forgotten(&self) -> bool {
        self.batch.epoch.has_forgotten(self.sequence())
    }
}

pub(super) type Token = Arc<Delivered>;

/// The faults that the last check has found outside of the consumers. While one is set, the affected settlements fail.
#[derive(Clone, Default)]
struct Hazards {
    /// Acks would also reach a consumer in [another domain](super::domains). This also stops fetching.
    acks: Option<Error>,
    /// The dead-letter queue would lose messages.
    dead_letters: Option<Error>,
}

/// A running fetch. It owns its state, so that it can outlive one call of [`Driver::fetch`].
type Transfer = BoxFuture<'static, Result<Vec<(Message, Token)>>>;

pub(super) struct NatsDriver {
    connection: Arc<PooledConnection>,
    receiver: Arc<Receiver>,
    checker: Checker,
    /// The transfer that the last fetch has left, and the time at which it is dropped.
    unfinished: Mutex<Option<(Transfer, Instant)>>,
    /// The earliest time at which a nak reads the consumer again, to see if it has got a `max_deliver`.
    next_nak_check: Mutex<Instant>,
    /// True if the last fetch has ended with a redelivery, so that others may wait behind it.
    is_among_requeued: AtomicBool,
}

impl NatsDriver {
    pub(super) async fn new(connection: PooledConnection, names: Names) -> Result<Self> {
        let receiver = Arc::new(Receiver::open(&connection.get().await?, names).await?);
        Ok(Self {
            connection: Arc::new(connection),
            checker: Checker::new(&receiver),
            receiver,
            unfinished: Mutex::default(),
            next_nak_check: Mutex::new(SystemClock.now()),
            is_among_requeued: AtomicBool::new(false),
        })
    }

    /// Starts a fetch, or resumes the unfinished one. Returns no messages if it takes longer than [`FETCH_TIMEOUT`].
    async fn transfer(&self, limits: Fetch) -> Result<Vec<(Message, Token)>> {
        let unfinished = self.unfinished.lock().take().filter(|(_, end)| SystemClock.now() < *end);
        let (mut transfer, is_resumed): (Transfer, _) = match unfinished {
            Some((transfer, _)) => (transfer, true),
            None => {
                // Within the transfer, a slow attempt to connect would look like an empty queue.
                self.connection.get().await?;
                let (connection, receiver) = (Arc::clone(&self.connection), Arc::clone(&self.receiver));
                (Box::pin(async move { receiver.fetch(&connection, limits).await }), false)
            }
        };
        let Some(fetched) = within(&SystemClock, FETCH_TIMEOUT, &mut transfer).await else {
            *self.unfinished.lock() = Some((transfer, after(SystemClock.now(), RESUME_TIMEOUT)));
            return Ok(Vec::new());
        };
        let messages = fetched?;
        // The engine counts the leases from the start of this call, and the server from the start of the transfer.
        if is_resumed && let Some(session) = self.connection.current() {
            for (_, token) in &messages {
                drop(session.send("receive", token.frame.reply.clone(), b"", "+WPI"));
                *token.leased_at.lock() = SystemClock.now();
            }
        }
        let ends_with_redelivery = messages.last().is_some_and(|(last, _)| last.attempt() > 1);
        self.is_among_requeued.store(ends_with_redelivery, Ordering::Relaxed);
        Ok(messages)
    }

    /// Warns if an ordered source requeues messages behind those of an earlier stop.
    ///
    /// The server redelivers in the order of the naks. Taking the others first, as on RabbitMQ, would cost each an attempt.
    fn check_order(&self, batch: &[(Token, Action)]) {
        if self.receiver.is_ordered.load(Ordering::Relaxed)
            && batch.iter().any(|(_, action)| matches!(action, Action::Requeue))
            && self.is_among_requeued.swap(false, Ordering::Relaxed)
        {
            tracing::warn!(
                target: LOG, queue = self.queue_name(),
                "messages may be redelivered out of order: the previous shutdown requeued them, and this shutdown \
                 came before they were all handled; leave more time between restarts, or lower `max_prefetch`"
            );
        }
    }
}

impl Driver for NatsDriver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        &self.receiver.names.queue
    }

    fn dead_letter_destination(&self, _: &Message) -> Destination {
        self.receiver.names.dead_letter_destination()
    }

    fn facts(&self) -> SourceFacts {
        let capabilities = Capabilities::new()
            .with_lease(self.receiver.pullers().map(|puller| puller.durable.lease()).min())
            .with_exact_attempts(BrokerKind::NATS.has_exact_attempts)
            .with_retries_overtake(true);
        SourceFacts {
            retry_limits: RetryLimits { retention: *self.receiver.max_age.lock(), ..RetryLimits::NONE },
            poll_interval: LONG_WAIT * 2,
            needs_checks: true,
            lost_connections: self.connection.lost_connections(),
            ..SourceFacts::new("nats", capabilities)
        }
    }

    /// All errors are transient here. The source could work when it opened, so a permission or a setting may return.
    async fn fetch(&self, limits: Fetch) -> Result<Vec<(Message, Token)>> {
        self.transfer(limits).await.map_err(|error| match error.kind() {
            ErrorKind::Closed => error,
            _ => error.with_transient(true),
        })
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        let (session, now) = (self.connection.get().await?, SystemClock.now());
        self.check_order(batch);
        let checks_naks =
            *self.next_nak_check.lock() <= now && batch.iter().any(|(_, action)| is_nak(action));
        if checks_naks {
            *self.next_nak_check.lock() = after(now, NAK_CHECK_GAP);
        }
        Settler { session: &session, receiver: &self.receiver, checks_naks }.settle(batch).await
    }

    fn is_lost(&self, token: &Token) -> bool {
        token.is_forgotten()
    }

    async fn check(&self, request: Check) -> Result<Findings> {
        self.checker.check(&self.connection.get().await?, &self.receiver, request).await
    }

    async fn wait(&self) {
        if self.unfinished.lock().is_some() {
            return;
        }
        // The messages in flight can be large, and so can their dead letters.
        if !self.receiver.has_deliveries() {
            self.connection.share_if_quiet();
        }
        if let Err(error) = async { self.receiver.watch(&self.connection.get().await?).await }.await {
            let (queue, error) = (self.queue_name(), Chain(&error));
            tracing::debug!(target: LOG, queue, error = %Escaped(&error), "cannot wait for messages; fetching instead");
        }
    }

    async fn prefetch(&self, Credit { count, limits, .. }: Credit) -> Result<()> {
        self.receiver.is_ordered.store(limits.ordered, Ordering::Relaxed);
        if count == 0 {
            // Without credit, the source neither fetches nor watches, so it would miss a change of its consumers.
            self.receiver.pullers().for_each(|puller| puller.durable.invalidate());
            self.unfinished.lock().take();
        }
        Ok(())
    }

    async fn close(&self) -> Result<()> {
        self.connection.close();
        self.unfinished.lock().take();
        Ok(())
    }
}

/// The state of a source that fetching, settling and checking share.
///
/// The engine can run these at the same time. Each lock guards one independent value, and only `prepared_until` is held
/// across an await. Each delivery keeps its [`Puller`] alive, and [`has_deliveries`](Self::has_deliveries) counts those
/// references, so nothing else may keep a clone of `main` or `redriven`.
struct Receiver {
    names: Names,
    main: Arc<Puller>,
    /// The redrive queue of an existing stream.
    redriven: Option<Arc<Puller>>,
    hazards: Mutex<Hazards>,
    /// The `max_age` of the main stream at the last check. A redrive queue has none.
    max_age: Mutex<Option<Duration>>,
    /// True if the caller depends on the order of the messages.
    is_ordered: AtomicBool,
    /// The time of the next fetch from the redrive queue.
    redrive_due: Mutex<Instant>,
    /// The time at which an ordered source checks for unacked messages again.
    unacked_until: Mutex<Instant>,
    /// The time until which the dead-letter queue of an exclusive queue is assumed to exist.
    prepared_until: tokio::sync::Mutex<Instant>,
}

impl Receiver {
    async fn open(session: &Arc<Session>, names: Names) -> Result<Self> {
        let (main, redriven) = Box::pin(Queue::open(Api { session, operation: "open" }, &names)).await?;
        let max_age = Mutex::new(stream_max_age(&main.stream));
        let puller = |Queue { stream, consumer }| {
            // True if the consumer must have the filter that windlass gives it (see `checks::may_fetch`).
            let is_own =
                (is_private(&stream, &consumer.name) || stream.is_claim()) && !names.is_dead_letter_queue();
            Arc::new(Puller::new(&session.options.api_prefix, Durable::new(session, consumer, is_own)))
        };
        let (main, redriven, now) = (puller(main), redriven.map(puller), SystemClock.now());
        Ok(Self {
            names,
            main,
            redriven,
            hazards: Mutex::default(),
            max_age,
            is_ordered: false.into(),
            redrive_due: Mutex::new(now),
            unacked_until: Mutex::new(now),
            prepared_until: now.into(),
        })
    }

    fn pullers(&self) -> impl Iterator<Item = &Arc<Puller>> {
        once(&self.main).chain(&self.redriven)
    }

    /// Returns true while the source has a message, whether in flight or prefetched.
    fn has_deliveries(&self) -> bool {
        self.pullers().any(|puller| Arc::strong_count(puller) > 1)
    }

    /// Creates the dead-letter queue of an exclusive queue. It outlives the owner, so it waits for the first dead letter.
    async fn prepare_dead_letters(&self, api: Api<'_>) -> Result<()> {
        if self.names.exclusive.is_none() || self.names.is_dead_letter_queue() {
            return Ok(());
        }
        let mut until = self.prepared_until.lock().await;
        if *until <= SystemClock.now() {
            Box::pin(queues::create(api, &self.names.dead_letters)).await?;
            *until = after(SystemClock.now(), PREPARED_TIME);
        }
        Ok(())
    }

    /// Takes a batch from the redrive queue if one is due, or else from the main queue.
    async fn fetch(&self, connection: &PooledConnection, limits: Fetch) -> Result<Vec<(Message, Token)>> {
        if let Some(puller) = self.redriven.as_ref().filter(|_| *self.redrive_due.lock() <= SystemClock.now())
        {
            let fetched = self.fetch_from(connection, puller, limits, REDRIVE_WAIT).await;
            if fetched.as_ref().is_ok_and(|messages| !messages.is_empty()) {
                return fetched;
            }
            // Also after an error, so that the main queue goes on.
            *self.redrive_due.lock() = after(SystemClock.now(), REDRIVE_INTERVAL);
            fetched?;
        }
        self.fetch_from(connection, &self.main, limits, FETCH_WAIT).await
    }

    /// Pulls one batch from one consumer, and waits for up to `wait` if it has no message.
    async fn fetch_from(
        &self,
        connection: &PooledConnection,
        puller: &Arc<Puller>,
        limits: Fetch,
        wait: Duration,
    ) -> Result<Vec<(Message, Token)>> {
        let (durable, mut may_repeat) = (&puller.durable, true);
        // Repeats the pull after `OverBudget`, with the larger budget from `note_busy`, and once after a transient refusal.
        let (session, snapshot, asked_at, frames) = loop {
            let (session, budget) = connection.for_pull(&self.names.queue).await?;
            if durable.is_stale(&session) {
                durable.refresh(&session, "receive").await;
            }
            if let Some(fault) = durable.fault().or_else(|| self.hazards.lock().acks.clone()) {
                // An error pauses the source, and so the messages that it already has. A check reports the fault, too.
                if !self.has_deliveries() {
                    return Err(fault);
                }
                SystemClock.sleep(wait).await;
                return Ok(Vec::new());
            }
            let (snapshot, asked_at) = (durable.snapshot(), SystemClock.now());
            match puller.pull(&session, budget, limits, wait, self.is_ordered.load(Ordering::Relaxed)).await {
                Ok(Pulled::Small(frames)) => break (session, snapshot, asked_at, frames),
                Ok(Pulled::Large(frames)) => {
                    connection.note_busy();
                    break (session, snapshot, asked_at, frames);
                }
                Ok(Pulled::OverBudget) => connection.note_busy(),
                // The request can have exceeded a new limit of the consumer.
                Err(error) if error.kind() == ErrorKind::Refused && error.is_transient() && may_repeat => {
                    may_repeat = false;
                }
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    return Err(self.explain(&session, puller).await.unwrap_or(error));
                }
                Err(error) => return Err(error),
            }
        };
        let session = &session;
        let Some(first) = frames.first() else { return Ok(Vec::new()) };
        // A delivery number that was used before means that the consumer was reset or replaced, perhaps with new settings.
        if AckMetadata::of(first).is_some_and(|metadata| snapshot.is_ahead_of(metadata)) {
            durable.refresh(session, "receive").await;
        }
        let epoch = durable.note_deliveries(snapshot, frames.iter().filter_map(AckMetadata::of));
        // A stream that republishes only headers stores such messages, too. So the consumer decides.
        let lacks_body = |frame: &Frame| frame.body.is_empty() && frame.header(BODY_SIZE).is_some();
        if frames.iter().any(lacks_body)
            && let Err(fault) = durable.check_bodies(session).await
        {
            // If a requeue fails, the message returns when its lease ends.
            frames.into_iter().for_each(|frame| drop(session.send("receive", frame.reply, b"", "-NAK")));
            return Err(fault);
        }
        let (puller, arrived_at) = (Arc::clone(puller), SystemClock.now());
        let batch = Arc::new(Batch { puller, session: Arc::downgrade(session), asked_at, arrived_at, epoch });
        let mut messages = Vec::with_capacity(frames.len());
        for frame in frames {
            if is_marker(&frame) {
                // If the ack is lost, the marker returns when its lease ends.
                drop(session.send("receive", frame.reply, b"", "+ACK"));
                continue;
            }
            match self.convert(Api { session, operation: "receive" }, &batch, frame).await {
                Ok(message) => messages.push(message),
                Err(error) => tracing::warn!(
                    target: LOG, queue = self.names.queue, error = %Escaped(Chain(&error)),
                    "failed to read a message; it will be redelivered when its lease expires"
                ),
            }
        }
        Ok(messages)
    }

    async fn convert(&self, api: Api<'_>, batch: &Arc<Batch>, frame: Frame) -> Result<(Message, Token)> {
        let metadata = AckMetadata::of(&frame).ok_or_else(|| {
            api.error(
                ErrorKind::Other,
                "the message cannot be acked, because its JetStream ack subject has an unknown format",
            )
        })?;
        let (message, parts) = self.read(api, &batch.puller.durable, &frame, metadata).await?;
        let max_age = self.max_age.lock().filter(|_| Arc::ptr_eq(&batch.puller, &self.main));
        let message = message.with_retention(message_max_age(&frame, max_age));
        let (batch, leased_at) = (Arc::clone(batch), Mutex::new(batch.asked_at));
        let delivered = Delivered { batch, frame, metadata, parts, is_copied: false.into(), leased_at };
        Ok((message, Arc::new(delivered)))
    }

    /// Returns the message of a delivery, and the sequences of its parts.
    async fn read(
        &self,
        api: Api<'_>,
        durable: &Durable,
        frame: &Frame,
        AckMetadata { deliveries, position, stored_at }: AckMetadata,
    ) -> Result<(Message, Vec<u64>)> {
        let location =
            Location { queue: &self.names.queue, stream: &durable.stream, sequence: position.stream_seq };
        let (subject, headers, body) = (frame.subject.clone(), frame.headers.clone(), frame.body.clone());
        let (message, parts) =
            multipart::read(api, Frame { subject, headers, body, ..Frame::default() }, &location, deliveries)
                .await?;
        Ok((message.with_ready_at_millis(stored_at), parts))
    }

    /// Returns the error that names a deleted stream or consumer, or the claim that has taken their name. `None` if both
    /// exist, or if that is unknown.
    async fn explain(&self, session: &Arc<Session>, puller: &Arc<Puller>) -> Option<Error> {
        if puller.durable.read_with_timeout(session, "receive").await.ok()?.is_some() {
            return None;
        }
        let (api, Names { queue, group, .. }) = (Api { session, operation: "receive" }, &self.names);
        if self.names.exclusive.is_some() {
            return Some(lost_exclusive_queue(api.operation, queue));
        }
        let found = match Arc::ptr_eq(puller, &self.main) {
            true => Box::pin(Queue::get(api, queue, group)).await,
            false => Box::pin(Queue::get(api, &redrive_queue(queue, group), DEFAULT_GROUP)).await,
        };
        match found {
            Ok(found) => found.stream.is_claim().then(|| taken(api.operation, queue).with_transient(true)),
            Err(cause) => (cause.kind() == ErrorKind::NotFound).then_some(cause),
        }
    }

    /// Waits until the main queue or the redrive queue may have a message. Returns at once if only fetching is safe.
    ///
    /// The source then polls, and each fetch applies the checks of `fetch_from`.
    async fn watch(&self, session: &Arc<Session>) -> Result<()> {
        let may_watch = session.server.is_at_least(WATCHING_SINCE)
            && self.pullers().all(|puller| puller.may_watch())
            && self.hazards.lock().acks.is_none();
        if !may_watch || self.could_reorder(session).await? {
            return Ok(());
        }
        let redrive = async {
            let Some(puller) = &self.redriven else { return pending().await };
            if puller.watch(session).await? {
                *self.redrive_due.lock() = SystemClock.now();
            }
            Ok(())
        };
        tokio::select! {
            watched = self.main.watch(session) => watched.map(drop),
            watched = redrive => watched,
        }
    }

    /// Returns true if watching could change an order that the caller depends on. If several messages return at once,
    /// the server moves the one that ends the wait behind the others.
    async fn could_reorder(&self, session: &Arc<Session>) -> Result<bool> {
        if !self.is_ordered.load(Ordering::Relaxed) {
            return Ok(false);
        }
        if SystemClock.now() < *self.unacked_until.lock() {
            return Ok(true);
        }
        for puller in self.pullers() {
            let found = puller.durable.read_with_timeout(session, "wait").await;
            if !matches!(&found, Ok(Some(found)) if found.num_ack_pending == 0) {
                *self.unacked_until.lock() = after(SystemClock.now(), UNACKED_INTERVAL);
                // The messages are those of another process, which may have crashed.
                if !self.has_deliveries() {
                    puller.durable.invalidate();
                }
                return found.map(|_| true);
            }
        }
        Ok(false)
    }
}

/// Returns the age at which a stream deletes its messages, if it does.
fn stream_max_age(stream: &Stream) -> Option<Duration> {
    u64::try_from(stream.max_age).ok().filter(|nanos| *nanos > 0).map(Duration::from_nanos)
}

/// Returns the shorter of a message's TTL and the `max_age` of its stream. A TTL of `never` exempts it from both.
fn message_max_age(frame: &Frame, max_age: Option<Duration>) -> Option<Duration> {
    let Some(text) = frame.header(TTL_HEADER).and_then(|value| str::from_utf8(value).ok()) else {
        return max_age;
    };
    if text.eq_ignore_ascii_case("never") {
        return None;
    }
    let ttl = text.parse().map(Duration::from_secs).or_else(|_| humantime::parse_duration(text));
    ttl.ok().filter(|ttl| !ttl.is_zero()).into_iter().chain(max_age).min()
}

#[test]
fn a_message_has_the_shorter_of_its_ttl_and_the_max_age() {
    let seconds = |ttl: &str, max_age: Option<u64>| {
        let frame =
            Frame { headers: format!("NATS/1.0\r\n{TTL_HEADER}: {ttl}\r\n\r\n").into(), ..Frame::default() };
        message_max_age(&frame, max_age.map(Duration::from_secs)).map(|time| time.as_secs())
    };
    let ttls = ["90", "1m30s", "1.5h", "0", "soon", "Never"];
    assert_eq!(ttls.map(|ttl| seconds(ttl, None)), [Some(90), Some(90), Some(5_400), None, None, None]);
    assert_eq!(
        ttls.map(|ttl| seconds(ttl, Some(600))),
        [Some(90), Some(90), Some(600), Some(600), Some(600), None]
    );
}
