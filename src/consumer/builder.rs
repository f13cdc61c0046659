//! The builders [`QueueConsumer`] and [`BatchConsumer`], and the [`Settings`] that they collect.
//!
//! The macro `setters!` gives both builders the setters that they share. `Settings::start` validates the settings, turns
//! them into the scheduler's [`Rules`], and spawns the supervisor. A stream gets its rules from the same code.
//!
//! A new option needs a field in `Settings`, a setter, and a check in `Settings::check` if it can be invalid.
//! `builder/tests.rs` compares the defaults with the manual.

#[cfg(test)]
mod tests;

use std::any::TypeId;
use std::collections::HashSet;
use std::fmt;
use std::hash::Hash;
use std::marker::PhantomData;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::call::Caller;
use super::control::{Control, LOG, UserConfig};
use super::controlled_clock;
use super::erased_handler::{BatchAdapter, ErasedHandler, SingleAdapter};
use super::event::ConsumerEvent;
use super::handle::{ConsumerHandle, check_concurrency, check_rate_limit, invalid};
use super::keys::KeyOf;
use super::on_result::{OnResult, erase};
#[cfg(feature = "crash-test")]
use super::probe::{self, Probed, ProbedConsumer};
use super::retry_limits::check_retries;
use super::scheduler::{Order, RateLimit, Rules};
use super::status::ShutdownReport;
use super::supervisor;
use crate::broker::{Broker, SharedLimit};
use crate::clock::tracked;
use crate::codec::Codec;
use crate::codec::queue::{Queue, is_dead_letter_queue};
use crate::error::Result;
use crate::handler::retry_policy::RetryPolicy;
use crate::handler::{
    BatchHandler, CircuitBreaker, Decoder, Done, Forward, Handler, HandlerError, Observer, Routes,
};
use crate::message::Message;
use crate::source::crashes::MAX_DELIVERIES;
use crate::source::{
    MessageSource, Prefetch, Reader, Settlement, SourceState, adapt, describe, engine_state, key_facts,
    tell_engine,
};

/// The longest wait of a message for its key if there is no lease to renew. Such brokers limit the time of a delivery,
/// typically to 30 minutes, and count a longer one against the message.
const LONGEST_UNLEASED_WAIT: Duration = Duration::from_secs(15 * 60);

/// The limits for batches. A batch must start before its messages return to the queue.
const LARGEST_BATCH: usize = 10_000;
const LONGEST_BATCH_WAIT: Duration = Duration::from_secs(10 * 60);

const START: &str = "start consumer";

