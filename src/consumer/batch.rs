//! The consumer that calls its handler with batches.

use std::fmt;
use std::hash::Hash;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::callee::{Callee, Together};
use super::event::ConsumerEvent;
use super::handle::ConsumerHandle;
use super::keys::KeyOf;
use super::on_result::erase;
use super::scheduler::RateLimit;
use super::setters::setters;
use super::settings::Settings;
use super::status::ShutdownReport;
use crate::broker::{Broker, SharedLimit};
use crate::codec::Codec;
use crate::codec::queue::Queue;
use crate::error::Result;
use crate::handler::retry_policy::RetryPolicy;
use crate::handler::{BatchHandler, CircuitBreaker, Decoder, HandlerError};
use crate::message::Message;
use crate::source::{MessageSource, Settlement};

/// Runs a handler for [batches](crate::guide::concurrency#batches) of messages, and settles each message by its result.
///
/// A batch starts when it has 100 messages, or 100 ms after its first one arrived. Leases, retries, stalls and
/// shutdowns work as with a [`QueueConsumer`](super::QueueConsumer).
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
    handler: Box<dyn Callee>,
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
        let handler = Box::new(Together(handler, decoder.clone()));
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

    /// Like [`QueueConsumer::on_result`](super::QueueConsumer::on_result), for each message.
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
    /// The errors of [`QueueConsumer::start`](super::QueueConsumer::start). `Invalid` if `max_batch_size` is 0 or over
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

#[cfg(test)]
mod tests;
