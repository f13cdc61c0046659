//! A message that a stream has passed to its loop.

use std::fmt;
use std::sync::Arc;

use crate::consumer::RetryPolicy;
use crate::consumer::feed::{Feed, Started};
use crate::error::{BoxError, Result};
use crate::handler::{Done, HandlerError};
use crate::message::Message;
use crate::source::{Nack, Settlement};

/// A message of a [`Deliveries`](super::Deliveries) stream.
///
/// If it is dropped without a settlement, as when a loop ends with `?`, the message is requeued. One that has returned before is
/// [postponed](crate::guide::reference::streams#dropped-deliveries) instead, so that the loop gets past it.
#[must_use = "a delivery that is dropped is requeued"]
pub struct StreamDelivery {
    /// `None` once the settlement has started, which consumes the delivery.
    started: Option<Started>,
    feed: Arc<Feed>,
}

impl StreamDelivery {
    pub(super) fn new(started: Started, feed: Arc<Feed>) -> Self {
        Self { started: Some(started), feed }
    }

    /// Returns the message.
    pub fn message(&self) -> &Message {
        self.started.as_ref().map_or_else(|| unreachable!("the delivery is settled"), Started::message)
    }

    pub(crate) fn queue(&self) -> &str {
        self.feed.source().queue_name()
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
    /// Like [`MessageSource::nack`](crate::MessageSource::nack), but a failure that shows only later is just logged. The
    /// message is then delivered again, so a loop can go on.
    pub fn settle<T: Done, E: Into<BoxError> + 'static>(
        mut self,
        result: Result<T, E>,
        policy: &RetryPolicy,
    ) -> impl Future<Output = Result<Settlement>> + Send + use<T, E> {
        self.feed.check_policy(policy);
        let result = result.map(drop).map_err(HandlerError::from_owned);
        let settlement = self.started.as_mut().map_or(Settlement::Ack, |started| {
            self.feed.decide_result(started, &result, policy);
            started.settlement().clone()
        });
        async move {
            match self.started.take_if(|started| self.feed.may_go_on(started)) {
                Some(started) => self.feed.settle_in_background(started).await?,
                None => self.finish().await?,
            }
            Ok(settlement)
        }
    }

    /// Deletes the message from the queue, and waits for the result.
    ///
    /// # Errors
    ///
    /// Like [`MessageSource::ack`](crate::MessageSource::ack).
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
    /// Like [`MessageSource::nack`](crate::MessageSource::nack).
    pub async fn nack(self, nack: Nack) -> Result<()> {
        self.choose(nack.into()).await
    }

    /// Renews the lease now, which shows whether the message is still in flight.
    ///
    /// # Errors
    ///
    /// Like [`MessageSource::extend`](crate::MessageSource::extend).
    pub async fn extend(&self) -> Result<()> {
        let Some(started) = &self.started else { return Ok(()) };
        self.feed.extend(started).await
    }

    async fn choose(mut self, settlement: Settlement) -> Result<()> {
        if let Some(started) = &mut self.started {
            self.feed.decide_choice(started, settlement);
        }
        self.finish().await
    }

    async fn finish(&mut self) -> Result<()> {
        let Some(started) = self.started.take() else { return Ok(()) };
        self.feed.settle(started).await
    }
}

impl Drop for StreamDelivery {
    fn drop(&mut self) {
        if let Some(started) = self.started.take() {
            self.feed.drop_delivery(started);
        }
    }
}

impl fmt::Debug for StreamDelivery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StreamDelivery").field("message", self.message()).finish_non_exhaustive()
    }
}