/// Implements the shared setters for a builder with the fields `settings` and `decoder`.
///
/// The blocks have no bounds on the handler, so that a wrong one causes one error, and not one for each method.
macro_rules! setters {
    ($builder:ident<H, T $(, $output:ident)?>) => {
        /// # The basics
        impl<H, T: 'static $(, $output)?> $builder<H, T $(, $output)?> {
            /// Sets how many calls of the handler run at once. Default: 1.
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

            /// Sets the timeout for each call of the handler, so also for a whole batch. Default: none.
            ///
            /// The wait for a worker, a key or the rate limit does not count. After this time, the call fails with
            /// [`HandlerError::Timeout`](crate::HandlerError::Timeout). Its future is dropped at once, so only other tasks see that its
            /// [token](crate::Context::cancellation) is cancelled.
            ///
            /// A call within this time is no [stall](crate::guide::reference::outages#stalls), however long it takes.
            ///
            /// The limit covers all [policies](crate::handler::WithPolicies) of the handler, with their waits and retries.
            /// Their own event then has the outcome `Interrupted`. To limit each attempt alone, use `WithPolicies::timeout`
            /// instead.
            pub fn timeout(mut self, limit: Duration) -> Self {
                self.settings.timeout = Some(limit);
                self
            }
        }

        /// # Stopping
        impl<H, T: 'static $(, $output)?> $builder<H, T $(, $output)?> {
            /// Keeps a [schedule](crate::Schedule) running until this consumer begins to stop. A pause does not affect it.
            ///
            /// Call this once for each schedule. It may publish to any queue.
            #[cfg(feature = "schedule")]
            pub fn schedule(mut self, schedule: $crate::schedule::ScheduleHandle) -> Self {
                self.settings.schedules.push(Box::new(schedule));
                self
            }

            /// Stops the consumer after this long without a message, as for a cron job or an import. Default: it keeps waiting.
            ///
            /// The time counts only while the consumer has nothing to handle, and its source is healthy. The consumer also keeps
            /// running while messages in the broker may still reach it. Retries that are due later, and the messages behind them,
            /// [stay with the broker](crate::guide::reference::shutdown#stop-when-the-queue-is-empty), and the
            /// [report](crate::consumer::ShutdownReport::remaining) counts them.
            pub fn stop_when_idle(mut self, duration: Duration) -> Self {
                self.settings.idle_timeout = Some(duration);
                self
            }

            /// Sets how long a shutdown waits for handlers. Default: 10 s.
            ///
            /// Handlers that run longer are [cancelled](crate::Context::cancellation) and then dropped, and their messages are
            /// requeued. These [further steps](crate::guide::reference::shutdown) take at most 10 s more, apart from the count after
            /// [`stop_when_idle`](Self::stop_when_idle).
            #[doc(alias("shutdown_timeout"))]
            pub fn drain_timeout(mut self, timeout: Duration) -> Self {
                self.settings.drain_timeout = timeout;
                self
            }
        }

        /// # Limits
        impl<H, T: 'static $(, $output)?> $builder<H, T $(, $output)?> {
            /// Starts at most `calls` calls of the handler in each `period`, evenly spaced. Default: no limit.
            ///
            /// Retries count, too, and a batch is one call. The limit holds per consumer, unlike a [`shared_limit`](Self::shared_limit).
            pub fn rate_limit(mut self, calls: u32, period: Duration) -> Self {
                self.settings.rate_limit = Some(RateLimit { calls, period });
                self
            }

            /// Counts each call of the handler toward a limit that [all its users share](crate::guide::reference::limits#share-a-rate-limit).
            ///
            /// Call it again to obey [several limits](crate::guide::reference::limits#combine-limits). While the store of a limit is
            /// unreachable, no call starts, and the consumer reports a stall. A [`rate_limit`](Self::rate_limit) applies in addition.
            pub fn shared_limit(mut self, limit: SharedLimit) -> Self {
                self.settings.shared_limits.push(limit);
                self
            }

            /// Handles at most `max` messages with the same key at once. Messages without a key do not wait.
            /// [`header_key`](crate::consumer::header_key) takes the key from a header.
            ///
            /// A message that waits for its key occupies no worker, and keys take turns. The limit
            /// [holds per process](crate::guide::reference::limits#per-tenant-limits).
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

            /// Limits the number of messages that the consumer holds beyond one call for each worker. Default: 2,000.
            ///
            /// These messages are [prefetched](crate::guide::concurrency#prefetch), or wait for their key. On a
            /// [keyed RabbitMQ queue](crate::guide::reference::rabbitmq#keyed-queues), this is the whole prefetch, and lowering it can
            /// reorder the queue.
            #[doc(alias("prefetch", "prefetch_count", "basic_qos"))]
            pub fn max_prefetch(mut self, messages: usize) -> Self {
                self.settings.max_prefetch = messages;
                self
            }

            /// Stops [prefetching](crate::guide::concurrency#prefetch) while the consumer holds messages of this total size.
            /// Default: 64 MiB.
            ///
            /// Larger messages are still handled. A batch that exceeds this size starts at once.
            pub fn max_prefetch_bytes(mut self, bytes: usize) -> Self {
                self.settings.max_prefetch_bytes = bytes;
                self
            }
        }

        /// # Ordering
        impl<H, T: 'static $(, $output)?> $builder<H, T $(, $output)?> {
            /// Keeps the order of each [key](Message::with_key) on a Kafka topic or on another program's queue.
            ///
            /// This is [`ordered_by`](Self::ordered_by) with the key of the message. A [keyed queue](crate::guide::ordering#keyed-queues) with a
            /// limit of 1 keeps that order without being asked. Do not use it with a higher limit.
            pub fn ordered_by_key(mut self) -> Self {
                self.settings.ordered_by = Some(KeyOf::Own);
                self
            }

            /// Handles messages with the same key one by one, in the order of the queue. Messages without a key do not wait.
            /// A batch has at most one message of each key.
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
            /// [`max_prefetch`](Self::max_prefetch). A failed message [retries in place](crate::guide::reference::ordering#within-one-process): it waits
            /// in the process, and later messages of its key wait until it is acked or dead-lettered. The next process
            /// continues its attempts, except on SQS and NATS, which count deliveries.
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
            /// Each message is decoded twice: when it arrives, and for its call. If the codec has a transient error, or
            /// waits for more than 5 s, the message may have any key, so it runs alone. With a router, use `ordered_by` and
            /// `field_key`.
            pub fn ordered_by_payload<K: Hash>(mut self, key: impl Fn(&T) -> K + Send + Sync + 'static) -> Self {
                self.settings.ordered_by = Some(KeyOf::of_payload(self.decoder.clone(), key));
                self
            }
        }

        /// # Outages
        impl<H, T: 'static $(, $output)?> $builder<H, T $(, $output)?> {
            /// Receives messages only while `ready` is true. Its value can be the result of a health check.
            ///
            /// While it is false, a retryable failure requeues its message as the same attempt (on SQS and NATS, as the
            /// next one), unless the policy has no retries, or the message has its own attempts. When it becomes true
            /// again, messages start one at a time until one succeeds. The next one waits for at most 30 s, in case a
            /// handler hangs. Dropping the sender has the effect of `true`.
            pub fn readiness(mut self, ready: watch::Receiver<bool>) -> Self {
                self.settings.readiness = Some(ready);
                self
            }

            /// Pauses the consumer while the circuit is open, for a dependency that
            /// [needs rest](crate::guide::reference::outages#circuit-breakers-and-readiness). Default: none.
            ///
            /// A batch is one call, which succeeds if one of its messages does.
            pub fn circuit_breaker(mut self, breaker: CircuitBreaker) -> Self {
                self.settings.circuit_breaker = Some(breaker);
                self
            }
        }

        /// # Events
        impl<H, T: 'static $(, $output)?> $builder<H, T $(, $output)?> {
            /// Adds a function that is called after each settlement. It must not block.
            #[doc(alias("on_dead_letter", "on_error"))]
            pub fn on_event(mut self, observe: impl Fn(&ConsumerEvent) + Send + Sync + 'static) -> Self {
                self.settings.on_event.push(Box::new(observe));
                self
            }

            /// Sets the name of the handler in [events](ConsumerEvent::call), and in the consumer tag on RabbitMQ.
            /// Default: [`Handler::handler_name`](crate::handler::Handler::handler_name).
            pub fn named(mut self, name: impl Into<String>) -> Self {
                self.settings.handler_name = name.into().into();
                self
            }
        }
    };
}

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
/// [keeps killing the process](crate::guide::reference::poison_messages) is dead-lettered.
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
    handler: Box<dyn ErasedHandler>,
    types: PhantomData<fn() -> (H, O)>,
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
        let settings = Settings { routes, breakers, ..Settings::new(source, name) };
        Self {
            handler: Box::new(SingleAdapter(handler, decoder.clone())),
            decoder,
            settings,
            types: PhantomData,
        }
    }
}

