//! Brokers: create queues, publish messages, and open sources.

use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, join_all, ready};
use tracing::Instrument;
use tracing::field::Empty;

use crate::clock::{Clock, SystemClock};
use crate::codec::Codec;
use crate::error::{Chain, Error, ErrorKind, Result};
use crate::message::Message;
use crate::queue::{Queue, Topic, check_name, missing};
use crate::source::MessageSource;

/// A connection to a broker. Clones share it.
///
/// ```
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> windlass::Result<()> {
/// use std::time::Duration;
///
/// let broker = windlass::open("memory:").await?;
/// broker.create_queue("orders").await?;
/// broker.publish("orders", "now").await?;
/// broker.publish_after("orders", "later", Duration::from_secs(60)).await?;
///
/// let stats = broker.stats("orders").await?;
/// assert_eq!((stats.ready, stats.delayed), (1, Some(1)));
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Broker(Arc<Open<dyn Backend>>);

/// A backend, with the sources that it has opened.
struct Open<B: ?Sized> {
    sources: OpenSources,
    backend: B,
}

impl Broker {
    /// Creates a broker from its implementation. For authors of a [`Backend`].
    pub fn new(backend: impl Backend) -> Self {
        Self(Arc::new(Open { sources: OpenSources::default(), backend }))
    }

    /// Returns the backend, unless this connection is closed.
    fn backend(&self, operation: &'static str) -> Result<&dyn Backend> {
        self.0.sources.check_open(operation)?;
        Ok(&self.0.backend)
    }

    /// Returns the OpenTelemetry name of the broker, such as `rabbitmq`.
    pub fn system(&self) -> &'static str {
        self.0.backend.system()
    }

    /// Returns the clock of the broker: the real time, or the clock of a [`MemoryBroker`](crate::memory::MemoryBroker).
    pub fn clock(&self) -> Arc<dyn Clock> {
        self.0.backend.clock()
    }

    /// Opens a source, from which a [`QueueConsumer`](crate::QueueConsumer) receives the messages of a queue.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist. `Unsupported` over AMQP 1.0 if it is not a quorum queue.
    pub async fn source(&self, queue: &str) -> Result<Arc<dyn MessageSource>> {
        self.0.sources.add(self.backend("open")?.source(queue).await?)
    }

    /// Publishes a message, and returns when the broker has confirmed it.
    ///
    /// # Errors
    ///
    /// `Unconfirmed` if the outcome is unknown. After any other error, such as `Unroutable` if the queue does not
    /// exist, the message was not published.
    ///
    /// After `Unconfirmed` or a [transient](Error::is_transient) error, publish the message again. Keep its
    /// [id](Message::with_id), so that the consumer can recognize a duplicate.
    pub async fn publish(&self, queue: &str, message: impl Into<Message>) -> Result<()> {
        check_name("publish", queue)?;
        let backend = self.backend("publish")?;
        self.traced(queue, message.into(), |message| backend.publish(queue, message)).await
    }

    /// Publishes a message that is delivered after a delay. Returns when the broker has confirmed it.
    ///
    /// RabbitMQ rounds the delay up by at most an eighth. SQS accepts at most 15 minutes.
    ///
    /// # Errors
    ///
    /// The errors of [`publish`](Self::publish), and `Unsupported` over AMQP 1.0 and for FIFO queues of SQS.
    pub async fn publish_after(
        &self,
        queue: &str,
        message: impl Into<Message>,
        delay: Duration,
    ) -> Result<()> {
        check_name("publish", queue)?;
        let backend = self.backend("publish")?;
        self.traced(queue, message.into(), |message| backend.publish_after(queue, message, delay)).await
    }

    /// Publishes a payload to a typed queue.
    ///
    /// # Errors
    ///
    /// `Invalid` if the payload cannot be encoded, and those of [`publish`](Self::publish).
    pub async fn send<T: 'static, C: Codec<T>>(&self, queue: &Queue<T, C>, payload: &T) -> Result<()> {
        self.publish(queue.name(), encode(queue, queue.name(), payload)?).await
    }

    /// Publishes a message to all current subscribers of a topic. Succeeds if there are none.
    ///
    /// Only on RabbitMQ over `amqp://`, and in memory.
    ///
    /// # Errors
    ///
    /// The errors of [`publish`](Self::publish), and `Unsupported` on other brokers.
    pub async fn broadcast(&self, topic: &str, message: impl Into<Message>) -> Result<()> {
        check_name("broadcast", topic)?;
        let backend = self.backend("broadcast")?;
        self.traced(topic, message.into(), |message| backend.broadcast(topic, message)).await
    }

    /// Publishes a payload to all current subscribers of a typed topic.
    ///
    /// # Errors
    ///
    /// The errors of [`send`](Self::send) and [`broadcast`](Self::broadcast).
    pub async fn send_to_all<T: 'static, C: Codec<T>>(&self, topic: &Topic<T, C>, payload: &T) -> Result<()> {
        self.broadcast(topic.name(), encode(topic, topic.name(), payload)?).await
    }

    /// Opens a source that receives every message that is broadcast to a topic from now on.
    ///
    /// Its unsettled messages are deleted when it closes. On RabbitMQ, a lost connection deletes them, too, and the
    /// source misses messages until it has reconnected.
    ///
    /// # Errors
    ///
    /// `Unsupported` on brokers without [`broadcast`](Self::broadcast).
    pub async fn subscribe(&self, topic: &str) -> Result<Arc<dyn MessageSource>> {
        check_name("subscribe", topic)?;
        self.0.sources.add(self.backend("subscribe")?.subscribe(topic).await?)
    }

    /// Creates an exclusive queue, which only the returned source can consume. When the source closes, the queue is
    /// deleted with its messages.
    ///
    /// On RabbitMQ, a lost connection deletes the queue, too, and the source creates it again. From RabbitMQ 4.2 on, this
    /// may have to wait until all nodes of the cluster are up.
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
        let backend = self.backend("claim")?;
        // RabbitMQ lets a connection consume its own queue again while the first source is paused.
        if self.0.sources.contains(queue) {
            return Err(Error::new(ErrorKind::AlreadyClaimed, "claim").with_context("queue", queue));
        }
        self.0.sources.add(backend.claim(queue).await?)
    }

    /// Creates a durable queue and its dead-letter queue, `<queue>.dlq`. Succeeds if they exist.
    ///
    /// # Errors
    ///
    /// `Unsupported` if the queue exists and cannot retry messages, such as a stream of RabbitMQ.
    pub async fn create_queue(&self, queue: &str) -> Result<()> {
        check_name("create queue", queue)?;
        self.backend("create queue")?.create_queue(queue).await
    }

    /// Deletes a queue with its messages. Its dead-letter queue stays. Succeeds if the queue does not exist.
    ///
    /// On RabbitMQ over `amqp://`, delayed messages stay, too, and arrive if the queue is created again.
    ///
    /// # Errors
    ///
    /// The error of the broker.
    pub async fn delete_queue(&self, queue: &str) -> Result<()> {
        self.backend("delete queue")?.delete_queue(queue).await
    }

    /// Returns the number of messages in a queue.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist.
    pub async fn stats(&self, queue: &str) -> Result<QueueStats> {
        self.backend("stats")?.stats(queue).await
    }

    /// Returns up to `limit` messages that wait in a queue, oldest first, and leaves them there.
    ///
    /// On RabbitMQ and SQS, consumers do not get these messages during the call. On SQS, each call adds one to
    /// [`Message::attempt`], and the order is not defined.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist.
    pub async fn browse(&self, queue: &str, limit: usize) -> Result<Vec<Message>> {
        self.backend("browse")?.browse(queue, limit).await
    }

    /// Closes all sources of this connection, and the connection.
    ///
    /// # Errors
    ///
    /// The first error on the way. The connection is closed anyway.
    pub async fn close(&self) -> Result<()> {
        let closed = self.0.sources.close().await;
        self.0.backend.close().await;
        closed
    }

    /// Runs `publish` in a span, and puts the trace context of the span on the message.
    async fn traced<F>(
        &self,
        destination: &str,
        message: Message,
        publish: impl FnOnce(Message) -> F,
    ) -> Result<()>
    where
        F: Future<Output = Result<()>>,
    {
        let span = tracing::info_span!(
            "send",
            otel.name = %format_args!("send {destination}"),
            otel.kind = "producer",
            otel.status_code = Empty,
            messaging.system = self.system(),
            messaging.operation.name = "send",
            messaging.operation.type = "send",
            messaging.destination.name = destination,
            messaging.message.id = message.id(),
            messaging.message.conversation_id = message.correlation_id(),
            messaging.message.body.size = message.body().len(),
            error.type = Empty,
        );
        let message = span.in_scope(|| message.with_attempt(1).with_unsettled_deliveries(0).traced());
        let sent = publish(message).instrument(span.clone()).await.map_err(|error| match error.kind() {
            ErrorKind::Unroutable => {
                let text = missing("publish", destination).message().unwrap_or_default().to_owned();
                Error::new(ErrorKind::Unroutable, "publish").with_message(text)
            }
            _ => error,
        });
        if let Err(error) = &sent {
            span.record("error.type", error.kind().name());
            span.record("otel.status_code", "ERROR");
            tracing::debug!(parent: &span, error = %Chain(error), "could not publish the message");
        }
        sent
    }
}

