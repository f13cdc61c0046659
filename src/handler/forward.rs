//! The messages that a handler returns, and the wrapper that gives them their ids.

mod pipeline;

use std::collections::HashMap;
use std::sync::Once;
use std::sync::atomic::Ordering;
use std::time::Duration;

use uuid::Uuid;

use self::pipeline::{Outgoing, Pipeline};
use super::{Context, Handler, HandlerError, InnerHandler};
use crate::broker::Broker;
use crate::codec::Codec;
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::Queue;

/// The namespace of derived message ids.
const NAMESPACE: Uuid = Uuid::from_u128(0x8d1c_3f0e_27b5_4a6b_9c64_51e2_0b7a_f3d9);

/// Messages that a handler returns, to be published before its own message is acked.
///
/// Wrap the handler in [`Forward::with`].
///
/// Each message inherits the [key](Message::with_key) of the handled message, unless it has its own. So a pipeline of
/// [keyed queues](crate::guide::ordering#keyed-queues) keeps the order of each key.
///
/// A crash at any moment can repeat messages, but never lose one. A repeated message has the same id if the handler
/// returns its messages in the same order each time, and if the publisher of the handled message has set an id. Each
/// [consumer group](crate::source::SourceOptions::group) derives different ids, so an inbox does not take the messages of
/// two groups for duplicates.
///
/// A handler with an [inbox](crate::inbox) must use the `outbox` instead. After a crash between its commit and the publish,
/// it would skip the next delivery, and return no messages.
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

    /// Adds a message. Its id is replaced by one that is derived from the handled message.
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

    /// Like [`with`](Self::with), but derives the ids from `scope` instead of the consumer group.
    ///
    /// It separates services that each get the same message without having a group: the subscribers of a topic, or the
    /// readers of your own [`MessageSource`](crate::MessageSource).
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
    inbox_warning: Once,
}

impl<H> Forwarding<H> {
    fn new(broker: Broker, scope: Option<String>, handler: H) -> Self {
        Self { pipeline: Pipeline::new(broker), scope, handler, inbox_warning: Once::new() }
    }

    /// Gives each message its id, its key and its trace context.
    fn prepare(&self, forward: Forward, context: &Context) -> Result<Vec<Outgoing>, HandlerError> {
        if !forward.messages.is_empty() && context.record().has_inbox.load(Ordering::Relaxed) {
            self.inbox_warning.call_once(|| warn_of_inbox(context.queue()));
        }
        let identity = context.message().identity();
        let scope = self.scope.as_deref().or(context.group());
        let mut positions = HashMap::<String, u32>::new();
        let mut messages = Vec::with_capacity(forward.messages.len());
        for (queue, message, delay) in forward.messages {
            let message = message.map_err(HandlerError::invalid_output)?;
            let position = positions.entry(queue.clone()).or_default();
            *position += 1;
            let mut source =
                [context.queue(), context.message().id(), &queue, &position.to_string()].join("\0");
            source.extend(scope.into_iter().flat_map(|scope| ["\0", scope]));
            let id = Uuid::new_v5(&NAMESPACE, source.as_bytes()).to_string();
            let message = message.with_derived_id(id, &identity).with_randomness_of(context.message());
            let message = context.carry(message).or_key_of(context.message());
            messages.push(Outgoing { queue, message, delay });
        }
        Ok(messages)
    }
}

fn warn_of_inbox(queue: &str) {
    tracing::warn!(
        target: "windlass::consumer::worker", queue,
        "a handler that uses an inbox cannot return `Forward`, because a crash after its commit would lose the \
         forwarded messages; store them in an `Outbox` instead"
    );
}

impl<T: Send + 'static, H: Handler<T, Output = Forward>> Handler<T> for Forwarding<H> {
    type Output = ();

    async fn handle(&self, payload: T, context: Context) -> Result<(), HandlerError> {
        let forward = self.handler.handle_owned(payload, context.clone()).await?;
        self.pipeline.publish(self.prepare(forward, &context)?).await.map_err(classify)
    }

    async fn handle_outermost(&self, payload: T, context: Context) -> Result<(), HandlerError> {
        let forward = self.handler.handle_owned(payload, context.clone()).await?;
        self.pipeline
            .publish_without_worker(self.prepare(forward, &context)?, &context)
            .await
            .map_err(classify)
    }

    fn inner_handler(&self) -> Option<InnerHandler<'_>> {
        Some(InnerHandler::new(&self.handler))
    }
}

fn classify(error: Error) -> HandlerError {
    match error.kind() {
        _ if error.is_about_message() => HandlerError::invalid_output(error),
        ErrorKind::Unsupported => HandlerError::terminal(error),
        ErrorKind::Closed => HandlerError::NotRunning,
        _ => HandlerError::failed(error),
    }
}
