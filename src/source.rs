//! Receiving and settling messages, the same way on every broker.
//!
//! To connect another queue, [implement three methods](crate::guide::writing_a_source) of [`MessageSource`]. A
//! [`Driver`](crate::engine::Driver) takes more work, and gets prefetching and batches from the engine.

mod background;
pub(crate) mod crashes;
mod custom;
pub(crate) mod dead_letter;
mod drops;
pub(crate) mod expiry;
#[cfg(any(feature = "amqp10", feature = "kafka", feature = "rabbitmq"))]
mod foreign_failure;
#[cfg(any(
    feature = "bullmq",
    feature = "json",
    feature = "kafka",
    feature = "nats",
    feature = "postgres",
    feature = "redis",
    feature = "sqlite",
    feature = "sqs"
))]
#[cfg_attr(doc, doc(hidden))] // shown as `windlass::engine::json`
pub mod json;
mod keeper;
mod keys;
pub(crate) mod last_step;
mod options;
mod prefetch;
mod receipt;
mod retention;
pub(crate) mod retry_limits;
mod settlement;
mod state;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, join_all, ready};
use tokio::sync::watch;

pub use dead_letter::DeadLetter;
pub use options::{Body, Risk, SourceOptions};
pub use prefetch::Prefetch;
pub(crate) use prefetch::{PartitionLimits, Reader};
pub use receipt::Receipt;
pub use settlement::{Cause, Nack, Settlement};

pub(crate) use background::{Background, BackgroundKeeper};
pub(crate) use custom::{ReceiveGuard, adapt, adapt_for_stream};
pub(crate) use dead_letter::{Destination, log_dead_letter};
pub(crate) use drops::{DropGuard, Drops};
pub(crate) use keeper::{DeliveryId, Keeper, Loss, settle};
pub use keys::KeyFacts;
pub(crate) use keys::LastKeyFacts;
pub(crate) use receipt::Issuer;
pub(crate) use retention::within_retention;
pub(crate) use retry_limits::RetryLimits;
pub(crate) use settlement::{FREE_RETRIES, REQUEUE_PAUSES};
pub(crate) use state::{
    Blockage, ReadStats, RetryInPlace, SourceState, describe, engine_state, innermost, key_facts, tell_engine,
};

use crate::clock::{Clock, SystemClock};
use crate::error::{Error, ErrorKind, Result, catch_started};
use crate::message::Message;

