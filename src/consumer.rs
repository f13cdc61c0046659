//! Consumers, which run a handler for each message of a queue.
//!
//! # Spans
//!
//! Each call of a handler runs in a span `process <queue>` with the field names of OpenTelemetry's [conventions for
//! messaging](https://github.com/open-telemetry/semantic-conventions/tree/v1.39.0/docs/messaging). With the feature
//! `otel`, the parent of this span is the span that published the message. This needs a layer of
//! `tracing-opentelemetry` 0.34 in your subscriber. With another version, no trace context is passed on.

mod announcer;
mod call;
mod control;
mod drain;
mod event;
mod handle;
mod in_flight;
mod journal;
mod on_result;
mod recall;
mod reporter;
mod retry_policy;
mod scheduler;
mod signal;
mod status;
mod supervisor;
mod worker;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use event::{ConsumerEvent, Outcome};
pub use handle::ConsumerHandle;
pub use journal::Journal;
pub use on_result::default_on_result;
pub use retry_policy::RetryPolicy;
pub use signal::{run, shutdown_signal};
pub use status::{PauseReason, ShutdownReport, Stats, Status, ThrottleReason};

use self::call::{Caller, Decode, OnResult};
use self::control::Control;
use self::reporter::OnEvent;
use self::scheduler::{Order, Rules};
use self::worker::KeyOf;
use crate::codec::Codec;
use crate::error::{Error, ErrorKind, Result};
use crate::handler::{CircuitBreaker, Handler, HandlerError};
use crate::message::Message;
use crate::source::{MessageSource, Prefetch, Settlement};

/// The highest `max_concurrent`. Each needs a task.
const MOST_WORKERS: usize = 65_536;

/// The longest wait of a message for its key if there is no lease to renew. Such brokers limit the time of a delivery,
/// typically to 30 minutes, and count a longer one against the message.
const LONGEST_UNLEASED_WAIT: Duration = Duration::from_secs(15 * 60);

/// Runs a handler for each message of a source, and settles the message according to the result.
///
/// By default, it handles one message at a time, retries failed messages after 1 s, 2 s and 4 s, and then dead-letters
/// them. After 20 retryable failures in a row, it suspects an [outage](crate::guide::failures#outages), and slows down.
/// By itself, it ends only after a broker error that is not [transient](Error::is_transient).
///
/// A message can arrive more than once, for example after a crash. After 20 crashes or lost connections, it is
/// dead-lettered with the cause `too_many_deliveries`. Some [brokers](crate::guide::brokers) have another limit.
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
pub struct QueueConsumer<H: Handler<T>, T> {
    source: Arc<dyn MessageSource>,
    handler: H,
    decode: Decode<T>,
    on_result: OnResult<H::Output>,
    on_event: Vec<OnEvent>,
    max_concurrent: usize,
    retry_policy: RetryPolicy,
    drain_timeout: Duration,
    readiness: Option<watch::Receiver<bool>>,
    circuit_breaker: Option<CircuitBreaker>,
    watches_outages: bool,
    key_of: Option<KeyOf>,
    retries_in_place: bool,
    max_prefetch: usize,
    max_prefetch_bytes: usize,
}

