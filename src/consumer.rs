//! Consumers, which run a handler for each message of a queue.
//!
//! # Spans
//!
//! Each call of a handler runs in a span `process <queue>` with the field names of OpenTelemetry's [conventions for
//! messaging](https://github.com/open-telemetry/semantic-conventions/tree/v1.39.0/docs/messaging). With the feature
//! `otel`, the parent of this span is the span that published the message. This needs a layer of
//! `tracing-opentelemetry` 0.34 in your subscriber. With another version, no trace context is passed on.
//!
//! Each message of a batch has such a span, too. The handler runs in a further span, which links to them.

#![expect(clippy::vec_box, reason = "a message moves between collections many times, mostly under the lock")]

mod announcer;
mod batch;
mod call;
pub(crate) mod call_failure;
mod callee;
mod clocked;
mod consumers;
mod control;
mod decision;
mod drain;
mod event;
mod failing_key;
mod handle;
mod idle;
mod in_flight;
mod journal;
mod keys;
mod limits;
pub(crate) mod log;
mod losses;
mod neighbours;
pub(crate) mod on_result;
#[cfg(feature = "crash-test")]
pub(crate) mod probe;
mod progress;
mod release;
mod reporter;
mod reserver;
pub(crate) mod retry_limits;
mod retry_policy;
mod running;
mod scheduler;
mod settings;
mod settler;
mod signal;
mod span;
mod status;
mod streak;
mod supervisor;
mod tempo;
mod watchdog;
mod worker;

use std::fmt;
use std::hash::Hash;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

pub use batch::BatchConsumer;
pub use consumers::Consumers;
pub use event::ConsumerEvent;
pub use handle::ConsumerHandle;
pub use journal::Journal;
#[cfg(feature = "json")]
pub use keys::field_key;
pub use keys::header_key;
pub use on_result::default_on_result;
pub use progress::{Progress, Stall, StallReason};
pub use retry_policy::RetryPolicy;
pub use signal::{run, shutdown_signal};
pub use status::{PauseReason, ShutdownReport, Stats, Status, ThrottleReason};

pub use crate::handler::Outcome;

use self::callee::OneByOne;
use self::decision::erase;
use self::keys::KeyOf;
use self::scheduler::RateLimit;
use self::settings::Settings;
use crate::broker::{Broker, SharedLimit};
use crate::codec::Codec;
use crate::error::Result;
use crate::handler::{CircuitBreaker, Decoder, Done, Handler, HandlerError};
use crate::message::Message;
use crate::queue::Queue;
use crate::source::{MessageSource, Settlement};

/// Runs a handler for each message of a source, and settles the message according to the result.
///
/// By default, it handles one message at a time. It acks a message after `Ok`, retries it [for a day](RetryPolicy) after an
/// error, and then dead-letters it.
///
/// `O` is the handler's output, which must be [`Done`] for the consumer to start. After [`on_result`](Self::on_result), which
/// can settle any output, it is `()`.
///
/// Without [`stop_when_idle`](Self::stop_when_idle), it ends by itself only after a broker error that is not
/// [transient](crate::Error::is_transient), or a panic from which its source cannot recover.
///
/// A message can arrive more than once, for example after a crash. One that
/// [keeps killing the process](crate::guide::poison_messages) is dead-lettered.
///
/// ```
/// # #[cfg(feature = "json")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> windlass::Result<()> {
/// use windlass::memory::MemoryBroker;
/// use windlass::{Context, HandlerError, QueueConsumer};
///
/// async fn add(numbers: Vec<u32>, _: Context) -> Result<(), HandlerError> {
///     println!("{}", numbers.iter().sum::<u32>());
///     Ok(())
/// }
///
/// let queue = MemoryBroker::new().queue("numbers");
/// queue.publish("[1, 2, 3]");
/// let consumer = QueueConsumer::new(queue.source(), add).max_concurrent(16).start()?;
/// queue.until(|queue| queue.acked() == 1).await?;
/// consumer.stop().await;
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "json"))]
/// # fn main() {}
/// ```
#[must_use = "a consumer does nothing until it is started"]
pub struct QueueConsumer<H, T, O = ()> {
    decoder: Decoder<T>,
    settings: Settings,
    handler: PhantomData<fn() -> (H, O)>,
}

