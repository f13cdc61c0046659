//! Brokers: create queues, publish messages, and open sources.

// rustdoc lists the `impl Broker` blocks in the order of these modules: first those for services, then those for tools.
// This file has the state that they share, the steps of every publish, and the values that a backend also uses.
mod basics;
mod publishing;
mod queues;
mod routing;
mod shared_limit;

pub(crate) mod backend;
mod inspection;
#[cfg(feature = "schedule")]
pub(crate) mod schedules;
#[cfg_attr(doc, doc(hidden))] // shown as `windlass::topology`
pub mod topology;

use std::collections::HashSet;
use std::fmt;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;
use tracing::field::Empty;
use tracing::{Instrument, Span};

pub(crate) use publishing::Admission;
pub(crate) use queues::Deploy;
pub use queues::QueueNames;
pub use shared_limit::SharedLimit;
pub(crate) use shared_limit::{LimitObstacle, Permits};

use self::backend::{Backend, BrokerFacts, Catalog, Report, View};
use crate::clock::{Clock, LONGEST_WAIT};
use crate::codec::queue::{check_existing_name, missing};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::message::trace::Spans;
use crate::network::connection::Compression;
use crate::source::last_step::LastSteps;
use crate::source::{Health, MessageSource, ReadStats, SourceOptions, describe};

/// The longest deduplication key in bytes. With the name of its queue, it fits into an index of PostgreSQL.
const LONGEST_KEY: usize = 1_024;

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
/// broker.publish_after("orders", "later", Duration::from_mins(1)).await?;
///
/// let stats = broker.stats("orders").await?;
/// assert_eq!((stats.ready, stats.delayed), (1, Some(1)));
/// # Ok(())
/// # }
/// ```
// The compression is outside the `Arc`, so that setting it does not change earlier clones.
#[derive(Clone)]
pub struct Broker(Arc<Shared<dyn Backend>>, Compression);

/// The state that the clones of a [`Broker`] share. Each `OnceLock` is set at most once, when the connection is opened.
struct Shared<B: ?Sized> {
    sources: OpenSources,
    /// Creates queues through RabbitMQ's management API, if the connection has one for that.
    deploy: OnceLock<Deploy>,
    /// Lists queues through RabbitMQ's management API, if the connection has one.
    catalog: OnceLock<Catalog>,
    /// The hosts and the database, without a login.
    location: OnceLock<String>,
    virtual_host: OnceLock<String>,
    /// The caveats that this connection has logged.
    logged_caveats: Mutex<HashSet<String>>,
    #[cfg(feature = "schedule")]
    schedules: schedules::Running,
    facts: BrokerFacts,
    backend: B,
}

/// # The backend
impl Broker {
    /// Creates a broker from its implementation. For authors of a [`Backend`].
    pub fn new(backend: impl Backend) -> Self {
        Self(
            Arc::new(Shared {
                sources: OpenSources::default(),
                deploy: OnceLock::new(),
                catalog: OnceLock::new(),
                location: OnceLock::new(),
                virtual_host: OnceLock::new(),
                logged_caveats: Mutex::default(),
                #[cfg(feature = "schedule")]
                schedules: schedules::Running::default(),
                facts: backend.facts(),
                backend,
            }),
            Compression::None,
        )
    }

    pub(crate) fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    /// Returns the backend, unless this connection is closed.
    fn backend(&self, operation: &'static str) -> Result<&dyn Backend> {
        self.0.sources.check_open(operation)?;
        Ok(&self.0.backend)
    }

    /// Calls the backend, unless this connection is closed.
    pub(crate) async fn call<'a, T>(
        &'a self,
        operation: &'static str,
        call: impl FnOnce(&'a dyn Backend) -> BoxFuture<'a, Result<T>>,
    ) -> Result<T> {
        let backend = self.backend(operation)?;
        call(backend).await.map_err(|error| backend.explain(error))
    }

    /// Returns the view of a queue, unless the broker lacks one of the options.
    pub(crate) fn view<'a>(&self, queue: &'a str, options: &'a SourceOptions) -> Result<View<'a>> {
        check_existing_name("find queue", queue)?;
        self.0.facts.check_options(queue, options)?;
        Ok(View { queue, options })
    }

    /// Returns the OpenTelemetry name of the broker, such as `rabbitmq`.
    pub fn system(&self) -> &'static str {
        self.0.facts.system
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

    /// Opens a source without a check of its options.
    pub(crate) async fn open_source(
        &self,
        queue: &str,
        options: &SourceOptions,
    ) -> Result<Arc<dyn MessageSource>> {
        let view = self.view(queue, options)?;
        let source = self.call("open", |backend| backend.source(view)).await?;
        let read_stats = self.stats_reader(queue, options, source.capabilities().partitioned);
        describe(&*source, |state| {
            state.discards_dead_letters = options.discard_dead_letters;
            state.read_stats = Some(read_stats);
            options.group.iter().for_each(|group| state.set_group(group));
        });
        self.adopt(source)
    }

