//! Consumers, which run a handler for each message of a queue.
//!
//! # Spans
//!
//! Each call of a handler runs in a span `process`, so the lines that it logs show the id of its message in
//! `messaging.message.id`. The span of a batch has `messaging.batch.message_count` instead.
//!
//! With `trace_context_layer!` in your subscriber, the span has all fields of OpenTelemetry's [conventions for
//! messaging](https://github.com/open-telemetry/semantic-conventions/tree/v1.39.0/docs/messaging). A publish then has a span
//! `send`, which becomes the parent of `process`. Each message of a batch has a span, too, and that of the batch links to them.

#![expect(clippy::vec_box, reason = "a message moves between collections many times, mostly under the lock")]

mod call;
mod erased_handler;
mod controlled_clock;
mod consumers;
mod control;
#[doc(hidden)] // shown as `windlass::deliveries`
pub mod deliveries;
mod event;
#[cfg(feature = "metrics")]
pub(crate) mod exporters;
pub(crate) mod stream;
mod handle;
mod idle;
mod in_flight;
mod intake;
mod journal;
mod keys;
mod lifecycle;
mod log;
mod losses;
mod neighbours;
mod on_result;
#[cfg(feature = "crash-test")]
pub(crate) mod probe;
mod progress;
mod release;
mod report;
mod shared_limits;
mod retry_limits;
mod running;
mod scheduler;
mod builder;
mod settle;
mod signal;
mod stall;
mod status;
mod late_successes;
mod supervisor;
mod verdict;
mod watcher;
mod worker;

use std::any::TypeId;
use std::fmt;
use std::hash::Hash;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;



pub use crate::handler::retry_policy::RetryPolicy;
pub use builder::BatchConsumer;
pub use consumers::Consumers;
pub use event::ConsumerEvent;
pub use handle::ConsumerHandle;
pub use journal::Journal;
#[cfg(feature = "json")]
pub use keys::field_key;
pub use keys::header_key;
pub use on_result::{default_on_error, default_on_result};
pub use progress::{Progress, Stall, StallReason};
pub use signal::{run, shutdown_signal};
pub use status::{PauseReason, ShutdownReport, Stats, Status, ThrottleReason};

pub use crate::handler::Outcome;

use self::erased_handler::{Callee, OneByOne};
use self::keys::KeyOf;
use self::on_result::erase;
use self::scheduler::RateLimit;
use self::builder::{setters, Settings};
use crate::broker::{Broker, SharedLimit};
use crate::codec::Codec;
use crate::codec::queue::Queue;
use crate::error::Result;
use crate::handler::{CircuitBreaker, Decoder, Done, Forward, Handler, HandlerError};
use crate::message::Message;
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
    handler: Box<dyn Callee>,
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
        Self { handler: Box::new(OneByOne(handler, decoder.clone())), decoder, settings, types: PhantomData }
    }
}

setters!(QueueConsumer<H, T, O>);

/// # Running
impl<H, T: 'static, O> QueueConsumer<H, T, O> {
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
    /// Replaces [`default_on_result`], which maps the result of the handler to a settlement. A panic in `decide`
    /// retries the message.
    ///
    /// If the output is not [`Done`], match each of its values, and end with `Err(error) =>` [`default_on_error`]`(error)`.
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