/// # Creating a consumer
impl<H: Handler<T, Output = O>, T: Send + 'static, O> QueueConsumer<H, T, O> {
    /// Creates a consumer of JSON payloads.
    #[cfg(feature = "json")]
    pub fn new(source: Arc<dyn MessageSource>, handler: H) -> Self
    where
        T: serde::de::DeserializeOwned,
    {
        Self::with_decoder(source, Decoder::json(), handler)
    }

    /// Creates a consumer with another codec, such as [`Text`](crate::codec::Text) or [`Raw`](crate::codec::Raw). A typed
    /// [`Queue`] is a codec, too.
    pub fn with_codec(source: Arc<dyn MessageSource>, codec: impl Codec<T>, handler: H) -> Self {
        Self::with_decoder(source, Decoder::new(codec), handler)
    }

    /// Opens a source for a typed queue, and creates a consumer with its codec.
    ///
    /// # Errors
    ///
    /// The errors of [`Broker::source`].
    pub async fn open<C: Codec<T> + Clone>(broker: &Broker, queue: &Queue<T, C>, handler: H) -> Result<Self> {
        Ok(Self::with_codec(broker.source(queue.name()).await?, queue.clone(), handler))
    }

    fn with_decoder(source: Arc<dyn MessageSource>, decoder: Decoder<T>, handler: H) -> Self {
        let (name, routes, breakers) =
            (handler.handler_name().into(), handler.routes(), handler.circuit_breakers());
        let settings = Settings::new(source, Box::new(OneByOne(handler, decoder.clone())), name);
        let settings = Settings { routes, breakers, ..settings };
        Self { decoder, settings, handler: PhantomData }
    }
}

// Most blocks have no bounds, so that a wrong handler causes one error, and not one for each method.

/// # The basics
impl<H, T: 'static, O> QueueConsumer<H, T, O> {
    /// Sets how many messages are handled at once. Default: 1.
    #[doc(alias("concurrency", "workers"))]
    pub fn max_concurrent(mut self, max: usize) -> Self {
        self.settings.max_concurrent = max;
        self
    }

    /// Sets the number and the delays of retries. Default: [for a day](RetryPolicy::for_up_to).
    #[doc(alias("max_attempts", "max_retries"))]
    pub fn retry_policy(mut self, policy: RetryPolicy) -> Self {
        self.settings.retry_policy = policy;
        self
    }

    /// Sets the timeout for each call of the handler. Default: none.
    ///
    /// The wait for a worker, a key or the rate limit does not count. After this time, the call fails with
    /// [`HandlerError::Timeout`]. Its future is dropped at once, so only other tasks see that its
    /// [token](crate::Context::cancellation) is cancelled.
    ///
    /// A call within this time is no [stall](crate::guide::outages#stalls), however long it takes.
    ///
    /// The limit covers all [policies](crate::handler::WithPolicies) of the handler, with their waits and retries.
    /// Their own event then has the outcome `Interrupted`. To limit each attempt alone, use `WithPolicies::timeout`
    /// instead.
    pub fn timeout(mut self, limit: Duration) -> Self {
        self.settings.timeout = Some(limit);
        self
    }

    /// Runs the consumer until `shutdown` ends, and then drains it.
    ///
    /// Pass [`shutdown_signal()`], or `token.clone().cancelled_owned()` for a `CancellationToken`. Unlike
    /// `token.cancelled()`, that borrows nothing, so you can pass this call to `tokio::spawn`.
    ///
    /// # Errors
    ///
    /// The errors of [`start`](Self::start), the error that ended the consumer, and the error of closing the source.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> Result<ShutdownReport>
    where
        O: Done,
    {
        self.start()?.run(shutdown).await
    }

    /// Starts the consumer on the current tokio runtime. Panics if there is none.
    ///
    /// # Errors
    ///
    /// `Invalid` in these cases:
    ///
    /// - `max_concurrent` is 0 or over 65,536.
    /// - `max_per_key`, `timeout`, `stop_when_idle`, a part of `rate_limit` or a delay of the retry policy is 0.
    /// - `max_per_key` is set twice, or together with `ordered_by`.
    /// - Two shared limits have the same name.
    /// - `max_per_key` is set on a keyed queue of RabbitMQ or Kafka, whose order it would break.
    /// - The handler is a router without routes, with two for one kind, or with a pattern as a kind.
    pub fn start(self) -> Result<ConsumerHandle>
    where
        O: Done,
    {
        self.settings.start()
    }
}

