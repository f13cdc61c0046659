//! Deliveries as a `Stream`, for a plain loop without a handler.
//!
//! Call [`deliveries`](crate::MessageSource#method.deliveries) on a source, or
//! [`payloads`](crate::MessageSource#method.payloads) to decode them. For an `Arc` of your own type of source, import
//! [`MessageSourceExt`].
//!
//! [`StreamDelivery::settle`] acks, retries or dead-letters a message by the result of your work. A message that
//! [keeps killing the process](crate::guide::reference::poison_messages) is dead-lettered by the stream, as is one that has
//! [expired](crate::Message::with_expiration).
//! On a [keyed queue](crate::guide::ordering#keyed-queues) with a limit of 1, the next message of a key arrives only after the
//! last one is acked or dead-lettered.
//! After the loop, [close](MessageSource::close) the source, as in [this guide](crate::guide::streams).

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};

use super::stream::{ReceiveBuffer, Started, StreamState};
use crate::codec::Codec;
use crate::codec::queue::is_dead_letter_queue;
use crate::error::{BoxError, Result};
use crate::handler::retry_policy::RetryPolicy;
use crate::handler::unknown_kinds::Occurrence;
use crate::handler::{Decoder, Done, HandlerError};
use crate::message::Message;
use crate::source::{MessageSource, Nack, ReceiveGuard, Settlement, adapt_for_stream};

/// The pause after a rejected message of a dead-letter queue. It stays in that queue, and comes back at once.
const REJECTION_PAUSE: Duration = Duration::from_millis(100);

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
        decoded(self, Decoder::Immediate(|_| Ok(()))).map_ok(|((), delivery)| delivery).boxed()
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
    ///     if let Err(error) = delivery.ack().await {
    ///         eprintln!("{error}"); // the message may arrive again
    ///     }
    ///     # break;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    #[cfg(feature = "json")]
    pub fn payloads<T: serde::de::DeserializeOwned + Send + 'static>(self: Arc<Self>) -> Payloads<T> {
        decoded(self, Decoder::json())
    }

    /// Like [`payloads`](#method.payloads), with another codec or a typed [`Queue`](crate::Queue).
    ///
    /// After a [transient error](crate::codec#errors) of the codec, the message gets the
    /// [default retries](crate::consumer::RetryPolicy).
    pub fn payloads_with_codec<T: Send + 'static>(self: Arc<Self>, codec: impl Codec<T>) -> Payloads<T> {
        decoded(self, Decoder::new(codec))
    }
}

/// Gives an `Arc` of [your own source](crate::guide::writing_a_source) the streams that `Arc<dyn MessageSource>` has.
pub trait MessageSourceExt: MessageSource + Sized {
    /// Returns the [messages as a stream](MessageSource#method.deliveries).
    fn deliveries(self: Arc<Self>) -> Deliveries {
        <dyn MessageSource>::deliveries(self)
    }

    /// Returns the [JSON payloads as a stream](MessageSource#method.payloads).
    #[cfg(feature = "json")]
    fn payloads<T: serde::de::DeserializeOwned + Send + 'static>(self: Arc<Self>) -> Payloads<T> {
        <dyn MessageSource>::payloads(self)
    }

    /// Returns the [payloads of another codec as a stream](MessageSource#method.payloads_with_codec).
    fn payloads_with_codec<T: Send + 'static>(self: Arc<Self>, codec: impl Codec<T>) -> Payloads<T> {
        <dyn MessageSource>::payloads_with_codec(self, codec)
    }
}

impl<S: MessageSource> MessageSourceExt for S {}

fn decoded<T: Send + 'static>(source: Arc<dyn MessageSource>, decoder: Decoder<T>) -> Payloads<T> {
    let next = |state: Option<(Box<Receiver>, _)>| async move {
        let (mut receiver, decoder) = state?;
        let item = receiver.next(&decoder).await;
        let state = item.is_ok().then_some((receiver, decoder));
        Some((item, state))
    };
    // The program can set the limits of the source until the first poll.
    let start = async move { stream::unfold(Some((Box::new(Receiver::new(source)), decoder)), next) };
    stream::once(start).flatten().fuse().boxed()
}