/// One consumer's access to a queue: receive a message, then settle it once.
///
/// A message that is never settled is requeued when the source is closed or dropped, and when its connection
/// or its lease ends.
///
/// [Your own source](crate::guide::writing_a_source) needs only [`receive`](Self::receive), [`ack`](Self::ack) and
/// [`nack`](Self::nack). One that wraps another source also needs [`inner_source`](Self::inner_source).
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> windlass::Result<()> {
/// # let broker = windlass::open("memory:").await?;
/// # broker.create_queue("orders").await?;
/// # broker.publish("orders", "{}").await?;
/// let source = broker.source("orders").await?;
/// let delivery = source.receive().await?;
/// println!("{:?}", delivery.message.body());
/// source.ack(delivery.receipt).await?;
/// source.close().await?;
/// # Ok(())
/// # }
/// ```
pub trait MessageSource: Send + Sync + 'static {
    /// Waits for the next message. Any number of tasks can wait at once.
    ///
    /// Cancel safe on the sources of windlass. Your own need not be, because consumers and streams
    /// [finish a call](crate::guide::writing_a_source#pauses-and-shutdowns) that they have begun.
    ///
    /// # Errors
    ///
    /// `Closed` after [`close`](Self::close). After a [transient](crate::Error::is_transient) error, call this again:
    /// the source recovers by itself. Any other error ends a [`QueueConsumer`](crate::QueueConsumer).
    ///
    /// A missing permission is a transient `Refused` here, because it can be granted while the source is open.
    fn receive(&self) -> BoxFuture<'_, Result<Delivery>>;

    /// Deletes the message from the queue.
    ///
    /// On the sources of windlass, this call starts the settlement. The returned future only reports the result, and may be
    /// dropped. Your own source can also do the work in the future, because consumers and streams run it to its end.
    ///
    /// RabbitMQ does not confirm acks, and Kafka gets them with the next commit. There, an acked message can still be
    /// delivered again if the connection is lost.
    ///
    /// # Errors
    ///
    /// `Stale` if the delivery is no longer in flight here, because its connection or lease has ended, or the source
    /// was closed. After every error, expect the message again. If the broker is away, the source still repeats the ack
    /// while its lease holds.
    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, Result<()>>;

    /// Retries, dead-letters or requeues the message. Starts at once, like [`ack`](Self::ack).
    ///
    /// No retry policy applies here: see [`Nack::Retry`]. If a missing permission forbids a retry, this call succeeds,
    /// and the message [waits in the process](crate::guide::reference::existing_queues#restricted-permissions).
    ///
    /// # Errors
    ///
    /// Like [`ack`](Self::ack). But if the dead-letter queue refuses a message, the source keeps trying to move it
    /// every 30 s, and does not deliver it again.
    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, Result<()>>;

    /// Completes all settlements, returns all other messages to the queue, and stops receiving.
    ///
    /// Takes at most 8 s. Can be called again, also from several tasks. Cancel safe. Default: does nothing.
    ///
    /// # Errors
    ///
    /// The first error on the way. The source is closed anyway.
    fn close(&self) -> BoxFuture<'_, Result<()>> {
        self.inner_source().map_or_else(|| Box::pin(ready(Ok(()))) as _, MessageSource::close)
    }

    /// Returns the name of the queue, for logs, metrics and the keys of an inbox. Default: `unnamed`.
    fn queue_name(&self) -> &str {
        self.inner_source().map_or("unnamed", MessageSource::queue_name)
    }

    /// Returns the OpenTelemetry name of the broker, such as `rabbitmq`. Default: `custom`.
    fn system(&self) -> &'static str {
        self.inner_source().map_or("custom", MessageSource::system)
    }

    /// Returns the abilities of the broker. Default: [`Capabilities::new`].
    ///
    /// A source that declares a lease must implement [`extend`](Self::extend).
    fn capabilities(&self) -> Capabilities {
        self.inner_source().map_or_else(Capabilities::new, MessageSource::capabilities)
    }

    /// Returns the state of the source, for health checks. Default: `Ready`.
    fn health(&self) -> Health {
        self.inner_source().map_or(Health::Ready, MessageSource::health)
    }

    /// Returns the clock that its consumers use. Default: the real time.
    fn clock(&self) -> Arc<dyn Clock> {
        self.inner_source().map_or_else(|| Arc::new(SystemClock) as _, MessageSource::clock)
    }

    /// Returns the source that this one wraps. Default: `None`.
    ///
    /// The other defaults then delegate to it, so leases are renewed and a shutdown closes it. Only
    /// [`receive_batch`](Self::receive_batch) and [`ack_batch`](Self::ack_batch) still call the wrapper's own `receive` and `ack`.
    /// A wrapper must pass the receipts of that source on, and can [add a token](Receipt::with_token) to them. So a source
    /// around several others keeps this default, and forwards the other methods itself.
    fn inner_source(&self) -> Option<&dyn MessageSource> {
        None
    }

    /// Waits for the next message, and returns it with those that are already there: at most `max`, and at least one.
    /// Cancel safe if `receive` is.
    ///
    /// While this call waits, the source asks the broker for `max` messages at once, as far as its [`Prefetch`] limits
    /// allow. Default: calls [`receive`](Self::receive) once.
    ///
    /// # Errors
    ///
    /// Like [`receive`](Self::receive).
    fn receive_batch(&self, max: usize) -> BoxFuture<'_, Result<Vec<Delivery>>> {
        let _ = max;
        Box::pin(async { Ok(vec![self.receive().await?]) })
    }

    /// Acks several messages, and returns one result for each, in order. Starts at once, like [`ack`](Self::ack).
    ///
    /// This costs less than single acks. Default: calls `ack` for each message.
    fn ack_batch(&self, receipts: Vec<Receipt>) -> BoxFuture<'static, Vec<Result<()>>> {
        Box::pin(join_all(receipts.into_iter().map(|receipt| catch_started("ack", || self.ack(receipt)))))
    }

    /// Renews the lease of a delivery. Starts at once, like [`ack`](Self::ack).
    ///
    /// A source does not renew the leases of received messages by itself. A [`QueueConsumer`](crate::QueueConsumer)
    /// and the stream of [`deliveries`](crate::deliveries) do. Without leases, this call only checks that the delivery
    /// is not stale. Default: succeeds, unless the source declares a lease.
    ///
    /// # Errors
    ///
    /// `Stale` as for [`ack`](Self::ack), or the error of the broker.
    fn extend(&self, receipt: &Receipt) -> BoxFuture<'static, Result<()>> {
        match self.inner_source() {
            Some(inner) => inner.extend(receipt),
            None if self.capabilities().lease.is_some() => Box::pin(ready(Err(lease_without_extend()))),
            None => Box::pin(ready(Ok(()))),
        }
    }

    /// Sets the limits for fetching messages in advance. Returns false if the source cannot keep to them.
    ///
    /// A [`QueueConsumer`](crate::QueueConsumer) sets [its own](crate::guide::concurrency#prefetch) when it starts. After false, it
    /// does not read past busy keys, because the source might requeue its buffer out of order. Default: true, which is right
    /// for a source without a buffer.
    fn set_prefetch(&self, limits: Prefetch) -> bool {
        self.inner_source().is_none_or(|inner| inner.set_prefetch(limits))
    }

    /// Marks a received message as waiting, or as in use again. Only messages in use delay the move of a
    /// [partition](Capabilities::partitioned) to another source.
    ///
    /// Returns false if the partition is moving, or the delivery has ended. Then do not handle the message, because it is
    /// delivered again. A [`QueueConsumer`](crate::QueueConsumer) calls this for each message that has to wait. Default: true.
    fn set_in_use(&self, receipt: &Receipt, in_use: bool) -> bool {
        self.inner_source().is_none_or(|inner| inner.set_in_use(receipt, in_use))
    }

    /// Returns prefetched messages to the queue, so that other consumers get them, unless the broker is
    /// [partitioned](Capabilities::partitioned). Completes the settlements that have started. Cancel safe.
    ///
    /// Received messages are not affected. First end all calls of [`receive`](Self::receive), because they fetch again.
    /// Default: does nothing.
    ///
    /// # Errors
    ///
    /// The first error of the broker. The source keeps trying to return the messages.
    fn release(&self) -> BoxFuture<'_, Result<()>> {
        self.inner_source().map_or_else(|| Box::pin(ready(Ok(()))) as _, MessageSource::release)
    }

    /// Releases the source, and requeues these received messages ahead of the prefetched ones, to keep their order.
    ///
    /// A consumer calls this, and not `release`. Default: passes the messages to the inner source or, without one, to `nack`.
    /// Then it calls `release`.
    ///
    /// # Errors
    ///
    /// Like [`release`](Self::release).
    fn release_with(&self, receipts: Vec<Receipt>) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let requeue = |receipt| self.nack(receipt, Nack::requeue_now("released"));
            let requeued = match self.inner_source() {
                Some(inner) => inner.release_with(receipts).await,
                None => join_all(receipts.into_iter().map(requeue)).await.into_iter().collect(),
            };
            requeued.and(self.release().await)
        })
    }

    /// Renews several leases with one request, and returns one result for each, in order. Starts at once.
    ///
    /// After `None`, the caller calls [`extend`](Self::extend) for each, so that no result waits for a slower one. Wrappers
    /// keep the default, because they may have their own `extend`.
    #[doc(hidden)]
    fn extend_batch(&self, _receipts: &[&Receipt]) -> Option<BoxFuture<'static, Vec<Result<()>>>> {
        None
    }

    /// Returns the state of an engine.
    ///
    /// A consumer may poll `receive_batch` of a source that has one once, and drop it, to take only the messages that are
    /// there. A wrapper that awaits something after it has received a message would lose that message, so wrappers keep the
    /// default.
    #[doc(hidden)]
    fn watched_state(&self) -> Option<&watch::Sender<SourceState>> {
        None
    }
}

