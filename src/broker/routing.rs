//! The methods of [`Broker`] that go beyond a plain queue: exchanges and bindings, topics and exclusive queues, and requests
//! with their replies.
//!
//! A backend that lacks one of these returns `Unsupported`. The rules by which an exchange routes are in
//! `topology/routing.rs`.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use super::backend::refusals::cannot_request;
use super::backend::{Binding, Routed};
use super::topology::delayed::{DELAYED_EXCHANGE, asks_for_delay};
use super::{Broker, name_queue};
use crate::codec::Codec;
use crate::codec::queue::{Topic, check_name};
use crate::error::{Error, ErrorKind, Result};
use crate::message::{Message, Route, split_reply_address};
use crate::source::{MessageSource, describe};

const REQUEST: &str = "request";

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

fn unroutable(exchange: &str, key: &str, may_be_delayed: bool) -> Error {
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

fn check_exchange(exchange: &str) -> Result<()> {
    if exchange.is_empty() {
        let text = "the exchange name is empty; to use the default exchange, `publish` directly to the queue";
        return Err(Error::new(ErrorKind::Invalid, "publish").with_message(text));
    }
    check_name("publish", exchange)
}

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

/// # Requests and replies
impl Broker {
    /// Publishes a request to a queue, and returns its reply. Only with `amqp://`, and in memory.
    ///
    /// ```
    /// # #[cfg(feature = "json")]
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> anyhow::Result<()> {
    /// use std::time::Duration;
    /// use windlass::{Context, Message, QueueConsumer};
    ///
    /// async fn square(number: u64, context: Context) -> windlass::Result<()> {
    ///     context.reply(Message::json(&number.pow(2))?).await
    /// }
    ///
    /// # let broker = windlass::open("memory:").await?;
    /// broker.create_queue("squares").await?;
    /// let _worker = QueueConsumer::new(broker.source("squares").await?, square).start()?;
    ///
    /// let reply = broker.request("squares", "7", Duration::from_secs(5)).await?;
    /// assert_eq!(reply.payload::<u64>()?, 49);
    /// # Ok(())
    /// # }
    /// # #[cfg(not(feature = "json"))]
    /// # fn main() {}
    /// ```
    ///
    /// Thousands of calls can wait at once. Each has a new [correlation id](Message::correlation_id), and a late or
    /// repeated reply is dropped. A correlation id of your own moves to the header `x-correlation-id`.
    ///
    /// The timeout covers the whole call. It does not withdraw the request, so give that an
    /// [expiration](Message::with_expiration), after which no worker starts it. Cancel safe.
    ///
    /// # Errors
    ///
    /// `Timeout` if no reply arrives in time. `Unconfirmed` as soon as the connection is lost, and `Closed` if the broker is
    /// closed. After these, the request may still be handled. The other errors of [`publish`](Self::publish) mean that it was
    /// not sent. `Unsupported` on other brokers.
    #[doc(alias("rpc", "call", "ask", "direct_reply_to"))]
    pub async fn request(
        &self,
        queue: &str,
        request: impl Into<Message>,
        timeout: Duration,
    ) -> Result<Message> {
        check_name(REQUEST, queue)?;
        self.await_reply("", queue, request.into(), timeout).await.map_err(name_queue(queue))
    }

    /// Publishes a request to an exchange, and returns the first reply.
    ///
    /// # Errors
    ///
    /// The errors of [`request`](Self::request) and of [`publish_to`](Self::publish_to).
    pub async fn request_to(
        &self,
        exchange: &str,
        key: &str,
        request: impl Into<Message>,
        timeout: Duration,
    ) -> Result<Message> {
        check_exchange(exchange)?;
        let request = request.into().with_route(Route::new(exchange, key));
        self.await_reply(exchange, key, request, timeout).await.map_err(|error| match error.kind() {
            ErrorKind::Unroutable => unroutable(exchange, key, false),
            _ => error,
        })
    }

    async fn await_reply(
        &self,
        exchange: &str,
        key: &str,
        request: Message,
        timeout: Duration,
    ) -> Result<Message> {
        let backend = self.backend(REQUEST)?;
        let (kind, name) = if exchange.is_empty() { ("queue", key) } else { ("exchange", exchange) };
        let call = |message| {
            self.check_requests(REQUEST)?;
            self.0.facts.check_message(&message, kind, name)?;
            let reply = backend.request(Routed { exchange, key, message, is_mandatory: true });
            // Unlike `within`, this tells the clock of a test that a handler waits for it.
            let end = self.clock().sleep(timeout);
            Ok(async move {
                tokio::select! {
                    biased;
                    () = self.0.sources.closing() => Err(Error::new(ErrorKind::Closed, REQUEST)),
                    reply = reply => reply,
                    () = end => Err(no_reply(timeout).with_context(kind, name)),
                }
            })
        };
        self.traced(name, self.compress(request.into_request())?, call).await
    }

    /// Replies to a received request, and returns when the broker has confirmed the reply. Ack the request afterwards. In a
    /// handler, call [`Context::reply`](crate::Context::reply).
    ///
    /// The reply gets the correlation id of the request, or else its id. It is dropped if the request has no
    /// [`reply_to`](Message::reply_to), or if its caller has gone.
    ///
    /// The address names a queue. If there is no such queue, it can also be `exchange/key` or `/queue`, as in Spring AMQP.
    ///
    /// # Errors
    ///
    /// The errors of [`publish`](Self::publish), except `Unroutable`. `Unsupported` on brokers without
    /// [`request`](Self::request).
    pub async fn reply(&self, request: &Message, reply: impl Into<Message>) -> Result<()> {
        let Some(address) = request.reply_to() else { return Ok(()) };
        self.check_requests("reply")?;
        let reply = reply.into().into_reply_to(request);
        let published = match split_reply_address(address) {
            None => self.publish(address, reply).await,
            // Boxed, because each reply would otherwise have room for it.
            Some(route) => Box::pin(self.reply_to_queue_or_route(address, route, reply)).await,
        };
        match published {
            // A retry would not help.
            Err(error) if has_caller_gone(&error) => {
                tracing::debug!(
                    target: "windlass::broker", id = request.id(), reply_to = address,
                    "dropping a reply, because its address does not exist; its caller may have gone"
                );
                Ok(())
            }
            published => published,
        }
    }

    /// Sends a reply to the queue with this address as its name, or else along the route that the address spells.
    async fn reply_to_queue_or_route(
        &self,
        address: &str,
        (exchange, key): (&str, &str),
        reply: Message,
    ) -> Result<()> {
        let Err(queue_error) = self.publish(address, reply.clone()).await else { return Ok(()) };
        // The user may be limited to the exchange, and an address can be too long for the name of a queue.
        let is_barred = queue_error.is_for_missing_permission() || queue_error.kind() == ErrorKind::Invalid;
        if !is_barred && !has_caller_gone(&queue_error) {
            return Err(queue_error);
        }
        let routed = match exchange {
            "" => self.publish(key, reply).await,
            _ => self.publish_to(exchange, key, reply).await,
        };
        // After a refusal, the queue may exist.
        routed.map_err(|error| if has_caller_gone(&error) { queue_error } else { error })
    }

    fn check_requests(&self, operation: &'static str) -> Result<()> {
        if self.0.facts.has_requests { Ok(()) } else { Err(cannot_request(operation)) }
    }
}

/// Returns true if the queue or the exchange for a reply does not exist. `NotFound` from a connect is about the
/// virtual host instead.
fn has_caller_gone(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unroutable | ErrorKind::NotFound) && error.operation() != "connect"
}

fn no_reply(timeout: Duration) -> Error {
    Error::new(ErrorKind::Timeout, REQUEST).with_message(format!(
        "no reply has arrived within {timeout:?}; check that the broker is reachable and that a consumer replies, or \
         allow more time"
    ))
}