/// The messages of a source as a stream.
///
/// Tries again after a [transient](crate::Error::is_transient) error, such as a lost connection. Any other error is the
/// last item. After that, each poll returns `None`.
pub type Deliveries = BoxStream<'static, Result<StreamDelivery>>;

/// The payloads of a source as a stream. Treats errors like [`Deliveries`].
pub type Payloads<T> = BoxStream<'static, Result<(T, StreamDelivery)>>;

/// A message of a [`Deliveries`](Deliveries) stream.
///
/// If it is dropped without a settlement, as when a loop ends with `?`, the message is requeued. One that has returned before is
/// [postponed](crate::guide::reference::streams#dropped-deliveries) instead, so that the loop gets past it.
#[must_use = "a delivery that is dropped is requeued"]
pub struct StreamDelivery {
    /// `None` once the settlement has started, which consumes the delivery.
    started: Option<Started>,
    stream: Arc<StreamState>,
}

impl StreamDelivery {
    fn new(started: Started, stream: Arc<StreamState>) -> Self {
        Self { started: Some(started), stream }
    }

    /// Returns the message.
    pub fn message(&self) -> &Message {
        self.started.as_ref().map_or_else(|| unreachable!("the delivery is settled"), Started::message)
    }

    pub(crate) fn queue(&self) -> &str {
        self.stream.source().queue_name()
    }

    /// Returns true for a retry, and for a message that was delivered before. See [`Message::redelivered`].
    pub fn redelivered(&self) -> bool {
        self.message().redelivered()
    }

    /// Settles the message by the result of your work, as a [consumer](crate::consumer::default_on_result) does. Returns the settlement.
    ///
    /// `Ok` acks the message, and [`HandlerError::terminal`] dead-letters it. After most other errors, it is retried
    /// with the delays of `policy`, and then dead-lettered. Retries, dead letters and failed settlements are logged.
    /// The value in `Ok` must be [`Done`], as `()` is.
    ///
    /// **This does not wait for the broker's confirmation**, so that a loop needs no round trip for each message. Dropping the
    /// stream waits for it instead, for up to 10 s. If your next step depends on the confirmation, call [`ack`](Self::ack) or
    /// [`nack`](Self::nack). On a current-thread runtime, a drop cannot wait, so `settle` does.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use futures::TryStreamExt;
    /// use windlass::consumer::RetryPolicy;
    ///
    /// let queue = windlass::memory::MemoryBroker::new().queue("orders");
    /// queue.publish("lamp");
    ///
    /// let mut deliveries = queue.source().deliveries();
    /// while let Some(delivery) = deliveries.try_next().await? {
    ///     let shipped: Result<(), _> = Err("the warehouse is closed");
    ///     let settlement = delivery.settle(shipped, &RetryPolicy::default()).await?;
    ///     println!("{settlement}"); // retry in 923ms (handler_error: the warehouse is closed)
    ///     # break;
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Like [`MessageSource::nack`], but a failure that shows only later is just logged. The
    /// message is then delivered again, so a loop can go on.
    pub fn settle<T: Done, E: Into<BoxError> + 'static>(
        mut self,
        result: Result<T, E>,
        policy: &RetryPolicy,
    ) -> impl Future<Output = Result<Settlement>> + Send + use<T, E> {
        self.stream.check_policy(policy);
        let result = result.map(drop).map_err(HandlerError::from_owned);
        let settlement = self.started.as_mut().map_or(Settlement::Ack, |started| {
            self.stream.decide_result(started, &result, policy);
            started.settlement().clone()
        });
        async move {
            match self.started.take_if(|started| self.stream.may_go_on(started)) {
                Some(started) => self.stream.settle_in_background(started).await?,
                None => self.finish().await?,
            }
            Ok(settlement)
        }
    }

    /// Deletes the message from the queue, and waits for the result.
    ///
    /// # Errors
    ///
    /// Like [`MessageSource::ack`].
    pub async fn ack(self) -> Result<()> {
        self.choose(Settlement::Ack).await
    }

    /// Retries, dead-letters or requeues the message. No policy limits these retries, unlike those of
    /// [`settle`](Self::settle), but the [broker can](crate::guide::reference::retries#limits-of-the-broker). They are logged like
    /// those of a consumer.
    ///
    /// The first 10 retries of a [`Nack::retry`] are immediate. Later ones wait for 1 s, 2 s, 4 s and so on, up to a minute. A
    /// nack that asks for no delay is always immediate, but once a message has returned 10 times, the stream pauses for up to
    /// 1 s while the loop sends only such nacks.
    ///
    /// # Errors
    ///
    /// Like [`MessageSource::nack`].
    pub async fn nack(self, nack: Nack) -> Result<()> {
        self.choose(nack.into()).await
    }

    /// Renews the lease now, which shows whether the message is still in flight.
    ///
    /// # Errors
    ///
    /// Like [`MessageSource::extend`].
    pub async fn extend(&self) -> Result<()> {
        let Some(started) = &self.started else { return Ok(()) };
        self.stream.extend(started).await
    }

    async fn choose(mut self, settlement: Settlement) -> Result<()> {
        if let Some(started) = &mut self.started {
            self.stream.decide_choice(started, settlement);
        }
        self.finish().await
    }

    async fn finish(&mut self) -> Result<()> {
        let Some(started) = self.started.take() else { return Ok(()) };
        self.stream.settle(started).await
    }
}