setters!(QueueConsumer<H, T, O>);

/// # Running
impl<H, T: 'static, O> QueueConsumer<H, T, O> {
    /// Runs the consumer until `shutdown` ends, and then drains it.
    ///
    /// Pass [`shutdown_signal()`](super::shutdown_signal), or `token.clone().cancelled_owned()` for a `CancellationToken`. Unlike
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
    /// - The handler returns a [`Forward`] to `on_result`, which cannot publish it.
    pub fn start(self) -> Result<ConsumerHandle>
    where
        O: Done,
    {
        self.settings.start(self.handler)
    }

    /// Dead-letters no message for its number of unsettled deliveries. A message that may kill the process still runs alone.
    #[cfg(any(feature = "json", feature = "postgres", feature = "sqlite"))]
    pub(crate) fn without_delivery_limit(mut self) -> Self {
        self.settings.limits_deliveries = false;
        self
    }
}

/// # Your own settlements
impl<H: Handler<T>, T: Send + 'static, O> QueueConsumer<H, T, O> {
    /// Replaces [`default_on_result`](super::default_on_result), which maps the result of the handler to a settlement. A panic in `decide`
    /// retries the message.
    ///
    /// If the output is not [`Done`], match each of its values, and end with `Err(error) =>` [`default_on_error`](super::default_on_error)`(error)`.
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
    ///     Err(HandlerError::Timeout { .. }) => Nack::retry_after(Duration::from_mins(1), "busy").into(),
    ///     other => default_on_result(other),
    /// });
    /// # }
    /// ```
    pub fn on_result<F>(mut self, decide: F) -> QueueConsumer<H, T>
    where
        F: Fn(&Result<H::Output, HandlerError>, &Message) -> Settlement + Send + Sync + 'static,
    {
        self.settings.on_result = Some(erase(decide));
        self.settings.returns_forward = TypeId::of::<H::Output>() == TypeId::of::<Forward>();
        QueueConsumer {
            decoder: self.decoder,
            settings: self.settings,
            handler: self.handler,
            types: PhantomData,
        }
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

/// Runs a handler for [batches](crate::guide::concurrency#batches) of messages, and settles each message by its result.
///
/// A batch starts when it has 100 messages, or 100 ms after its first one arrived. Leases, retries, stalls and
/// shutdowns work as with a [`QueueConsumer`].
///
/// ```
/// # #[cfg(feature = "json")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> windlass::Result<()> {
/// use windlass::memory::MemoryBroker;
/// use windlass::{BatchConsumer, BatchContext, HandlerError};
///
/// async fn insert(readings: Vec<f64>, _: BatchContext) -> Result<(), HandlerError> {
///     println!("inserting {} rows", readings.len());
///     Ok(())
/// }
///
/// let queue = MemoryBroker::new().queue("readings");
/// ["20.5", "20.6", "20.4"].into_iter().for_each(|reading| queue.publish(reading));
/// let consumer = BatchConsumer::new(queue.source(), insert).max_batch_size(500).start()?;
/// queue.until(|queue| queue.acked() == 3).await?;
/// consumer.stop().await;
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "json"))]
/// # fn main() {}
/// ```
#[must_use = "a consumer does nothing until it is started"]
pub struct BatchConsumer<H, T> {
    decoder: Decoder<T>,
    settings: Settings,
    handler: Box<dyn ErasedHandler>,
    types: PhantomData<H>,
}

