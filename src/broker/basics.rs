//! The methods of [`Broker`] that most services need: create a queue, publish to it, open a source, check health, and close.

use std::sync::Arc;
use std::time::Duration;

use super::backend::Publish;
use super::queues::CREATE;
use super::{Broker, QueueStats, name_queue};
use crate::clock::within;
use crate::codec::Codec;
use crate::codec::queue::{Queue, check_name};
use crate::error::{Chain, ErrorKind, Result};
use crate::message::Message;
use crate::precompiled::Precompiled;
use crate::source::{Health, MessageSource, SourceOptions};

const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);

/// # The basics
impl Broker {
    /// Creates a durable queue and its dead-letter queue, `<queue>.dlq`. Succeeds if they exist, also without the
    /// permission to create them. An SQS queue with a redrive policy gets no second dead-letter queue.
    ///
    /// [`create_queues`](Self::create_queues) creates several, and describes the use of `admin` on RabbitMQ.
    ///
    /// # Errors
    ///
    /// `Unsupported` if the queue exists and cannot retry messages, such as a stream of RabbitMQ.
    #[doc(alias("declare_queue"))]
    pub async fn create_queue(&self, queue: &str) -> Result<()> {
        if self.0.deploy.get().is_some() {
            return self.create_queues_boxed(vec![queue.to_owned()]).await;
        }
        self.check_new_name(CREATE, queue)?;
        self.call(CREATE, |backend| backend.create_queue(queue)).await
    }

    /// Publishes a message, and returns when the broker has confirmed it.
    ///
    /// Concurrent calls are sent together, and each has its own result. For many messages, use
    /// [`publish_all`](Self::publish_all). Without a connection, the call
    /// [waits for the reconnect](crate::guide::reference::publishing#during-an-outage), up to the publish timeout.
    ///
    /// # Errors
    ///
    /// `Unconfirmed` if the outcome is unknown. After any other error, such as `Unroutable` if the queue does not
    /// exist, the message was not published.
    ///
    /// After `Unconfirmed` or a [transient](crate::Error::is_transient) error, publish the message again. Keep its
    /// [id](Message::with_id), so that the consumer can recognize a duplicate. With
    /// [`publish_once`](Self::publish_once), the broker drops the duplicate.
    #[doc(alias("enqueue"))]
    pub async fn publish(&self, queue: &str, message: impl Into<Message>) -> Result<()> {
        check_name("publish", queue)?;
        let backend = self.backend("publish")?;
        let publish = |message| {
            self.0.facts.check_message(&message, "queue", queue)?;
            Ok(backend.publish(Publish { queue, message, delay: None }))
        };
        self.traced(queue, self.compress(message.into())?, publish).await.map_err(name_queue(queue))
    }

    /// Publishes a message that is delivered after a delay. Returns when the broker has confirmed it.
    ///
    /// On RabbitMQ, the message is late by at most a second or an eighth, whichever is less. SQS accepts at most 15 minutes.
    ///
    /// # Errors
    ///
    /// The errors of [`publish`](Self::publish), and `Unsupported` over AMQP 1.0, on Kafka and for FIFO queues of SQS.
    /// NATS needs version 2.12, and a queue from `create_queue`. Also `Unsupported` for a message with an
    /// [expiration](Message::with_expiration).
    #[doc(alias("publish_at", "publish_delayed", "schedule"))]
    pub async fn publish_after(
        &self,
        queue: &str,
        message: impl Into<Message>,
        delay: Duration,
    ) -> Result<()> {
        check_name("publish", queue)?;
        let backend = self.backend("publish")?;
        let publish = |message| {
            self.0.facts.check_delayed(&message, queue, delay)?;
            Ok(backend.publish(Publish { queue, message, delay: Some(delay) }))
        };
        self.traced(queue, self.compress(message.into())?, publish).await.map_err(name_queue(queue))
    }