impl Drop for StreamDelivery {
    fn drop(&mut self) {
        if let Some(started) = self.started.take() {
            self.stream.drop_delivery(started);
        }
    }
}

impl fmt::Debug for StreamDelivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamDelivery").field("message", self.message()).finish_non_exhaustive()
    }
}

/// The state of a stream between two polls. It decodes the next message, and itself settles those that the program cannot
/// handle.
struct Receiver {
    stream: Arc<StreamState>,
    buffer: ReceiveBuffer,
    _receiving: Option<ReceiveGuard>,
}

impl Receiver {
    fn new(source: Arc<dyn MessageSource>) -> Self {
        let (source, receiving) = adapt_for_stream(source);
        Self { stream: StreamState::new(source), buffer: ReceiveBuffer::default(), _receiving: receiving }
    }

    /// Returns the next message that can be decoded, or an error that is not transient.
    async fn next<T: 'static>(&mut self, decoder: &Decoder<T>) -> Result<(T, StreamDelivery)> {
        loop {
            let mut started = self.stream.next(&mut self.buffer).await?;
            if !started.is_refused() {
                let decoded = match decoder.check_kind(started.message(), || self.occurrence()) {
                    Ok(()) => decoder.decode(started.message()).await,
                    Err(unknown) => Err(unknown),
                };
                let error = match decoded {
                    Ok(_) if decoder.may_wait() && self.stream.has_expired(&started) => HandlerError::Expired,
                    Ok(payload) => {
                        return Ok((payload, StreamDelivery::new(started, Arc::clone(&self.stream))));
                    }
                    Err(error) => error,
                };
                // The loop never sees this message, so it gets the default retries.
                self.stream.decide_result(&mut started, &Err(error), &RetryPolicy::default());
            }
            // The stream logs a failure, and the message then arrives again. The box keeps this future small.
            let _ = Box::pin(self.stream.settle_in_background(started)).await;
            let source = self.stream.source();
            if is_dead_letter_queue(source.queue_name()) {
                source.clock().sleep(REJECTION_PAUSE).await;
            }
        }
    }

    fn occurrence(&self) -> Occurrence<'_> {
        let source = self.stream.source();
        Occurrence {
            queue: source.queue_name(),
            now: source.clock().now(),
            has_exact_attempts: source.capabilities().exact_attempts,
        }
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        self.stream.end();
    }
}