/// # Your own settlements
impl<H: Handler<T>, T: Send + 'static, O> QueueConsumer<H, T, O> {
    /// Replaces [`default_on_result`], which maps the result of the handler to a settlement. A panic in `decide`
    /// retries the message.
    ///
    /// The [retry policy](Self::retry_policy) limits all retries, also those with a delay of their own. A
    /// [`requeue_after`](crate::source::Nack::requeue_after) has no limit.
    ///
    /// ```
    /// # #[cfg(feature = "json")]
    /// # fn consumer(source: std::sync::Arc<dyn windlass::MessageSource>) {
    /// use std::time::Duration;
    /// use windlass::consumer::default_on_result;
    /// use windlass::source::Nack;
    /// use windlass::{Context, HandlerError, QueueConsumer};
    ///
    /// # async fn ship(_: u32, _: Context) -> Result<(), HandlerError> { Ok(()) }
    /// let consumer = QueueConsumer::new(source, ship).on_result(|result, message| match result {
    ///     Err(HandlerError::Timeout { .. }) => Nack::retry_after(Duration::from_secs(60), "busy").into(),
    ///     other => default_on_result(other),
    /// });
    /// # }
    /// ```
    pub fn on_result<F>(mut self, decide: F) -> QueueConsumer<H, T>
    where
        F: Fn(&Result<H::Output, HandlerError>, &Message) -> Settlement + Send + Sync + 'static,
    {
        self.settings.on_result = Some(erase(decide));
        QueueConsumer { decoder: self.decoder, settings: self.settings, handler: PhantomData }
    }
}

/// # Stopping
impl<H, T: 'static, O> QueueConsumer<H, T, O> {
    /// Stops the consumer after this long without a message, as for a cron job or an import. Default: it keeps waiting.
    ///
    /// The time counts only while the consumer has nothing to handle, and its source is healthy. The consumer also keeps
    /// running while messages in the broker may still reach it. Retries that are due later, and the messages behind them,
    /// [stay with the broker](crate::guide::shutdown#stop-when-the-queue-is-empty), and the
    /// [report](ShutdownReport::remaining) counts them.
    pub fn stop_when_idle(mut self, duration: Duration) -> Self {
        self.settings.idle_timeout = Some(duration);
        self
    }

    /// Sets how long a shutdown waits for handlers. Default: 10 s.
    ///
    /// Handlers that run longer are [cancelled](crate::Context::cancellation) and then dropped, and their messages are
    /// requeued. These [further steps](crate::guide::shutdown) take at most 10 s more.
    #[doc(alias("shutdown_timeout"))]
    pub fn drain_timeout(mut self, timeout: Duration) -> Self {
        self.settings.drain_timeout = timeout;
        self
    }
}

