//! Brokers: create queues, publish messages, and open sources.

mod backend;
mod builtin;
mod bulk;
mod caveats;
mod compression;
pub(crate) mod count;
mod creation;
mod health;
mod keyed;
mod listing;
mod live;
mod migration;
mod once;
mod scan;
mod shared_limit;
mod sources;
mod survey;

use std::fmt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tracing::field::Empty;
use tracing::{Instrument, Span};

pub use backend::{Backend, QueueStats};
pub(crate) use backend::{MAX_UNCONFIRMED, cannot_list, unsupported};
pub(crate) use builtin::{Builtin, PrivateMethods};
pub use caveats::Copying;
pub(crate) use caveats::FindCaveats;
pub(crate) use count::{Accuracy, Count};
pub(crate) use creation::Deploy;
pub use creation::QueueNames;
pub(crate) use keyed::KeyCounts;
pub use listing::ListedQueue;
pub(crate) use listing::{Catalog, Report, WaitQueue};
pub(crate) use live::{Change, Emptying, Hold, Key, LiveFacts, Part, RetryPlace};
pub use migration::Migration;
pub(crate) use once::cannot_deduplicate;
pub use once::{Once, Published};
pub use scan::Visitor;
pub(crate) use scan::browse_by_scan;
pub use shared_limit::SharedLimit;
pub(crate) use shared_limit::{Grant, Permits, Reservation};
pub(crate) use survey::{Accuracies, Presence, Purpose, Remark, ReportedFlow, Retries, Survey, Totals};

use self::caveats::Caveats;
use self::sources::OpenSources;
use crate::clock::Clock;
use crate::codec::Codec;
use crate::connection::Compression;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::trace::are_spans_enabled;
use crate::message::{Message, Route};
use crate::precompiled::Precompiled;
use crate::queue::{Queue, Topic, check_name, missing};
use crate::source::{CountReady, MessageSource, SourceOptions, count_ready_with};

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
pub struct Broker(Arc<Open<dyn Backend>>, Compression);

/// A backend, with the sources that it has opened.
struct Open<B: ?Sized> {
    sources: OpenSources,
    deploy: OnceLock<Deploy>,
    catalog: OnceLock<Catalog>,
    /// The hosts and the database, without a login.
    location: OnceLock<String>,
    caveats: Caveats,
    backend: B,
}

impl Broker {
    /// Creates a broker from its implementation. For authors of a [`Backend`].
    pub fn new(backend: impl Backend) -> Self {
        let (deploy, catalog, caveats) = (OnceLock::new(), OnceLock::new(), Caveats::default());
        Self(
            Arc::new(Open {
                sources: OpenSources::default(),
                deploy,
                catalog,
                location: OnceLock::new(),
                caveats,
                backend,
            }),
            Compression::None,
        )
    }

    pub(crate) fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns the backend, unless this connection is closed.
    pub(crate) fn backend(&self, operation: &'static str) -> Result<&dyn Backend> {
        self.0.sources.check_open(operation)?;
        Ok(&self.0.backend)
    }