impl<H: BatchHandler<T>, T: Send + 'static> BatchConsumer<H, T> {
    /// Creates a consumer of JSON payloads.
    #[cfg(feature = "json")]
    pub fn new(source: Arc<dyn MessageSource>, handler: H) -> Self
    where
        T: serde::de::DeserializeOwned,
    {
        Self::with_decoder(source, Decoder::json(), handler)
    }

    /// Creates a consumer with another codec.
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
        let name = handler.batch_handler_name().into();
        let handler = Box::new(BatchAdapter(handler, decoder.clone()));
        Self { decoder, settings: Settings::new(source, name), handler, types: PhantomData }
            .max_batch_size(100)
            .max_batch_wait(Duration::from_millis(100))
    }
}

/// # Batches
impl<H, T: 'static> BatchConsumer<H, T> {
    /// Sets the largest number of messages in a batch. Default: 100.
    pub fn max_batch_size(mut self, messages: usize) -> Self {
        self.settings.batch_size = messages;
        self
    }

    /// Sets how long the first message of a batch waits for others. Default: 100 ms.
    #[doc(alias("linger", "batch_timeout"))]
    pub fn max_batch_wait(mut self, time: Duration) -> Self {
        self.settings.batch_wait = time;
        self
    }

    /// Like [`QueueConsumer::on_result`], for each message.
    pub fn on_result(
        mut self,
        decide: impl Fn(&Result<(), HandlerError>, &Message) -> Settlement + Send + Sync + 'static,
    ) -> Self {
        self.settings.on_result = Some(erase(decide));
        self
    }

    /// Starts the consumer on the current tokio runtime. Panics if there is none.
    ///
    /// # Errors
    ///
    /// The errors of [`QueueConsumer::start`]. `Invalid` if `max_batch_size` is 0 or over
    /// 10,000, or if `max_batch_wait` is over 10 minutes.
    pub fn start(self) -> Result<ConsumerHandle> {
        self.settings.start(self.handler)
    }

    /// Runs the consumer until `shutdown` ends, and then drains it.
    ///
    /// # Errors
    ///
    /// The errors of [`start`](Self::start), the error that ended the consumer, and the error of closing the source.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> Result<ShutdownReport> {
        self.start()?.run(shutdown).await
    }
}

