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

mod delivery;
mod receiver;

use std::sync::Arc;

use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};

pub use delivery::StreamDelivery;

use self::receiver::Receiver;
use crate::codec::Codec;
use crate::error::Result;
use crate::handler::Decoder;
use crate::source::MessageSource;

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