/// # Limits
impl<H, T: 'static, O> QueueConsumer<H, T, O> {
    /// Starts at most `calls` calls of the handler in each `period`, evenly spaced. Default: no limit.
    ///
    /// Retries count, too. The limit holds per consumer, unlike a [`shared_limit`](Self::shared_limit).
    pub fn rate_limit(mut self, calls: u32, period: Duration) -> Self {
        self.settings.rate_limit = Some(RateLimit { calls, period });
        self
    }

    /// Counts each call of the handler toward a limit that [all its users share](crate::guide::limits#share-a-rate-limit).
    ///
    /// Call it again to obey [several limits](crate::guide::limits#combine-limits). While the store of a limit is
    /// unreachable, no call starts, and the consumer reports a stall. A [`rate_limit`](Self::rate_limit) applies in addition.
    pub fn shared_limit(mut self, limit: SharedLimit) -> Self {
        self.settings.shared_limits.push(limit);
        self
    }

    /// Handles at most `max` messages with the same key at once. Messages without a key do not wait.
    /// [`header_key`] takes the key from a header.
    ///
    /// A message that waits for its key occupies no worker, and keys take turns. The limit
    /// [holds per process](crate::guide::limits#per-tenant-limits).
    /// A retry waits in the broker, and frees its key. To keep the order, use [`ordered_by`](Self::ordered_by) instead.
    #[doc(alias("max_concurrent_per_key"))]
    pub fn max_per_key<K: Into<String>>(
        mut self,
        max: usize,
        key: impl Fn(&Message) -> Option<K> + Send + Sync + 'static,
    ) -> Self {
        self.settings.per_key.push((max, KeyOf::new(key)));
        self
    }

    /// Like [`max_per_key`](Self::max_per_key), with a key from the [payload](Self::ordered_by_payload).
    pub fn max_per_payload_key<K: Hash>(
        mut self,
        max: usize,
        key: impl Fn(&T) -> K + Send + Sync + 'static,
    ) -> Self {
        self.settings.per_key.push((max, KeyOf::of_payload(self.decoder.clone(), key)));
        self
    }

    /// Limits the number of messages that the consumer holds beyond one for each worker. Default: 2,000.
    ///
    /// These messages are [prefetched](crate::guide::prefetch#prefetch), or wait for their key. On a
    /// [keyed RabbitMQ queue](crate::guide::brokers::rabbitmq#keyed-queues), this is the whole prefetch, and lowering it can
    /// reorder the queue.
    pub fn max_prefetch(mut self, messages: usize) -> Self {
        self.settings.max_prefetch = messages;
        self
    }

    /// Stops [prefetching](crate::guide::prefetch#prefetch) while the consumer holds messages of this total size.
    /// Default: 64 MiB.
    ///
    /// Larger messages are still handled.
    pub fn max_prefetch_bytes(mut self, bytes: usize) -> Self {
        self.settings.max_prefetch_bytes = bytes;
        self
    }
}