setters!(BatchConsumer<H, T>);

impl<H, T> fmt::Debug for BatchConsumer<H, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchConsumer")
            .field("queue", &self.settings.source.queue_name())
            .field("max_batch_size", &self.settings.batch_size)
            .field("max_concurrent", &self.settings.max_concurrent)
            .finish_non_exhaustive()
    }
}

/// The options of a consumer or a stream, without the user's types. Setters cannot fail, so nothing is validated before
/// the start.
pub(super) struct Settings {
    source: Arc<dyn MessageSource>,
    /// True for a stream.
    is_stream: bool,
    handler_name: Arc<str>,
    /// The circuit breakers inside of the handler.
    breakers: Vec<CircuitBreaker>,
    routes: Option<Arc<Routes>>,
    /// `None` for the default mapping.
    on_result: Option<OnResult>,
    /// True if `on_result` would get a `Forward` that nothing has published.
    returns_forward: bool,
    on_event: Vec<Observer<ConsumerEvent>>,
    max_concurrent: usize,
    rate_limit: Option<RateLimit>,
    shared_limits: Vec<SharedLimit>,
    timeout: Option<Duration>,
    batch_size: usize,
    batch_wait: Duration,
    retry_policy: RetryPolicy,
    drain_timeout: Duration,
    idle_timeout: Option<Duration>,
    readiness: Option<watch::Receiver<bool>>,
    circuit_breaker: Option<CircuitBreaker>,
    /// False only for the outbox relay, which dead-letters no message for its unsettled deliveries.
    limits_deliveries: bool,
    ordered_by: Option<KeyOf>,
    /// All calls of `max_per_key`. Only one is valid, but dropping a limit silently would be worse than an error.
    per_key: Vec<(usize, KeyOf)>,
    /// The handles of schedules, which stop when they are dropped.
    schedules: Vec<Box<dyn Send + Sync>>,
    max_prefetch: usize,
    max_prefetch_bytes: usize,
}

