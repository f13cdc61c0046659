//! Publishes to exchanges, and binds queues to them.

use futures::FutureExt;

use super::Broker;
use super::backend::{Binding, Routed};
use super::topology::delayed::{DELAYED_EXCHANGE, asks_for_delay};
use crate::codec::queue::check_name;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{Message, Route};

/// # Exchanges
impl Broker {
    /// Publishes a message to an exchange, which passes it to each queue that is [bound](Self::bind) for this key.
    ///
    /// Only on RabbitMQ, on NATS and in memory.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// # let broker = windlass::open("memory:").await?;
    /// broker.create_queue("billing").await?;
    /// broker.bind("billing", "events", "order.*").await?;
    /// broker.publish_to("events", "order.paid", "{}").await?;
    ///
    /// let delivery = broker.source("billing").await?.receive().await?;
    /// assert_eq!(delivery.message.routing_key(), Some("order.paid"));
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// For an `x-delayed-message` exchange, see [the delayed message plugin](crate::guide::reference::rabbitmq#the-delayed-message-plugin).
    ///
    /// On NATS, the exchange is a stream, and the key is one of its subjects.
    ///
    /// # Errors
    ///
    /// The errors of [`publish`](Self::publish). `Unroutable` if no queue is bound for the key, which
    /// [`broadcast_to`](Self::broadcast_to) accepts. `NotFound` if the exchange does not exist. `Unconfirmed` if a bound
    /// queue is full, because others may have the message. `Unsupported` on other brokers.
    #[doc(alias("basic_publish", "mandatory"))]
    pub async fn publish_to(&self, exchange: &str, key: &str, message: impl Into<Message>) -> Result<()> {
        let message = message.into();
        let may_be_delayed = asks_for_delay(message.headers());
        self.route(exchange, key, message, true).await.map_err(|error| match error.kind() {
            ErrorKind::Unroutable => unroutable(exchange, key, may_be_delayed),
            _ => error,
        })
    }

    /// Publishes an event to an exchange, and succeeds even if no queue is bound for its key.
    ///
    /// The broker then discards the message, as it does without the `mandatory` flag of AMQP. Use
    /// [`publish_to`](Self::publish_to) for a message that must reach a queue. Both wait for the broker's confirmation.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// # let broker = windlass::open("memory:").await?;
    /// broker.create_queue("billing").await?;
    /// broker.bind("billing", "events", "order.paid").await?;
    /// broker.broadcast_to("events", "order.paid", "{}").await?;
    /// broker.broadcast_to("events", "order.viewed", "{}").await?; // nobody listens
    /// assert_eq!(broker.stats("billing").await?.ready, 1);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// On NATS, this is the same as `publish_to`: a stream needs no consumer, but the key must be one of its subjects.
    ///
    /// # Errors
    ///
    /// The errors of [`publish_to`](Self::publish_to), except `Unroutable`. A missing exchange is still `NotFound`.
    #[doc(alias("basic_publish", "mandatory", "emit", "publish_event"))]
    pub async fn broadcast_to(&self, exchange: &str, key: &str, message: impl Into<Message>) -> Result<()> {
        self.route(exchange, key, message.into(), false).await
    }

    async fn route(&self, exchange: &str, key: &str, message: Message, is_mandatory: bool) -> Result<()> {
        check_exchange(exchange)?;
        let backend = self.backend("publish")?;
        let publish = |message| {
            self.0.facts.check_message(&message, "exchange", exchange)?;
            let published = backend.publish_to(Routed { exchange, key, message, is_mandatory });
            Ok(published.map(move |result| match result {
                Err(error) if !is_mandatory && error.kind() == ErrorKind::Unroutable => Ok(()),
                other => other,
            }))
        };
        self.traced(exchange, self.compress(message)?.with_route(Route::new(exchange, key)), publish).await
    }

    /// Binds a queue to an exchange, for the keys that match a pattern. Succeeds if the binding exists.
    ///
    /// Creates a missing exchange as a durable topic exchange. There, a key consists of words with dots between them.
    /// In a pattern, `*` stands for one word, and `#` for any number. An existing exchange keeps its type.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist. `Unsupported` except on RabbitMQ and in memory.
    pub async fn bind(&self, queue: &str, exchange: &str, pattern: &str) -> Result<()> {
        check_name("bind", exchange)?;
        self.call("bind", |backend| backend.bind(Binding { queue, exchange, pattern })).await
    }

    /// Removes a binding. Succeeds if it does not exist.
    ///
    /// # Errors
    ///
    /// `Unsupported` on brokers without [`bind`](Self::bind).
    pub async fn unbind(&self, queue: &str, exchange: &str, pattern: &str) -> Result<()> {
        check_name("unbind", exchange)?;
        self.call("unbind", |backend| backend.unbind(Binding { queue, exchange, pattern })).await
    }
}

pub(super) fn unroutable(exchange: &str, key: &str, may_be_delayed: bool) -> Error {
    let text = if may_be_delayed {
        format!(
            "exchange {exchange:?} has routed a message with `x-delay` and the key {key:?} to no queue; the \
             delayed message plugin reports that although it delivers the message later, so use `broadcast_to`, \
             or, unless the URL is `amqp10://`, `declare` its exchange with the type `{DELAYED_EXCHANGE}`; for any \
             other exchange, bind a queue"
        )
    } else {
        format!(
            "no queue is bound to exchange {exchange:?} for the routing key {key:?}; bind a queue with `bind`, \
             or use `broadcast_to`, which drops unroutable messages"
        )
    };
    Error::new(ErrorKind::Unroutable, "publish").with_message(text)
}

pub(super) fn check_exchange(exchange: &str) -> Result<()> {
    if exchange.is_empty() {
        let text = "the exchange name is empty; to use the default exchange, `publish` directly to the queue";
        return Err(Error::new(ErrorKind::Invalid, "publish").with_message(text));
    }
    check_name("publish", exchange)
}