/// # Ordering
impl<H, T: 'static, O> QueueConsumer<H, T, O> {
    /// Keeps the order of each [key](Message::with_key) on a Kafka topic or on another program's queue.
    ///
    /// This is [`ordered_by`](Self::ordered_by) with the key of the message. A [keyed queue](crate::guide::ordering#keyed-queues) with a
    /// limit of 1 keeps that order without being asked. Do not use it with a higher limit.
    pub fn ordered_by_key(mut self) -> Self {
        self.settings.ordered_by = Some(KeyOf::Own);
        self
    }

    /// Handles messages with the same key one by one, in the order of the queue. Messages without a key do not wait.
    ///
    /// ```
    /// # #[cfg(feature = "json")]
    /// # fn consumer(source: std::sync::Arc<dyn windlass::MessageSource>) {
    /// # use windlass::{Context, HandlerError, QueueConsumer};
    /// # async fn ship(_: u32, _: Context) -> Result<(), HandlerError> { Ok(()) }
    /// use windlass::consumer::header_key;
    ///
    /// let consumer = QueueConsumer::new(source, ship).max_concurrent(16).ordered_by(header_key("customer"));
    /// # }
    /// ```
    ///
    /// A message that waits for its key occupies no worker. The consumer reads past it, up to
    /// [`max_prefetch`](Self::max_prefetch). A failed message [retries in place](crate::guide::ordering#within-one-process): it waits
    /// in the process, and later messages of its key wait until it is acked or dead-lettered. A restart begins its attempts again.
    ///
    /// Several consumers of a queue do not wait for each other. A
    /// [keyed queue](crate::guide::ordering#keyed-queues) keeps the order across processes. On a keyed queue of RabbitMQ or Kafka,
    /// this key replaces that of the message.
    pub fn ordered_by<K: Into<String>>(
        mut self,
        key: impl Fn(&Message) -> Option<K> + Send + Sync + 'static,
    ) -> Self {
        self.settings.ordered_by = Some(KeyOf::new(key));
        self
    }

    /// Like [`ordered_by`](Self::ordered_by), with a key from the payload. It can be a number, a text or a tuple.
    ///
    /// ```
    /// # #[cfg(feature = "json")]
    /// # fn consumer(source: std::sync::Arc<dyn windlass::MessageSource>) {
    /// # use windlass::{Context, HandlerError, QueueConsumer};
    /// # #[derive(serde::Deserialize)]
    /// # struct Order { customer: u64 }
    /// # async fn ship(_: Order, _: Context) -> Result<(), HandlerError> { Ok(()) }
    /// let consumer = QueueConsumer::new(source, ship).max_concurrent(16).ordered_by_payload(|order| order.customer);
    /// # }
    /// ```
    ///
    /// Each message is decoded twice: when it arrives, and for its call. If the codec has a transient error, or waits for
    /// more than 5 s, the message may have any key, so it runs alone. With a router, use `ordered_by` and `field_key`.
    pub fn ordered_by_payload<K: Hash>(mut self, key: impl Fn(&T) -> K + Send + Sync + 'static) -> Self {
        self.settings.ordered_by = Some(KeyOf::of_payload(self.decoder.clone(), key));
        self
    }
}

/// # Outages
impl<H, T: 'static, O> QueueConsumer<H, T, O> {
    /// Receives messages only while `ready` is true. Its value can be the result of a health check.
    ///
    /// While it is false, a retryable failure requeues its message as the same attempt (on SQS and NATS, as the next one),
    /// unless the policy has no retries, or the message has its own attempts. When it becomes true again, messages start
    /// one at a time until one succeeds. The next one waits for at most 30 s, in case a handler hangs. Dropping the sender
    /// has the effect of `true`.
    pub fn readiness(mut self, ready: watch::Receiver<bool>) -> Self {
        self.settings.readiness = Some(ready);
        self
    }

    /// Pauses the consumer while the circuit is open, for a dependency that
    /// [needs rest](crate::guide::outages#circuit-breakers-and-readiness). Default: none.
    pub fn circuit_breaker(mut self, breaker: CircuitBreaker) -> Self {
        self.settings.circuit_breaker = Some(breaker);
        self
    }

    /// Dead-letters no message for its number of unsettled deliveries. A message that may kill the process still runs alone.
    #[cfg(any(feature = "json", feature = "postgres", feature = "sqlite"))]
    pub(crate) fn without_delivery_limit(mut self) -> Self {
        self.settings.limits_deliveries = false;
        self
    }
}

/// # Events
impl<H, T: 'static, O> QueueConsumer<H, T, O> {
    /// Adds a function that is called after each settlement. It must not block.
    #[doc(alias("on_dead_letter", "on_error"))]
    pub fn on_event(mut self, observe: impl Fn(&ConsumerEvent) + Send + Sync + 'static) -> Self {
        self.settings.on_event.push(Box::new(observe));
        self
    }

    /// Sets the name of the handler in [events](ConsumerEvent::call). Default: [`Handler::handler_name`].
    pub fn named(mut self, name: impl Into<String>) -> Self {
        self.settings.handler_name = name.into().into();
        self
    }
}

impl<H, T, O> fmt::Debug for QueueConsumer<H, T, O> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueConsumer")
            .field("queue", &self.settings.source.queue_name())
            .field("max_concurrent", &self.settings.max_concurrent)
            .finish_non_exhaustive()
    }
}