impl Settings {
    fn new(source: Arc<dyn MessageSource>, handler_name: Arc<str>) -> Self {
        Self {
            source,
            is_stream: false,
            handler_name,
            breakers: Vec::new(),
            routes: None,
            on_result: None,
            returns_forward: false,
            on_event: Vec::new(),
            max_concurrent: 1,
            rate_limit: None,
            shared_limits: Vec::new(),
            timeout: None,
            batch_size: 1,
            batch_wait: Duration::ZERO,
            retry_policy: RetryPolicy::default(),
            drain_timeout: Duration::from_secs(10),
            idle_timeout: None,
            readiness: None,
            circuit_breaker: None,
            limits_deliveries: true,
            ordered_by: None,
            per_key: Vec::new(),
            schedules: Vec::new(),
            max_prefetch: Prefetch::DEFAULT_MAX,
            max_prefetch_bytes: Prefetch::default().bytes,
        }
    }

    /// Returns the settings of a stream, with the prefetch limits that the program has given to its source.
    pub(super) fn for_stream(source: Arc<dyn MessageSource>) -> Self {
        let Prefetch { messages, bytes, of_single_consumer, .. } = SourceState::of(&*source).prefetch;
        let messages = of_single_consumer.or(Some(messages).filter(|messages| *messages < usize::MAX));
        Self {
            is_stream: true,
            max_prefetch: messages.unwrap_or(Prefetch::DEFAULT_MAX),
            max_prefetch_bytes: bytes,
            ..Self::new(source, "".into())
        }
    }

    /// Tells the source who reads it, and sets its prefetch. Returns the shared state for that reader, and its key
    /// function.
    pub(super) fn connect(mut self) -> (Arc<Control>, Option<KeyOf>) {
        let source = SourceState::of(&*self.source);
        if source.keys.is_left_to_consumer {
            self.ordered_by.get_or_insert(KeyOf::Own);
        }
        let mut rules = self.rules(&source);
        describe(&*self.source, |state| {
            state.handler_name = (!self.is_stream).then(|| Arc::clone(&self.handler_name));
        });
        tell_engine(&*self.source, rules.reader);
        // A stream without keys holds no backlog, so the limits of its program stay as they are.
        let sets_limits = !self.is_stream || rules.order != Order::None;
        // A source that refuses the limits might reorder its buffer, so the consumer does not read past busy keys.
        if sets_limits && !self.source.set_prefetch(rules.prefetch(0)) {
            (rules.max_waiting, rules.longest_wait) = (0, None);
        }
        let key_of = self.per_key.pop().map(|(_, key_of)| key_of).or(self.ordered_by.take());
        let Self { source, handler_name, routes, retry_policy, readiness, breakers, on_event, .. } = self;
        let config = UserConfig { source, handler_name, routes, retry_policy, readiness, breakers, on_event };
        (Control::new(config, rules), key_of)
    }

    /// Starts a consumer.
    fn start(mut self, handler: Box<dyn ErasedHandler>) -> Result<ConsumerHandle> {
        self.check()?;
        self.source = adapt(self.source);
        self.breakers.extend(self.circuit_breaker.clone());
        let (circuit_breaker, on_result) = (self.circuit_breaker.take(), self.on_result.take());
        let (mut shared_limits, schedules) = (take(&mut self.shared_limits), take(&mut self.schedules));
        let policies = Vec::from_iter(self.retry_policies().cloned());
        let Self { rate_limit, drain_timeout, .. } = self;
        let (control, key_of) = self.connect();
        control.update(|state, _| {
            state.scheduler.limit_routes(control.routes.as_ref().map_or(&[], |routes| &routes.limits));
            state.scheduler.rates.set_own(rate_limit);
            state.scheduler.rates.shared = SharedLimit::permits(&mut shared_limits);
        });
        log_start(&control);
        policies.iter().for_each(|policy| check_retries(&*control.source, policy));
        #[cfg(feature = "crash-test")]
        let (handler, key_of) = attach_probe(&control, handler, key_of, control.rules.per_key == 1);
        let handler = controlled_clock::attach(&control, handler);
        let caller = Caller { control: Arc::clone(&control), handler, circuit_breaker, on_result };
        let supervisor = supervisor::run(caller, key_of, shared_limits, schedules, drain_timeout);
        tokio::spawn(tracked(&*control.clock, supervisor));
        Ok(ConsumerHandle::new(control))
    }

