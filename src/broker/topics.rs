//! Broadcasts to topics, and opens the sources that own their queue.

use std::sync::Arc;

use super::Broker;
use crate::codec::Codec;
use crate::codec::queue::{Topic, check_name};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{Message, Route};
use crate::source::{MessageSource, describe};

/// # Topics and exclusive queues
impl Broker {
    /// Publishes a message to all current subscribers of a topic. Succeeds if there are none.
    ///
    /// The [guide](crate::guide::reference::publishing#topics-and-exclusive-queues) says when a subscriber misses messages.
    ///
    /// # Errors
    ///
    /// The errors of [`publish`](Self::publish). `Unsupported` on Kafka, SQS and BullMQ.
    pub async fn broadcast(&self, topic: &str, message: impl Into<Message>) -> Result<()> {
        check_name("broadcast", topic)?;
        let backend = self.backend("broadcast")?;
        let message = self.compress(message.into())?.with_route(Route::new(topic, ""));
        let publish = |message| {
            self.0.facts.check_message(&message, "topic", topic)?;
            Ok(backend.broadcast(topic, message))
        };
        self.traced(topic, message, publish).await
    }

    /// Publishes a payload to all current subscribers of a typed topic.
    ///
    /// # Errors
    ///
    /// The errors of [`send`](Self::send) and [`broadcast`](Self::broadcast).
    pub async fn send_to_all<T: 'static, C: Codec<T>>(&self, topic: &Topic<T, C>, payload: &T) -> Result<()> {
        self.broadcast(topic.name(), topic.message(payload)?).await
    }

    /// Opens a source that receives every message that is broadcast to a topic from now on.
    ///
    /// Its unsettled messages are deleted when it closes. They are also deleted if it loses its connection on RabbitMQ, or
    /// its lease on other brokers. The source then misses messages until it has subscribed again, which it does by itself.
    ///
    /// Dead letters go to `<topic>.dlq`, which all subscribers share.
    ///
    /// # Errors
    ///
    /// `Unsupported` on brokers without [`broadcast`](Self::broadcast).
    pub async fn subscribe(&self, topic: &str) -> Result<Arc<dyn MessageSource>> {
        check_name("subscribe", topic)?;
        let source = self.call("subscribe", |backend| backend.subscribe(topic)).await?;
        describe(&*source, |state| state.name_subscriber(&*source.clock()));
        self.adopt(source)
    }

    /// Creates an exclusive queue, which only the returned source can consume. When the source closes, the queue is
    /// deleted with its messages.
    ///
    /// A lost connection on RabbitMQ deletes the queue, too, and so does an
    /// [ended lease](crate::guide::reference::publishing#topics-and-exclusive-queues) on other brokers. The source creates the queue again
    /// as soon as the name is free. From RabbitMQ 4.2 on, this may have to wait until all nodes of the cluster are up.
    ///
    /// Each instance of a service can take the first free queue of several:
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use windlass::ErrorKind;
    ///
    /// let broker = windlass::open("memory:").await?;
    /// let mut number = 0;
    /// let source = loop {
    ///     match broker.claim(&format!("shard_{number}")).await {
    ///         Err(error) if error.kind() == ErrorKind::AlreadyClaimed => number += 1,
    ///         claimed => break claimed?,
    ///     }
    /// };
    /// assert_eq!(source.queue_name(), "shard_0");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// `AlreadyClaimed` if a queue with this name exists. `Unsupported` on brokers without
    /// [`broadcast`](Self::broadcast).
    pub async fn claim(&self, queue: &str) -> Result<Arc<dyn MessageSource>> {
        check_name("claim", queue)?;
        // RabbitMQ lets a connection consume its own queue again while the first source is paused.
        if self.0.sources.contains(queue) {
            return Err(Error::new(ErrorKind::AlreadyClaimed, "claim").with_context("queue", queue));
        }
        self.adopt(self.call("claim", |backend| backend.claim(queue)).await?)
    }
}