    /// Closes a new source with this connection, and lets its handlers reply through it.
    fn adopt(&self, source: Arc<dyn MessageSource>) -> Result<Arc<dyn MessageSource>> {
        describe(&*source, |state| {
            state.broker = Some(self.clone());
            state.last_steps = Arc::clone(&self.0.sources.last_steps);
        });
        self.0.sources.add(source)
    }

    fn stats_reader(&self, queue: &str, options: &SourceOptions, is_partitioned: bool) -> ReadStats {
        let arguments = (self.clone(), queue.to_owned(), options.clone());
        Arc::new(move || {
            let (broker, queue, options) = arguments.clone();
            Box::pin(async move {
                // Kafka's `stats` count a retry as delayed even when it is due.
                if is_partitioned {
                    Ok(broker.survey(&queue, &options).await?.stats)
                } else {
                    broker.stats_with(&queue, &options).await
                }
            })
        })
    }

    /// Publishes a received message again, for the sources with these options.
    pub(crate) async fn republish(
        &self,
        queue: &str,
        options: &SourceOptions,
        message: Message,
    ) -> Result<()> {
        let (backend, view) = (self.backend("publish")?, self.view(queue, options)?);
        let republish = |message| {
            self.0.facts.check_expiration(&message)?;
            Ok(backend.republish(view, message))
        };
        self.traced_as_is(queue, message, republish).await
    }

    pub(crate) fn needs_serial_publishing(&self, queue: &str) -> bool {
        (self.0.facts.needs_serial_publishing)(queue)
    }

    /// Returns the number of publishes that can run at once, and still keep their order.
    pub(crate) fn max_unconfirmed(&self, queue: &str) -> usize {
        let facts = &self.0.facts;
        if self.needs_serial_publishing(queue) && !facts.orders_publishes {
            1
        } else {
            facts.max_unconfirmed.max(1)
        }
    }

    /// Puts the trace context of a new span on the message, and publishes it in that span. `publish` checks the message in
    /// this final form, and returns the call of the backend.
    fn traced<T, F>(
        &self,
        destination: &str,
        message: Message,
        publish: impl FnOnce(Message) -> Result<F>,
    ) -> impl Future<Output = Result<T>>
    where
        F: Future<Output = Result<T>>,
    {
        self.traced_as_is(destination, message.with_own_deadline(|| self.clock().wall()), publish)
    }

    /// Like [`traced`](Self::traced), for a stored message, which keeps its deadline.
    async fn traced_as_is<T, F>(
        &self,
        destination: &str,
        message: Message,
        publish: impl FnOnce(Message) -> Result<F>,
    ) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let (span, message) = self.start_span(destination, message);
        let sending = publish(message).inspect_err(|error| record_failure(&span, error))?;
        let sent = sending.instrument(span.clone()).await.map_err(|error| self.0.backend.explain(error));
        sent.inspect_err(|error| record_failure(&span, error))
    }

    /// Returns the span for publishing a message, and the message as a first attempt in that span.
    fn start_span(&self, destination: &str, message: Message) -> (Span, Message) {
        let span = match Spans::wanted() {
            Spans::Full => self.send_span(destination, &message),
            Spans::Short | Spans::None => Span::none(),
        };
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
            messaging.message.conversation_id = message.conversation_id(),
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

/// The sources that a connection has opened, to close them with it.
#[derive(Default)]
struct OpenSources {
    open: Mutex<Vec<Weak<dyn MessageSource>>>,
    /// Cancelled under the lock of `open`, so that a new source is either closed with the others, or refused.
    closed: CancellationToken,
    last_steps: Arc<LastSteps>,
}

impl OpenSources {
    fn check_open(&self, operation: &'static str) -> Result<()> {
        if self.closed.is_cancelled() { Err(Error::new(ErrorKind::Closed, operation)) } else { Ok(()) }
    }

    /// Waits until the connection begins to close.
    async fn closing(&self) {
        self.closed.cancelled().await;
    }

    /// Adds a source, unless the connection was closed while the source was being opened.
    fn add(&self, source: Arc<dyn MessageSource>) -> Result<Arc<dyn MessageSource>> {
        let mut open = self.open.lock();
        self.check_open("open")?;
        open.retain(|source| source.strong_count() > 0);
        open.push(Arc::downgrade(&source));
        Ok(source)
    }

    /// Returns true if a source of this queue is open.
    fn contains(&self, queue: &str) -> bool {
        let open: Vec<_> = self.open.lock().iter().filter_map(Weak::upgrade).collect();
        open.iter().any(|source| source.queue_name() == queue && source.health() != Health::Closed)
    }

    /// Closes all sources. Returns the first error.
    async fn close(&self) -> Result<()> {
        let open = {
            let open = self.open.lock();
            self.closed.cancel();
            open.clone() // for a second call, which waits for the same sources
        };
        let sources = open.into_iter().filter_map(|source| source.upgrade());
        join_all(sources.map(|source| async move { source.close().await })).await.into_iter().collect()
    }
}

/// The number of messages in a queue.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueStats {
    /// Messages that wait for a consumer, or for their key.
    pub ready: u64,
    /// Messages that wait for a retry, or were published with a delay, if the broker reports them.
    pub delayed: Option<u64>,
    /// Messages that were fetched and not settled, if the broker reports them.
    pub in_flight: Option<u64>,
}