    /// Returns the retry policy of the consumer, and those of its routes.
    fn retry_policies(&self) -> impl Iterator<Item = &RetryPolicy> {
        let of_routes = self.routes.iter().flat_map(|routes| &routes.policies);
        of_routes.filter_map(|route| route.retries.as_ref()).chain([&self.retry_policy])
    }

    /// Returns the timeout of the consumer, and those of its routes.
    fn timeouts(&self) -> impl Iterator<Item = Duration> {
        let of_routes = self.routes.iter().flat_map(|routes| &routes.policies);
        of_routes.filter_map(|route| route.timeout).chain(self.timeout)
    }

    /// Returns the number of limits for keys.
    fn keys(&self) -> usize {
        self.per_key.len() + usize::from(self.ordered_by.is_some())
    }

    /// Returns a name that several shared limits have.
    fn repeated_limit(&self) -> Option<&str> {
        let mut names = HashSet::new();
        self.shared_limits.iter().map(SharedLimit::name).find(|name| !names.insert(*name))
    }

    fn check(&self) -> Result<()> {
        check_concurrency(START, self.max_concurrent)?;
        self.rate_limit.iter().try_for_each(|limit| check_rate_limit(START, *limit))?;
        let text = if self.retry_policies().any(RetryPolicy::has_zero_delay) {
            "the retry policy has a zero delay; use at least 1 ms".to_owned()
        } else if let Some(mistake) = self.routes.as_ref().and_then(|routes| routes.mistake()) {
            mistake.to_owned()
        } else if self.returns_forward {
            "the handler returns a `Forward`, whose messages would never be published; wrap the handler in \
             `Forward::with(broker, handler)`"
                .to_owned()
        } else if self.timeouts().any(|limit| limit.is_zero()) {
            "`timeout` is 0, so every handler call would time out; use at least 1 ms".to_owned()
        } else if self.idle_timeout.is_some_and(|timeout| timeout.is_zero()) {
            "`stop_when_idle` is 0, so the consumer could stop before its first message; use a few seconds"
                .to_owned()
        } else if !self.per_key.is_empty() && key_facts(&*self.source).is_left_to_consumer {
            "`max_per_key` would break the order of this keyed queue, because on this broker the consumer keeps \
             it, and has only one key for each message; remove `max_per_key`, or replace it with `ordered_by`"
                .to_owned()
        } else if let Some(name) = self.repeated_limit() {
            format!("two shared limits are both named {name:?}; give each a unique name")
        } else if self.keys() > 1 {
            "the consumer has more than one key function; keep only one call of `ordered_by` or `max_per_key`"
                .to_owned()
        } else if self.per_key.iter().any(|(max, _)| *max == 0) {
            "`max_per_key` is 0, so no message with a key could start; use at least 1".to_owned()
        } else if !(1..=LARGEST_BATCH).contains(&self.batch_size) {
            format!("`max_batch_size` is {}; use 1 to {LARGEST_BATCH}", self.batch_size)
        } else if self.batch_wait > LONGEST_BATCH_WAIT {
            format!("`max_batch_wait` is {:?}; use at most 10 minutes", self.batch_wait)
        } else {
            return Ok(());
        };
        Err(invalid(START, text))
    }