    /// Returns the OpenTelemetry name of the broker, such as `rabbitmq`.
    pub fn system(&self) -> &'static str {
        self.0.backend.system()
    }

    /// Returns the hosts and the virtual host, database or file, as the settings name them. It never contains a login.
    ///
    /// `None` if the broker was not opened by its settings, or if they name none of these.
    pub fn location(&self) -> Option<&str> {
        self.0.location.get().map(String::as_str).filter(|location| !location.is_empty())
    }

    pub(crate) fn set_location(&self, location: String) {
        self.0.location.get_or_init(|| location);
    }

    /// Returns the clock of the broker: the real time, or the clock of a [`MemoryBroker`](crate::memory::MemoryBroker).
    pub fn clock(&self) -> Arc<dyn Clock> {
        self.0.backend.clock()
    }

    /// Opens a source, from which a [`QueueConsumer`](crate::QueueConsumer) receives the messages of a queue.
    ///
    /// # Errors
    ///
    /// `NotFound` if the queue does not exist. `Unsupported` if it is of a kind that cannot work, such as a stream of
    /// RabbitMQ. `Refused` if the checks at the start find that a necessary permission is missing.
    /// `AlreadyClaimed` if another source has [claimed](Self::claim) the queue.
    pub async fn source(&self, queue: &str) -> Result<Arc<dyn MessageSource>> {
        self.source_with(queue, &SourceOptions::default()).await
    }

    /// Opens a source with options: its dead-letter queue, its group, or the place of the body.
    ///
    /// # Errors
    ///
    /// The errors of [`source`](Self::source). `NotFound` if the chosen dead-letter queue does not exist. `Unsupported`
    /// for an option that the broker does not have.
    pub async fn source_with(&self, queue: &str, options: &SourceOptions) -> Result<Arc<dyn MessageSource>> {
        options.check(queue)?;
        self.open_source(queue, options).await
    }

    /// Opens a source without a check of its options.
    pub(crate) async fn open_source(
        &self,
        queue: &str,
        options: &SourceOptions,
    ) -> Result<Arc<dyn MessageSource>> {
        let source = self.backend("open")?.source_with(queue, options).await?;
        count_ready_with(&*source, self.ready_counter(queue, options));
        self.0.sources.add(source)
    }

    fn ready_counter(&self, queue: &str, options: &SourceOptions) -> CountReady {
        let arguments = (self.clone(), queue.to_owned(), options.clone());
        Box::new(move || {
            let (broker, queue, options) = arguments.clone();
            Box::pin(async move { Ok(broker.stats_with(&queue, &options).await?.ready) })
        })
    }

    /// Publishes a message, and returns when the broker has confirmed it.
    ///
    /// Concurrent calls are sent together, and each has its own result. For many messages, use
    /// [`publish_all`](Self::publish_all).
    ///
    /// # Errors
    ///
    /// `Unconfirmed` if the outcome is unknown. After any other error, such as `Unroutable` if the queue does not
    /// exist, the message was not published.
    ///
    /// After `Unconfirmed` or a [transient](Error::is_transient) error, publish the message again. Keep its
    /// [id](Message::with_id), so that the consumer can recognize a duplicate. With
    /// [`publish_once`](Self::publish_once), the broker drops the duplicate.
    pub async fn publish(&self, queue: &str, message: impl Into<Message>) -> Result<()> {
        check_name("publish", queue)?;
        let backend = self.backend("publish")?;
        self.traced(queue, self.compress(message.into())?, |message| backend.publish(queue, message))
            .await
            .map_err(name_queue(queue))
    }

    /// Publishes a message that is delivered after a delay. Returns when the broker has confirmed it.
    ///
    /// RabbitMQ rounds the delay up by at most an eighth. SQS accepts at most 15 minutes.
    ///
    /// # Errors
    ///
    /// The errors of [`publish`](Self::publish), and `Unsupported` over AMQP 1.0, on Kafka and for FIFO queues of SQS.
    /// NATS needs version 2.12, and a queue from `create_queue`.
    pub async fn publish_after(
        &self,
        queue: &str,
        message: impl Into<Message>,
        delay: Duration,
    ) -> Result<()> {
        check_name("publish", queue)?;
        let backend = self.backend("publish")?;
        self.traced(queue, self.compress(message.into())?, |message| {
            backend.publish_after(queue, message, delay)
        })
        .await
        .map_err(name_queue(queue))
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

    /// Publishes a received message again, for the sources with these options.
    pub(crate) async fn republish(
        &self,
        queue: &str,
        options: &SourceOptions,
        message: Message,
    ) -> Result<()> {
        let backend = self.backend("publish")?;
        self.traced(queue, message, |message| backend.republish(queue, options, message)).await
    }

    pub(crate) fn needs_serial_publishing(&self, queue: &str) -> bool {
        self.0.backend.needs_serial_publishing(queue)
    }

    /// Returns the number of publishes that can run at once, and still keep their order.
    pub(crate) fn max_unconfirmed(&self, queue: &str) -> usize {
        self.0.backend.max_unconfirmed(queue).max(1)
    }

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
    /// assert_eq!(delivery.message.route().unwrap().key, "order.paid");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// On NATS, the exchange is a stream, and the key is one of its subjects.
    ///
    /// # Errors
    ///
    /// The errors of [`publish`](Self::publish). `Unroutable` if no queue is bound for the key. `NotFound` if the
    /// exchange does not exist. `Unconfirmed` if a bound queue is full, because others may have the message.
    /// `Unsupported` on other brokers.
    pub async fn publish_to(&self, exchange: &str, key: &str, message: impl Into<Message>) -> Result<()> {
        check_name("publish", exchange)?;
        let (backend, message) =
            (self.backend("publish")?, self.compress(message.into())?.with_route(Route::new(exchange, key)));
        let published = self.traced(exchange, message, |message| backend.publish_to(exchange, key, message));
        published.await.map_err(|error| match error.kind() {
            ErrorKind::Unroutable => Error::new(ErrorKind::Unroutable, "publish").with_message(format!(
                "exchange {exchange:?} has no queue for the key {key:?}; add one with `bind`"
            )),
            _ => error,
        })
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
        self.backend("bind")?.bind(queue, exchange, pattern).await
    }

    /// Removes a binding. Succeeds if it does not exist.
    ///
    /// # Errors
    ///
    /// `Unsupported` on brokers without [`bind`](Self::bind).
    pub async fn unbind(&self, queue: &str, exchange: &str, pattern: &str) -> Result<()> {
        check_name("unbind", exchange)?;
        self.backend("unbind")?.unbind(queue, exchange, pattern).await
    }

    /// Publishes a message to all current subscribers of a topic. Succeeds if there are none.
    ///
    /// The [guide](crate::guide::publishing#topics-and-exclusive-queues) says when a subscriber misses messages.
    ///
    /// # Errors
    ///
    /// The errors of [`publish`](Self::publish). `Unsupported` on Kafka, SQS and BullMQ, and on PostgreSQL until an old
    /// schema is [migrated](Self::migrate).
    pub async fn broadcast(&self, topic: &str, message: impl Into<Message>) -> Result<()> {
        check_name("broadcast", topic)?;
        let backend = self.backend("broadcast")?;
        let message = self.compress(message.into())?.with_route(Route::new(topic, ""));
        self.traced(topic, message, |message| backend.broadcast(topic, message)).await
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
        self.0.sources.add(self.backend("subscribe")?.subscribe(topic).await?)
    }

    /// Creates an exclusive queue, which only the returned source can consume. When the source closes, the queue is
    /// deleted with its messages.
    ///
    /// A lost connection on RabbitMQ deletes the queue, too, and so does an
    /// [ended lease](crate::guide::publishing#topics-and-exclusive-queues) on other brokers. The source creates the queue again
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
        let backend = self.backend("claim")?;
        // RabbitMQ lets a connection consume its own queue again while the first source is paused.
        if self.0.sources.contains(queue) {
            return Err(Error::new(ErrorKind::AlreadyClaimed, "claim").with_context("queue", queue));
        }
        self.0.sources.add(backend.claim(queue).await?)
    }

    /// Deletes a queue with its messages. Its dead-letter queue stays. Succeeds if the queue does not exist.
    ///
    /// On RabbitMQ over `amqp://`, delayed messages stay, too, and arrive if the queue is created again. **On Kafka,
    /// this deletes the topic for all groups.** On NATS, the streams of other programs are refused.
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
        self.stats_with(queue, &SourceOptions::default()).await
    }

    /// Returns the number of messages for a source with these options, such as those that its group has not read.
    ///
    /// # Errors
    ///
    /// The errors of [`stats`](Self::stats), and `Unsupported` for an option that the broker does not have.
    pub async fn stats_with(&self, queue: &str, options: &SourceOptions) -> Result<QueueStats> {
        self.backend("stats")?.stats_with(queue, options).await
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

    /// Runs `publish` in a span, and puts the trace context of the span on the message.
    async fn traced<T, F>(
        &self,
        destination: &str,
        message: Message,
        publish: impl FnOnce(Message) -> F,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let (span, message) = self.start_span(destination, message);
        let sent = publish(message).instrument(span.clone()).await;
        sent.inspect_err(|error| record_failure(&span, error))
    }

    /// Returns the span for publishing a message, and the message as a first attempt in that span.
    fn start_span(&self, destination: &str, message: Message) -> (Span, Message) {
        let span = if are_spans_enabled() { self.send_span(destination, &message) } else { Span::none() };
        let message = message.with_id_origin().with_attempt(1).with_unsettled_deliveries(0);
        let message = span.in_scope(|| message.traced());
        (span, message)
    }

    fn send_span(&self, destination: &str, message: &Message) -> Span {
        tracing::info_span!(
            "send",
            otel.name = %Escaped(["send ", destination].concat()),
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
        )
    }
}

fn record_failure(span: &Span, error: &Error) {
    span.record("error.type", error.kind().name());
    span.record("otel.status_code", "ERROR");
    tracing::debug!(parent: span, error = %Escaped(Chain(error)), "could not publish the message");
}

/// Returns a function that names the missing queue in an error of publishing.
fn name_queue(queue: &str) -> impl Fn(Error) -> Error {
    move |error| match error.kind() {
        ErrorKind::Unroutable => Error::new(ErrorKind::Unroutable, "publish")
            .with_message(missing("publish", queue).message().unwrap_or_default()),
        _ => error,
    }
}

impl fmt::Debug for Broker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Broker").field("system", &self.system()).finish_non_exhaustive()
    }
}