fn lease_without_extend() -> Error {
    Error::new(ErrorKind::Invalid, "renew leases").with_message(
        "the source declares a lease but cannot renew it, so a message with a slow handler would be handled \
         twice; implement `MessageSource::extend` (in a source wrapper, implement `inner_source` instead)",
    )
}

/// A received message, and the receipt that settles it.
#[derive(Debug)]
#[must_use = "a delivery that is not settled stays in flight until its source closes or its lease ends"]
pub struct Delivery {
    /// The message.
    pub message: Message,
    /// The receipt for [`ack`](MessageSource::ack) or [`nack`](MessageSource::nack).
    pub receipt: Receipt,
}

/// The abilities of a broker that consumers need to know.
#[derive(Debug, Clone, Copy, Eq)]
#[non_exhaustive]
pub struct Capabilities {
    /// The time after which the broker delivers an unsettled message again. `None` if only a lost connection does that.
    pub lease: Option<Duration>,
    /// True if only retries add to [`Message::attempt`]. False if every delivery does, as on SQS and NATS.
    pub exact_attempts: bool,
    /// True if a message whose delay is over can overtake the messages that wait in the queue.
    pub retries_overtake: bool,
    /// True if each message belongs to a partition that one source owns, as on Kafka. Requeued and released messages
    /// then stay with that source, and a delivery ends when its partition moves.
    pub partitioned: bool,
    /// True if each distinct delay needs its own queue in the broker, so that jitter would multiply the queues.
    pub(crate) wait_queues: bool,
}