pub(crate) fn encode<T>(codec: &impl Codec<T>, name: &str, payload: &T) -> Result<Message> {
    codec.encode(payload).map_err(|error| {
        Error::new(ErrorKind::Invalid, "encode").with_context("queue", name).with_source(error)
    })
}

impl fmt::Debug for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Broker").field("system", &self.system()).finish_non_exhaustive()
    }
}

/// The number of messages in a queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueStats {
    /// Messages that wait for a consumer.
    pub ready: u64,
    /// Messages that wait for a retry, or were published with a delay, if the broker reports them.
    pub delayed: Option<u64>,
    /// Messages that were fetched and not settled, if the broker reports them.
    pub in_flight: Option<u64>,
}

/// The sources that a connection has opened.
#[derive(Default)]
struct OpenSources(Mutex<Sources>);

#[derive(Default)]
struct Sources {
    open: Vec<Weak<dyn MessageSource>>,
    closed: bool,
}

impl OpenSources {
    fn lock(&self) -> MutexGuard<'_, Sources> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn check_open(&self, operation: &'static str) -> Result<()> {
        if self.lock().closed { Err(Error::new(ErrorKind::Closed, operation)) } else { Ok(()) }
    }

    /// Adds a source, unless the connection was closed while the source was being opened.
    fn add(&self, source: Arc<dyn MessageSource>) -> Result<Arc<dyn MessageSource>> {
        let mut sources = self.lock();
        if sources.closed {
            return Err(Error::new(ErrorKind::Closed, "open"));
        }
        sources.open.retain(|source| source.strong_count() > 0);
        sources.open.push(Arc::downgrade(&source));
        Ok(source)
    }

    /// Returns true if a source of this queue is open.
    fn contains(&self, queue: &str) -> bool {
        let open: Vec<_> = self.lock().open.iter().filter_map(Weak::upgrade).collect();
        open.iter()
            .any(|source| source.queue_name() == queue && source.health() != crate::source::Health::Closed)
    }

    /// Closes all sources. Returns the first error.
    async fn close(&self) -> Result<()> {
        let open = {
            let mut sources = self.lock();
            sources.closed = true;
            sources.open.clone() // for a second call, which waits for the same sources
        };
        let sources = open.into_iter().filter_map(|source| source.upgrade());
        join_all(sources.map(|source| async move { source.close().await })).await.into_iter().collect()
    }
}

