//! The messages that a handler returns, and the wrapper that gives them their ids.

mod ids;
mod pipeline;

use std::time::Duration;

use self::ids::Input;
use self::pipeline::{Outgoing, Pipeline};
use super::{Context, Handler, HandlerError, InnerHandler};
use crate::broker::Broker;
use crate::codec::Codec;
use crate::codec::queue::Queue;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// Messages that a handler returns, to be published before its own message is acked.
///
/// Wrap the handler in [`Forward::with`].
///
/// Each message inherits the [key](Message::with_key) of the handled message, unless it has its own. So a pipeline of
/// [keyed queues](crate::guide::ordering#keyed-queues) keeps the order of each key.
///
/// A crash at any moment can repeat messages, but never lose one. The next service can skip the repetitions with an
/// [inbox](crate::inbox), because each message gets an id that is derived from these facts:
///
/// - the queue and the id of the handled message, which its publisher must have set
/// - the reader: the [consumer group](crate::source::SourceOptions::group), or the subscriber of a topic
/// - the destination
/// - the id that you have [set](Message::with_id), or else the body and the headers
///
/// So if a payload differs from call to call, as with a timestamp, give each message an id of its own. If several
/// messages of one call have the same id or the same content, all of them still get different ids.
///
/// A handler with an inbox of its own needs the `outbox` instead, because it would skip the delivery that must repeat its
/// messages. The inbox therefore returns an error in place of a key.
///
/// ```
/// # #[cfg(feature = "json")]
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> windlass::Result<()> {
/// use windlass::handler::Forward;
/// use windlass::memory::MemoryBroker;
/// use windlass::{Context, HandlerError, Queue, QueueConsumer};
///
/// const PARCELS: Queue<String> = Queue::new("parcels");
///
/// async fn pack(items: Vec<String>, _: Context) -> Result<Forward, HandlerError> {
///     Ok(items.iter().fold(Forward::new(), |forward, item| forward.send(&PARCELS, item)))
/// }
///
/// let memory = MemoryBroker::new();
/// let (orders, parcels) = (memory.queue("orders"), memory.queue("parcels"));
/// orders.publish(r#"["lamp", "desk"]"#);
///
/// let pack = Forward::with(memory.broker(), pack);
/// let consumer = QueueConsumer::new(orders.source(), pack).start()?;
/// orders.until(|orders| orders.acked() == 1).await?;
/// assert_eq!(parcels.messages().len(), 2);
/// # consumer.stop().await;
/// # Ok(())
/// # }
/// # #[cfg(not(feature = "json"))]
/// # fn main() {}
/// ```
#[derive(Debug, Default)]
#[must_use = "only returned messages are published"]
pub struct Forward {
    messages: Vec<(String, Result<Message>, Duration)>,
}

impl Forward {
    /// Creates an empty list.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a payload for a typed queue.
    pub fn send<T: 'static, C: Codec<T>>(self, queue: &Queue<T, C>, payload: &T) -> Self {
        self.send_after(queue, payload, Duration::ZERO)
    }

    /// Like [`send`](Self::send), with another [key](Message::with_key) than that of the handled message.
    ///
    /// ```
    /// # #[cfg(feature = "json")]
    /// # mod example {
    /// use windlass::handler::Forward;
    /// use windlass::{Context, HandlerError, Queue};
    ///
    /// const STATEMENTS: Queue<i64> = Queue::new("statements");
    ///
    /// async fn book((account, cents): (u64, i64), _: Context) -> Result<Forward, HandlerError> {
    ///     Ok(Forward::new().send_with_key(&STATEMENTS, &cents, account))
    /// }
    /// # }
    /// ```
    pub fn send_with_key<T: 'static, C: Codec<T>>(
        mut self,
        queue: &Queue<T, C>,
        payload: &T,
        key: impl ToString,
    ) -> Self {
        let message = queue.message(payload).map(|message| message.with_key(key));
        self.messages.push((queue.name().to_owned(), message, Duration::ZERO));
        self
    }

    /// Like [`send`](Self::send), with the delay of [`Broker::publish_after`].
    pub fn send_after<T: 'static, C: Codec<T>>(
        mut self,
        queue: &Queue<T, C>,
        payload: &T,
        delay: Duration,
    ) -> Self {
        self.messages.push((queue.name().to_owned(), queue.message(payload), delay));
        self
    }

    /// Adds a message. Its id is replaced by a [derived one](Self).
    pub fn publish(self, queue: impl Into<String>, message: impl Into<Message>) -> Self {
        self.publish_after(queue, message, Duration::ZERO)
    }

    /// Like [`publish`](Self::publish), with the delay of [`Broker::publish_after`].
    pub fn publish_after(
        mut self,
        queue: impl Into<String>,
        message: impl Into<Message>,
        delay: Duration,
    ) -> Self {
        self.messages.push((queue.into(), Ok(message.into()), delay));
        self
    }

    /// Returns a handler that publishes the output of `handler`. It succeeds when the broker has confirmed all
    /// messages.
    ///
    /// If a payload cannot be encoded, or the broker cannot take such a message, the handled message is dead-lettered.
    /// If the broker is closed, it is requeued. After any other error, it is retried.
    ///
    /// A consumer starts its next call while the broker confirms, so one worker is enough for a distant broker. Up to 256
    /// messages can wait like this, and a crash repeats them. For this, pass the result of `with` to the consumer as it is,
    /// and put other wrappers around `handler`. A message keeps its key until it is acked, so each key takes at least two
    /// round trips for a message.
    pub fn with<T: Send + 'static>(
        broker: Broker,
        handler: impl Handler<T, Output = Self>,
    ) -> impl Handler<T, Output = ()> {
        Forwarding::new(broker, None, handler)
    }

    /// Like [`with`](Self::with), but derives the ids from `scope` instead of the reader.
    ///
    /// The replicas of a service that each subscribe to a topic then forward the same ids, so an inbox keeps one message. Use
    /// different scopes for services that each get the same message from your own [`MessageSource`](crate::MessageSource).
    pub fn with_scope<T: Send + 'static>(
        broker: Broker,
        scope: impl Into<String>,
        handler: impl Handler<T, Output = Self>,
    ) -> impl Handler<T, Output = ()> {
        Forwarding::new(broker, Some(scope.into()), handler)
    }
}