/// A queue that [`Broker::list_queues`] has found.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedQueue {
    /// The name.
    pub name: String,
    /// The [group](crate::source::SourceOptions::group) that reads the queue, unless it is the default one.
    pub group: Option<String>,
    pub(crate) report: Option<Box<Report>>,
}

impl ListedQueue {
    /// Creates an entry. For authors of a [`Backend`].
    pub fn new(name: impl Into<String>) -> Self {
        Self { name: name.into(), group: None, report: None }
    }

    /// Sets [`group`](Self::group).
    #[must_use]
    pub fn with_group(self, group: impl Into<String>) -> Self {
        Self { group: Some(group.into()), ..self }
    }
}

/// The result of [`Broker::migrate`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Migration {
    /// The version of the schema before the call, or 0 if there was no schema. It is 1 if the tables of PostgreSQL lacked
    /// triggers, because all migrations have then run again.
    pub from: u32,
    /// The version after the call. It equals [`from`](Self::from) if the schema was up to date.
    pub to: u32,
    /// True if the call has changed the schema. SQLite keeps its version, so that earlier releases still open the file.
    pub has_changed: bool,
    /// A sentence for each step that is left to you, such as adding the new tables to a publication.
    pub remaining_steps: Vec<String>,
}

/// The key and the window for [`Broker::publish_once`], and an optional delay.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Once {
    key: String,
    window: Duration,
    delay: Duration,
}

impl Once {
    /// Creates a key that a queue remembers for `window`, from the first publish on.
    pub fn new(key: impl Into<String>, window: Duration) -> Self {
        Self { key: key.into(), window, delay: Duration::ZERO }
    }

    /// Delivers the message after a delay, as [`Broker::publish_after`] does. Default: none.
    ///
    /// The window still starts with the publish. So choose one that is longer than the delay, or a second message can
    /// join the one that waits.
    pub fn with_delay(mut self, delay: Duration) -> Self {
        self.delay = delay;
        self
    }

    /// Returns the key.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Returns the time for which the queue remembers the key.
    pub fn window(&self) -> Duration {
        self.window
    }

    /// Returns the delay of the message, or zero if it has none.
    pub fn delay(&self) -> Duration {
        self.delay
    }

    /// Applies the limits that all brokers share, so that a key from a test also works in production.
    fn check(&self) -> Result<()> {
        let text = if !(1..=LONGEST_KEY).contains(&self.key.len()) {
            format!(
                "the deduplication key has {} bytes; use 1 to {LONGEST_KEY} bytes, such as an id or a hash",
                self.key.len()
            )
        } else if self.key.contains('\0') {
            "the deduplication key contains a NUL character, which databases cannot store as text; remove or \
             encode it"
                .to_owned()
        } else if !(Duration::from_millis(1)..=LONGEST_WAIT).contains(&self.window) {
            format!("the deduplication window of {:?} is out of range; use 1 ms to 30 years", self.window)
        } else {
            return Ok(());
        };
        Err(Error::new(ErrorKind::Invalid, "publish").with_message(text))
    }
}

/// The result of [`Broker::publish_once`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Published {
    /// The message was published, and the window of its key has started.
    New,
    /// The message was dropped, because an earlier one had the same key.
    Duplicate,
    /// The broker has published the message or dropped it as a duplicate, and does not report which. SQS does this.
    Unknown,
}

/// A command that copies messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Copying {
    /// [Returns dead letters](crate::dead_letters::DeadLetters::redrive) to their queue.
    Redrive,
    /// [Reads dead letters](crate::dead_letters::DeadLetters::scan), to write them to a file.
    Export,
    /// Publishes the messages of an export.
    Import,
    /// Moves messages from one queue to another, as `windlass move` does.
    Move,
}
