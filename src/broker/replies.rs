//! Sends requests and their replies.

use std::time::Duration;

use super::backend::Routed;
use super::backend::refusals::cannot_request;
use super::routing::{check_exchange, unroutable};
use super::{Broker, name_queue};
use crate::codec::queue::check_name;
use crate::error::{Error, ErrorKind, Result};
use crate::message::{Message, Route, split_reply_address};

const REQUEST: &str = "request";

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
        let Err(of_queue) = self.publish(address, reply.clone()).await else { return Ok(()) };
        // The user may be limited to the exchange, and an address can be too long for the name of a queue.
        let is_barred = of_queue.is_for_missing_permission() || of_queue.kind() == ErrorKind::Invalid;
        if !is_barred && !has_caller_gone(&of_queue) {
            return Err(of_queue);
        }
        let routed = match exchange {
            "" => self.publish(key, reply).await,
            _ => self.publish_to(exchange, key, reply).await,
        };
        // After a refusal, the queue may exist.
        routed.map_err(|error| if has_caller_gone(&error) { of_queue } else { error })
    }

    fn check_requests(&self, operation: &'static str) -> Result<()> {
        if self.0.facts.has_requests { Ok(()) } else { Err(cannot_request(operation)) }
    }
}

/// Returns true if the queue or the exchange for a reply does not exist. A connect does not find a virtual host.
fn has_caller_gone(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Unroutable | ErrorKind::NotFound) && error.operation() != "connect"
}

fn no_reply(timeout: Duration) -> Error {
    Error::new(ErrorKind::Timeout, REQUEST).with_message(format!(
        "no reply has arrived within {timeout:?}; check that the broker is reachable and that a consumer replies, or \
         allow more time"
    ))
}