struct Forwarding<H> {
    pipeline: Pipeline,
    scope: Option<String>,
    handler: H,
}

impl<H> Forwarding<H> {
    fn new(broker: Broker, scope: Option<String>, handler: H) -> Self {
        Self { pipeline: Pipeline::new(broker), scope, handler }
    }
}

impl<T: Send + 'static, H: Handler<T, Output = Forward>> Handler<T> for Forwarding<H> {
    type Output = ();

    async fn handle(&self, payload: T, context: Context) -> Result<(), HandlerError> {
        let forward = self.handler.handle_owned(payload, context.before_forward()).await?;
        let messages = prepare(forward, self.scope.as_deref(), &context)?;
        self.pipeline.publish(messages, &context).await.map_err(classify)
    }

    async fn handle_outermost(&self, payload: T, context: Context) -> Result<(), HandlerError> {
        let forward = self.handler.handle_owned(payload, context.before_forward()).await?;
        let messages = prepare(forward, self.scope.as_deref(), &context)?;
        self.pipeline.publish_without_worker(messages, &context).await.map_err(classify)
    }

    fn inner_handler(&self) -> Option<InnerHandler<'_>> {
        Some(InnerHandler::new(&self.handler))
    }
}

/// Gives each message its id, its key and its trace context.
fn prepare(forward: Forward, scope: Option<&str>, context: &Context) -> Result<Vec<Outgoing>, HandlerError> {
    // A partial result could take the id of the complete one.
    if context.may_have_given_up() {
        return Err(HandlerError::NotRunning);
    }
    let mut messages = Vec::with_capacity(forward.messages.len());
    for (queue, message, delay) in forward.messages {
        messages.push(Outgoing { queue, message: message.map_err(HandlerError::invalid_output)?, delay });
    }
    let (cause, identity) = (context.message(), context.message().identity());
    let input = Input { queue: context.queue(), reader: scope.or(context.reader()), id: cause.id() };
    let ids = ids::derive(&input, &messages);
    let prepared = messages.into_iter().zip(ids).map(|(outgoing, id)| {
        let message = outgoing.message.with_derived_id(id.to_string(), &identity).with_randomness_of(cause);
        Outgoing { message: context.carry(message).or_key_of(cause), ..outgoing }
    });
    Ok(prepared.collect())
}

fn classify(error: Error) -> HandlerError {
    match error.kind() {
        _ if error.is_about_message() => HandlerError::invalid_output(error),
        ErrorKind::Unsupported => HandlerError::terminal(error),
        ErrorKind::Closed => HandlerError::NotRunning,
        _ => HandlerError::failed(error),
    }
}