impl<H: Handler<T>, T: Send + 'static> QueueConsumer<H, T> {
    /// Creates a consumer of JSON payloads.
    #[cfg(feature = "json")]
    pub fn new(source: Arc<dyn MessageSource>, handler: H) -> Self
    where
        T: serde::de::DeserializeOwned,
    {
        Self::with_decoder(source, Arc::new(crate::codec::decode_json::<T>), handler)
    }

    /// Creates a consumer with another codec, such as [`Raw`](crate::codec::Raw). A typed [`Queue`](crate::Queue) is a
    /// codec, too.
    pub fn with_codec(source: Arc<dyn MessageSource>, codec: impl Codec<T>, handler: H) -> Self {
        Self::with_decoder(source, Arc::new(move |message: &Message| codec.decode(message)), handler)
    }

    fn with_decoder(source: Arc<dyn MessageSource>, decode: Decode<T>, handler: H) -> Self {
        Self {
            source,
            handler,
            decode,
            on_result: Arc::new(|result, _| default_on_result(result)),
            on_event: Vec::new(),
            max_concurrent: 1,
            retry_policy: RetryPolicy::default(),
            drain_timeout: Duration::from_secs(10),
            readiness: None,
            circuit_breaker: None,
            watches_outages: true,
            key_of: None,
            retries_in_place: false,
            max_prefetch: 2_000,
            max_prefetch_bytes: Prefetch::default().bytes,
        }
    }

    /// Sets how many messages are handled at once. Default: 1.
    pub fn max_concurrent(mut self, max: usize) -> Self {
        self.max_concurrent = max;
        self
    }

    /// Replaces [`default_on_result`], which maps the result of the handler to a settlement. A panic in `decide`
    /// retries the message. During an [outage](crate::guide::failures#outages), a retryable failure is postponed instead
    /// of being retried or dead-lettered.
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
    ///     // This delay replaces the retry policy, which would limit the attempts.
    ///     Err(HandlerError::Timeout { .. }) if message.attempt() < 10 => {
    ///         Nack::retry_after(Duration::from_secs(60), "busy").into()
    ///     }
    ///     other => default_on_result(other),
    /// });
    /// # }
    /// ```
    pub fn on_result<F>(mut self, decide: F) -> Self
    where
        F: Fn(&Result<H::Output, HandlerError>, &Message) -> Settlement + Send + Sync + 'static,
    {
        self.on_result = Arc::new(decide);
        self
    }

    /// Sets the delays of retries. Default: 1 s, 2 s and 4 s, then the message is dead-lettered.
    pub fn retry_policy(mut self, policy: RetryPolicy) -> Self {
        self.retry_policy = policy;
        self
    }

    /// Adds a function that is called after each settlement. It must not block.
    pub fn on_event(mut self, observe: impl Fn(&ConsumerEvent) + Send + Sync + 'static) -> Self {
        self.on_event.push(Box::new(observe));
        self
    }

    /// Sets how long a shutdown waits for handlers. Default: 10 s.
    ///
    /// Handlers that run longer are cancelled, see [`Context::cancellation`](crate::Context::cancellation). One second
    /// later, they are dropped, and their messages are requeued. Closing the source takes at most 8 s more.
    pub fn drain_timeout(mut self, timeout: Duration) -> Self {
        self.drain_timeout = timeout;
        self
    }

    /// Receives messages only while `ready` is true. Its value can be the result of a health check.
    ///
    /// While it is false, failed messages are requeued as the same attempt (on SQS and NATS, as the next one). When it becomes
    /// true again, one message must succeed before the others follow. Dropping the sender has the effect of `true`.
    pub fn readiness(mut self, ready: watch::Receiver<bool>) -> Self {
        self.readiness = Some(ready);
        self
    }

    /// Replaces the default rule for [outages](crate::guide::failures#outages) with a circuit breaker, which stops all
    /// calls while it is open. Bad messages can open it, too, and then hold up the others.
    ///
    /// With `None`, the consumer has neither, and an outage of a database can dead-letter a whole queue.
    pub fn circuit_breaker(mut self, breaker: impl Into<Option<CircuitBreaker>>) -> Self {
        self.circuit_breaker = breaker.into();
        self.watches_outages = false;
        self
    }

    /// Handles messages with the same key one by one, in the order of the queue. Messages without a key do not wait.
    ///
    /// ```
    /// # #[cfg(feature = "json")]
    /// # fn consumer(source: std::sync::Arc<dyn windlass::MessageSource>) {
    /// # use windlass::{Context, HandlerError, QueueConsumer};
    /// # async fn ship(_: u32, _: Context) -> Result<(), HandlerError> { Ok(()) }
    /// let consumer = QueueConsumer::new(source, ship)
    ///     .max_concurrent(16)
    ///     .ordered_by(|message| Some(message.headers().get("customer")?.as_str()?.to_owned()));
    /// # }
    /// ```
    ///
    /// A message that waits for its key occupies no worker. The consumer reads past it, up to
    /// [`max_prefetch`](Self::max_prefetch). A failed message loses its [place](crate::guide::prefetch#keys), unless you
    /// add [`retry_in_place`](Self::retry_in_place). Several consumers of a queue do not wait for each other.
    pub fn ordered_by<K: Into<String>>(
        mut self,
        key: impl Fn(&Message) -> Option<K> + Send + Sync + 'static,
    ) -> Self {
        self.key_of = Some(Box::new(move |message| key(message).map(Into::into)));
        self
    }

    /// Keeps the order of each key of [`ordered_by`](Self::ordered_by) through retries.
    ///
    /// A failed message waits for its retry in the process, without a worker. Later messages of its key wait until it is
    /// acked or dead-lettered. The broker does not count these attempts, so they start again after a pause or a restart.
    ///
    /// At a pause or a shutdown, waiting messages return to the queue when the running handlers have ended.
    ///
    /// On RabbitMQ, all attempts of a message must fit into the broker's `consumer_timeout`, 30 minutes by default.
    pub fn retry_in_place(mut self) -> Self {
        self.retries_in_place = true;
        self
    }

    /// Limits the number of messages that the consumer holds beyond one for each worker. Default: 2,000.
    ///
    /// These messages are [prefetched](crate::guide::prefetch#prefetch), or wait for their key. The guide has the worst
    /// case for each broker.
    pub fn max_prefetch(mut self, messages: usize) -> Self {
        self.max_prefetch = messages;
        self
    }

    /// Stops [prefetching](crate::guide::prefetch#prefetch) while the consumer holds messages of this total size.
    /// Default: 64 MiB.
    ///
    /// Larger messages are still handled.
    pub fn max_prefetch_bytes(mut self, bytes: usize) -> Self {
        self.max_prefetch_bytes = bytes;
        self
    }

    /// Starts the consumer on the current tokio runtime. Panics if there is none.
    ///
    /// # Errors
    ///
    /// `Invalid` if `max_concurrent` is 0 or over 65,536, if the retry policy has a zero delay, or if `retry_in_place`
    /// is set without `ordered_by`.
    pub fn start(self) -> Result<ConsumerHandle> {
        let mut rules = self.rules()?;
        let is_limited = self.source.set_prefetch(Prefetch {
            messages: self.max_prefetch.saturating_add(self.max_concurrent),
            bytes: self.max_prefetch_bytes,
            ordered: rules.order != Order::None,
        });
        if !is_limited {
            (rules.max_waiting, rules.longest_wait) = (0, None);
        }
        let breakers = self.circuit_breaker.iter().cloned().chain(self.handler.circuit_breakers()).collect();
        let control = Control::new(self.source, rules, self.readiness, breakers);
        let caller = Caller {
            control: Arc::clone(&control),
            handler: self.handler,
            decode: self.decode,
            circuit_breaker: self.circuit_breaker,
            on_result: self.on_result,
            retry_policy: self.retry_policy,
            cancellation: CancellationToken::new(),
            interrupt: CancellationToken::new(),
        };
        tokio::spawn(supervisor::run(caller, self.key_of, self.on_event, self.drain_timeout));
        Ok(ConsumerHandle::new(control))
    }

    /// Checks the settings, and returns those of the scheduler.
    fn rules(&self) -> Result<Rules> {
        if !(1..=MOST_WORKERS).contains(&self.max_concurrent) {
            let text = format!("`max_concurrent` is {}; use 1 to {MOST_WORKERS}", self.max_concurrent);
            return Err(invalid(text));
        }
        if self.retry_policy.has_zero_delay() {
            return Err(invalid("the retry policy has a zero delay; use at least 1 ms"));
        }
        let order = match (&self.key_of, self.retries_in_place) {
            (None, false) => Order::None,
            (None, true) => {
                return Err(invalid("`retry_in_place` has no keys to keep in order; add `ordered_by`"));
            }
            (Some(_), false) => Order::ByKey,
            (Some(_), true) => Order::ByKeyThroughRetries,
        };
        Ok(Rules {
            concurrency: self.max_concurrent,
            max_waiting: self.max_prefetch,
            max_waiting_bytes: self.max_prefetch_bytes,
            longest_wait: self.source.capabilities().lease.is_none().then_some(LONGEST_UNLEASED_WAIT),
            order,
            watches_outages: self.watches_outages,
        })
    }

    /// Runs the consumer until `shutdown` ends, and then drains it.
    ///
    /// Pass [`shutdown_signal()`], or `token.cancelled()` of a `CancellationToken`.
    ///
    /// # Errors
    ///
    /// The errors of [`start`](Self::start), the error that ended the consumer, and the error of closing the source.
    pub async fn run(self, shutdown: impl Future<Output = ()>) -> Result<ShutdownReport> {
        let handle = self.start()?;
        let report = tokio::select! {
            biased;
            report = handle.wait() => report,
            () = shutdown => handle.stop().await,
        };
        report.error.clone().map_or(Ok(report), Err)
    }
}

fn invalid(text: impl Into<String>) -> Error {
    Error::new(ErrorKind::Invalid, "start consumer").with_message(text)
}

impl<H: Handler<T>, T> fmt::Debug for QueueConsumer<H, T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("QueueConsumer")
            .field("queue", &self.source.queue_name())
            .field("max_concurrent", &self.max_concurrent)
            .finish_non_exhaustive()
    }
}