    fn rules(&self, source: &SourceState) -> Rules {
        let (capabilities, per_key) =
            (self.source.capabilities(), self.per_key.first().map_or(1, |(max, _)| *max));
        let rules = Rules {
            concurrency: self.max_concurrent,
            batch_size: self.batch_size,
            batch_wait: self.batch_wait,
            max_waiting: self.max_prefetch,
            max_waiting_bytes: self.max_prefetch_bytes,
            longest_wait: capabilities.lease.is_none().then_some(LONGEST_UNLEASED_WAIT),
            fixed_prefetch: None,
            order: match self.ordered_by {
                Some(_) => Order::ByKeyThroughRetries,
                None if self.per_key.is_empty() => Order::None,
                None => Order::ByKey,
            },
            retry_limits: source.retry_limits,
            reader: Reader {
                is_stream: self.is_stream,
                // A stream's loop has no `timeout`, so only the broker can end its hold on a message.
                keeps_deliveries: !self.is_stream,
                call_timeout: self.timeouts().max(),
                counts_crashes: self.limits_deliveries,
                is_ordered_by_key: matches!(self.ordered_by, Some(KeyOf::Own)),
                retries_in_place: self.ordered_by.is_some(),
                is_behind_wrapper: false,
            },
            is_sequential: self.is_stream && source.has_order(),
            per_key,
            is_partitioned: capabilities.partitioned,
            has_exact_attempts: capabilities.exact_attempts,
            has_engine: engine_state(&*self.source).is_some(),
            idle_timeout: self.idle_timeout,
            call_timeout: self.timeout,
            // The dead letters of a dead-letter queue stay in it.
            limits_deliveries: self.limits_deliveries && !is_dead_letter_queue(self.source.queue_name()),
            max_deliveries: self.retry_policies().map(RetryPolicy::attempts).fold(MAX_DELIVERIES, u32::max),
        };
        if !source.is_keyed_by_single_consumer() {
            return rules;
        }
        Rules {
            fixed_prefetch: Some(Prefetch::for_single_consumer(self.max_prefetch)),
            // The source holds its whole prefetch in any case, for any time.
            max_waiting_bytes: usize::MAX,
            longest_wait: None,
            limits_deliveries: false,
            ..rules
        }
    }
}

/// Logs the start of a consumer, and warns of settings that cannot have their effect.
fn log_start(control: &Control) {
    let (queue, rules) = (&*control.queue, &control.rules);
    let retries = control.retry_policy.retries();
    tracing::info!(
        target: LOG, queue, system = control.source.system(), handler = &*control.handler_name,
        max_concurrent = rules.concurrency, max_batch_size = (rules.batch_size > 1).then_some(rules.batch_size),
        retries, timeout = rules.call_timeout.map(tracing::field::debug), "the consumer has started"
    );
    if let Some(max_prefetch) =
        rules.fixed_prefetch.filter(|limit| *limit < rules.concurrency * rules.batch_size)
    {
        tracing::warn!(
            target: LOG, queue, max_prefetch,
            "some workers will stay idle: on a keyed queue, `max_prefetch` also limits running messages, and \
             it is lower than the consumer's concurrency ({:?}); on every replica, raise `max_prefetch` to a \
             few times the concurrency",
            rules.concurrency * rules.batch_size
        );
    }
}

/// Wraps the handler and the function for keys, if a crash test runs the consumer.
#[cfg(feature = "crash-test")]
fn attach_probe(
    control: &Arc<Control>,
    handler: Box<dyn ErasedHandler>,
    key_of: Option<KeyOf>,
    has_one_slot_per_key: bool,
) -> (Box<dyn ErasedHandler>, Option<KeyOf>) {
    let Some(probe) = probe::current() else { return (handler, key_of) };
    let is_ordered = has_one_slot_per_key && key_of.is_some();
    let queue = &*control.queue;
    probe.note_consumer(queue, is_ordered, ProbedConsumer(Arc::downgrade(control)));
    let key_of = match key_of {
        Some(key_of) if is_ordered => Some(KeyOf::Probed(Box::new(key_of), Arc::clone(&probe))),
        other => other,
    };
    (Box::new(Probed { queue: queue.to_owned(), handler, probe }), key_of)
}