/// The implementation of a [`Broker`]. The methods of `Broker` with the same names describe these methods.
///
/// `close` is called after all sources are closed.
#[allow(missing_docs)]
pub trait Backend: Send + Sync + 'static {
    fn system(&self) -> &'static str;
    fn source<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>>;
    fn publish<'a>(&'a self, queue: &'a str, message: Message) -> BoxFuture<'a, Result<()>>;
    fn create_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>>;
    fn delete_queue<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<()>>;
    fn stats<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<QueueStats>>;
    fn browse<'a>(&'a self, queue: &'a str, limit: usize) -> BoxFuture<'a, Result<Vec<Message>>>;

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(ready(()))
    }

    fn clock(&self) -> Arc<dyn Clock> {
        Arc::new(SystemClock)
    }

    fn publish_after<'a>(
        &'a self,
        queue: &'a str,
        message: Message,
        delay: Duration,
    ) -> BoxFuture<'a, Result<()>> {
        let _ = (queue, message, delay);
        unsupported("publish after a delay")
    }

    fn broadcast<'a>(&'a self, topic: &'a str, message: Message) -> BoxFuture<'a, Result<()>> {
        let _ = (topic, message);
        unsupported("broadcast")
    }

    fn subscribe<'a>(&'a self, topic: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        let _ = topic;
        unsupported("subscribe")
    }

    fn claim<'a>(&'a self, queue: &'a str) -> BoxFuture<'a, Result<Arc<dyn MessageSource>>> {
        let _ = queue;
        unsupported("claim")
    }
}

fn unsupported<T: Send + 'static>(operation: &'static str) -> BoxFuture<'static, Result<T>> {
    let error = Error::new(ErrorKind::Unsupported, operation).with_message("use RabbitMQ over `amqp://`");
    Box::pin(ready(Err(error)))
}
