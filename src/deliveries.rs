//! Deliveries as a `Stream`, for a plain loop without a handler.
//!
//! Call [`deliveries`](crate::MessageSource#method.deliveries) on a source, or
//! [`payloads`](crate::MessageSource#method.payloads) to decode them.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, FuturesUnordered, StreamExt};

use crate::codec::Codec;
use crate::consumer::default_on_result;
use crate::error::{BoxError, Chain, Result};
use crate::handler::HandlerError;
use crate::message::Message;
use crate::queue::is_dead_letter_queue;
use crate::source::{Delivery, Lease, MessageSource, Nack, Settled, Settlement};

/// The pause after an error.
const PAUSE: Duration = Duration::from_millis(100);

/// The largest number of invalid messages that are being dead-lettered at once.
const MAX_REJECTING: usize = 1_000;

impl dyn MessageSource {
    /// Returns the messages of this source as a stream.
    ///
    /// The [lease](crate::source::Capabilities::lease) of a delivery is renewed until it is settled or dropped.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use futures::TryStreamExt;
    /// use windlass::memory::MemoryBroker;
    ///
    /// let queue = MemoryBroker::new().queue("orders");
    /// queue.publish("hello");
    ///
    /// let mut deliveries = queue.source().deliveries();
    /// while let Some(delivery) = deliveries.try_next().await? {
    ///     println!("{:?}", delivery.message().body());
    ///     if let Err(error) = delivery.ack().await {
    ///         eprintln!("{error}"); // the message may arrive again
    ///     }
    ///     # break;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub fn deliveries(self: Arc<Self>) -> Deliveries {
        let next = |source: Option<Arc<Self>>| async move {
            let source = source?;
            loop {
                match source.receive().await {
                    Ok(Delivery { message, receipt }) => {
                        let mut lease = Lease::new(receipt, Arc::clone(&source), source.clock().now());
                        lease.renew_in_background();
                        let delivery = StreamDelivery { message, lease };
                        return Some((Ok(delivery), Some(source)));
                    }
                    Err(error) if error.is_transient() => source.clock().sleep(PAUSE).await,
                    Err(error) => return Some((Err(error), None)),
                }
            }
        };
        stream::unfold(Some(self), next).boxed()
    }

    /// Returns the JSON payloads of this source as a stream, each with its [delivery](#method.deliveries).
    ///
    /// A message that cannot be decoded is dead-lettered with the cause `validation:input`, and the stream goes on.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use futures::TryStreamExt;
    /// use windlass::memory::MemoryBroker;
    ///
    /// let queue = MemoryBroker::new().queue("readings");
    /// queue.publish("warm");
    /// queue.publish("20.5");
    ///
    /// let mut readings = queue.source().payloads::<f64>();
    /// while let Some((degrees, delivery)) = readings.try_next().await? {
    ///     assert_eq!((degrees, queue.dead_letters().len()), (20.5, 1));
    ///     delivery.ack().await?;
    ///     # break;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[cfg(feature = "json")]
    pub fn payloads<T: serde::de::DeserializeOwned + Send + 'static>(self: Arc<Self>) -> Payloads<T> {
        decoded(self, crate::codec::decode_json)
    }

    /// Like [`payloads`](#method.payloads), with another codec or a typed [`Queue`](crate::Queue).
    pub fn payloads_with_codec<T: Send + 'static>(self: Arc<Self>, codec: impl Codec<T>) -> Payloads<T> {
        decoded(self, move |message| codec.decode(message))
    }
}

fn decoded<T: Send + 'static>(
    source: Arc<dyn MessageSource>,
    decode: impl Fn(&Message) -> Result<T, BoxError> + Send + 'static,
) -> Payloads<T> {
    let decoder = Decoder {
        deliveries: Arc::clone(&source).deliveries(),
        source,
        decode,
        rejecting: FuturesUnordered::new(),
    };
    stream::unfold(decoder, async |mut decoder| Some((decoder.next().await?, decoder))).boxed()
}

struct Decoder<F> {
    source: Arc<dyn MessageSource>,
    deliveries: Deliveries,
    decode: F,
    /// The settlements of invalid messages. Valid ones do not wait for them.
    rejecting: FuturesUnordered<Settled>,
}

impl<T, F: Fn(&Message) -> Result<T, BoxError>> Decoder<F> {
    async fn next(&mut self) -> Option<Result<(T, StreamDelivery)>> {
        let queue = self.source.queue_name();
        loop {
            let delivery = tokio::select! {
                biased;
                Some(rejected) = self.rejecting.next() => {
                    if let Err(error) = rejected {
                        tracing::warn!(queue, error = %Chain(&error), "could not dead-letter an invalid message");
                    }
                    continue;
                }
                delivery = self.deliveries.next(), if self.rejecting.len() < MAX_REJECTING => match delivery? {
                    Ok(delivery) => delivery,
                    Err(error) => return Some(Err(error)),
                },
            };
            let settlement = match (self.decode)(&delivery.message) {
                Ok(payload) => return Some(Ok((payload, delivery))),
                Err(error) => default_on_result::<()>(&Err(HandlerError::invalid_input(error))),
            };
            tracing::warn!(queue, id = delivery.message.id(), %settlement, "a message is invalid");
            self.rejecting.push(delivery.lease.settle(&settlement));
            // Dead letters of a dead-letter queue stay in it, and come back at once.
            if is_dead_letter_queue(queue) {
                self.source.clock().sleep(PAUSE).await;
            }
        }
    }
}

/// The messages of a source as a stream.
///
/// Tries again after a [transient](crate::Error::is_transient) error, such as a lost connection. Any other error is the
/// last item.
pub type Deliveries = BoxStream<'static, Result<StreamDelivery>>;

/// The payloads of a source as a stream. Treats errors like [`Deliveries`].
pub type Payloads<T> = BoxStream<'static, Result<(T, StreamDelivery)>>;

/// A message of a [`Deliveries`] stream. If it is dropped without a settlement, the message is requeued.
#[must_use = "a delivery that is dropped is requeued"]
pub struct StreamDelivery {
    message: Message,
    lease: Lease,
}

impl StreamDelivery {
    /// Returns the message.
    pub fn message(&self) -> &Message {
        &self.message
    }

    /// Deletes the message from the queue.
    ///
    /// # Errors
    ///
    /// Like [`MessageSource::ack`].
    pub async fn ack(self) -> Result<()> {
        self.lease.settle(&Settlement::Ack).await
    }

    /// Retries, dead-letters or requeues the message. A retry without a delay is immediate, and retries have no limit.
    ///
    /// # Errors
    ///
    /// Like [`MessageSource::nack`].
    pub async fn nack(self, nack: Nack) -> Result<()> {
        self.lease.settle(&nack.into()).await
    }

    /// Renews the lease now, which shows whether the message is still in flight.
    ///
    /// # Errors
    ///
    /// Like [`MessageSource::extend`].
    pub async fn extend(&self) -> Result<()> {
        self.lease.extend().await
    }
}

impl Drop for StreamDelivery {
    fn drop(&mut self) {
        self.lease.requeue("dropped");
    }
}

impl fmt::Debug for StreamDelivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamDelivery").field("message", &self.message).finish_non_exhaustive()
    }
}