/// Compares the public fields, which are all that a program can set.
impl PartialEq for Capabilities {
    fn eq(&self, other: &Capabilities) -> bool {
        let Self { lease, exact_attempts, retries_overtake, partitioned, wait_queues: _ } = *self;
        lease == other.lease
            && exact_attempts == other.exact_attempts
            && retries_overtake == other.retries_overtake
            && partitioned == other.partitioned
    }
}

impl Capabilities {
    /// Creates a value without leases and with exact attempts.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        Self {
            lease: None,
            exact_attempts: true,
            retries_overtake: false,
            partitioned: false,
            wait_queues: false,
        }
    }

    /// Sets [`lease`](Self::lease).
    #[must_use]
    pub fn with_lease(mut self, lease: Option<Duration>) -> Self {
        self.lease = lease;
        self
    }

    /// Sets [`exact_attempts`](Self::exact_attempts).
    #[must_use]
    pub fn with_exact_attempts(mut self, exact: bool) -> Self {
        self.exact_attempts = exact;
        self
    }

    /// Sets [`retries_overtake`](Self::retries_overtake). Default: false.
    #[must_use]
    pub fn with_retries_overtake(mut self, overtake: bool) -> Self {
        self.retries_overtake = overtake;
        self
    }

    /// Sets [`partitioned`](Self::partitioned). Default: false.
    #[must_use]
    pub fn with_partitioned(mut self, partitioned: bool) -> Self {
        self.partitioned = partitioned;
        self
    }

    /// Returns true if these are the capabilities of a source that declares none.
    pub(crate) fn are_default(self) -> bool {
        self == Self::new() && !self.wait_queues
    }

    pub(crate) fn with_wait_queues(mut self, wait_queues: bool) -> Self {
        self.wait_queues = wait_queues;
        self
    }
}

/// The state of a source or a [broker](crate::Broker::health), for health checks.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Health {
    /// Messages can arrive, or the broker responds.
    Ready,
    /// The check of a broker has failed. For a source, the last fetch, settlement or dead-lettering failed less than a minute
    /// ago, and it keeps trying.
    NotReady {
        /// The text of the last error.
        reason: String,
    },
    /// The source or the broker was closed.
    Closed,
}
