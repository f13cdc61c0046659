//! Fetches and settles the messages of one queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;

use super::LOG;
use super::names::Names;
use super::pool::PooledConnection;
use super::pull::LONG_WAIT;
use super::receiver::{Receiver, Token};
use super::recheck::Checker;
use super::settle::{Settler, is_nak};
use crate::clock::{Clock, SystemClock, after, within};
use crate::drivers::shared::facts::BrokerKind;
use crate::engine::{Action, Check, Credit, Driver, Fetch, Findings, SourceFacts};
use crate::error::{Chain, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{Capabilities, Destination, RetryLimits};

/// The time after which a fetch returns, and leaves its transfer to the next one. The engine would requeue the messages
/// of a fetch that takes 10 s, so it would never get one that is too large for that.
const FETCH_TIMEOUT: Duration = Duration::from_secs(8);

/// The time within which the next fetch must continue a transfer. Later, the leases of its messages may have ended.
const RESUME_TIMEOUT: Duration = Duration::from_secs(1);

/// The shortest time between two reads of a consumer that only naks cause.
const NAK_CHECK_GAP: Duration = Duration::from_millis(50);

type Transfer = BoxFuture<'static, Result<Vec<(Message, Token)>>>;

pub(super) struct NatsDriver {
    connection: Arc<PooledConnection>,
    receiver: Arc<Receiver>,
    checker: Checker,
    /// The transfer that the last fetch has left, and the time at which it is dropped.
    unfinished: Mutex<Option<(Transfer, Instant)>>,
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
            // A released source notices no change.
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