    /// Publishes a payload to a typed queue. For headers, use [`Queue::message`].
    ///
    /// # Errors
    ///
    /// `Invalid` if the payload cannot be encoded, and those of [`publish`](Self::publish).
    pub async fn send<T: 'static, C: Codec<T>>(&self, queue: &Queue<T, C>, payload: &T) -> Result<()> {
        self.publish(queue.name(), queue.message(payload)?).await
    }

    /// Publishes a payload to a typed queue, to be delivered after a delay.
    ///
    /// # Errors
    ///
    /// The errors of [`send`](Self::send) and [`publish_after`](Self::publish_after).
    pub async fn send_after<T: 'static, C: Codec<T>>(
        &self,
        queue: &Queue<T, C>,
        payload: &T,
        delay: Duration,
    ) -> Result<()> {
        self.publish_after(queue.name(), queue.message(payload)?, delay).await
    }

    /// Opens a source, from which a [`QueueConsumer`](crate::QueueConsumer) receives the messages of a queue.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist. `Unsupported` if it is of a kind that cannot work, such as a stream of
    /// RabbitMQ. `Refused` if the checks at the start find that a necessary permission is missing.
    /// `AlreadyClaimed` if another source has [claimed](Self::claim) the queue.
    #[doc(alias("consume"))]
    pub async fn source(&self, queue: &str) -> Result<Arc<dyn MessageSource>> {
        self.source_with(queue, &SourceOptions::default()).await
    }

    /// Opens a source with options: its dead-letter queue, its group, or the place of the body.
    ///
    /// # Errors
    ///
    /// The errors of [`source`](Self::source). `NotFound` if the chosen dead-letter queue does not exist. `Unsupported`
    /// for an option that the broker does not have. `Invalid` for options that contradict each other.
    pub async fn source_with(&self, queue: &str, options: &SourceOptions) -> Result<Arc<dyn MessageSource>> {
        options.check(queue)?;
        self.open_source(queue, options).await
    }

    /// Returns the number of messages in a queue.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist.
    #[doc(alias("depth", "queue_length"))]
    pub async fn stats(&self, queue: &str) -> Result<QueueStats> {
        self.stats_with(queue, &SourceOptions::default()).await
    }

    /// Returns the number of messages for a source with these options, such as those that its group has not read.
    ///
    /// # Errors
    ///
    /// The errors of [`stats`](Self::stats), and `Unsupported` for an option that the broker does not have.
    pub async fn stats_with(&self, queue: &str, options: &SourceOptions) -> Result<QueueStats> {
        let view = self.view(queue, options)?;
        self.call("stats", |backend| backend.stats(view)).await
    }

    /// Closes all sources of this connection, and the connection.
    ///
    /// # Errors
    ///
    /// The first error on the way. The connection is closed anyway.
    pub async fn close(&self) -> Result<()> {
        self.close_boxed().await
    }

    #[inline(never)]
    fn close_boxed(&self) -> Precompiled<'_, Result<()>> {
        Box::pin(async move {
            let closed = self.0.sources.close().await;
            self.0.backend.close().await;
            closed
        })
    }
}

/// # Health checks
impl Broker {
    /// Asks the broker if it is up, for the readiness probe of a service that only publishes. Waits at most 3 s.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use windlass::source::Health;
    ///
    /// let broker = windlass::open("memory:").await?;
    /// assert_eq!(broker.health().await, Health::Ready);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Each call sends one small request, and connects again if necessary. It publishes nothing, and needs no queue and no
    /// permission. So a publish can still be refused, for example by a full queue.
    ///
    /// The broker is also `NotReady` if PostgreSQL is read-only, or RabbitMQ has blocked publishers because of an alarm.
    #[doc(alias("ping"))]
    pub async fn health(&self) -> Health {
        self.health_boxed().await
    }

    #[inline(never)]
    fn health_boxed(&self) -> Precompiled<'_, Health> {
        Box::pin(async move {
            let ping = self.call("check health", |backend| backend.ping());
            match within(&*self.clock(), HEALTH_TIMEOUT, ping).await {
                Some(Ok(())) => Health::Ready,
                Some(Err(error)) if error.kind() == ErrorKind::Closed => Health::Closed,
                Some(Err(error)) => Health::NotReady { reason: Chain(&error).to_string() },
                None => Health::NotReady {
                    reason: format!("the broker did not respond within {} s", HEALTH_TIMEOUT.as_secs()),
                },
            }
        })
    }
}
