//! An in-process broker for tests.
//!
//! Start with [`MemoryBroker`]. The manual shows how to [test a service](crate::guide::testing), and how to
//! [imitate your production broker](crate::guide::reference::memory#imitate-a-broker).

mod arguments;
mod backend;
mod checks;
mod conflict;
mod dead_letters;
mod driver;
mod history;
#[cfg(feature = "crash-test")]
mod interceptor;
mod once;
mod queue;
mod store;

use std::collections::BTreeSet;
use std::fmt;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use self::backend::Connection;
use self::queue::Queue;
use self::store::Store;
use crate::broker::backend::{BrokerFacts, LiveFacts};
use crate::broker::{Broker, QueueStats};
use crate::clock::{Clock, Sleep, SystemClock, until};
use crate::codec::queue::dead_letter_queue;
use crate::drivers::rabbitmq::facts::MAX_EXPIRATION;
use crate::drivers::shared::calls::Calls;
use crate::drivers::shared::connecting::endpoint::Endpoint;
use crate::drivers::shared::facts::{BrokerKind, HeaderFormat, Keying, Routing, usual};
use crate::engine::RetryStore;
use crate::engine::{Driver, Engine};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::network::url::invalid;
use crate::source::{MessageSource, describe};

impl BrokerKind {
    /// Accepts the options of the broker in production, so that a test can use them.
    pub(crate) const MEMORY: Self = Self {
        has_topologies: true,
        has_topics: true,
        routing: Routing::Exchanges,
        retry_store: RetryStore::Message,
        header_format: HeaderFormat::Native,
        keying: Keying::Stored,
        has_latest_only: true,
        ..Self::new(BrokerFacts {
            has_groups: true,
            has_native_dead_letters: true,
            has_body: |_| true,
            has_priorities: true,
            has_requests: true,
            has_consumer_tags: true,
            max_expiration: Some(MAX_EXPIRATION),
            ..usual("memory", LiveFacts::ALL)
        })
    };
}

pub use history::{Ending, History, HistoryEntry};
#[cfg(feature = "crash-test")]
pub(crate) use interceptor::Interceptor;
pub use queue::Operation;

pub(crate) use self::driver::MemoryDriver;

/// Opens `memory:`.
pub(crate) async fn connect(mut endpoint: Endpoint) -> Result<Broker> {
    if !endpoint.url.hosts.is_empty() || !endpoint.url.path.is_empty() {
        return Err(invalid("a memory broker URL cannot have a host or a path; write `memory:`"));
    }
    let like = endpoint.url.take("like");
    endpoint.url.refuse_unknown("Settings")?;
    let Some(like) = like else { return Ok(MemoryBroker::new().broker()) };
    let kind = find_kind(&like)?;
    endpoint.retention.check_broker(Some(kind.feature))?;
    let kind = BrokerKind { lease: kind.lease.map(|usual| endpoint.lease.unwrap_or(usual)), ..kind };
    Ok(MemoryBroker::create(Arc::new(RuntimeClock::new()), kind).broker())
}

/// Returns the kind for the name, the scheme or the URL of a broker. The error lacks the text, which can have a password.
fn find_kind(broker: &str) -> Result<BrokerKind> {
    let name = broker.split_once(':').map_or(broker, |(scheme, _)| scheme);
    BrokerKind::named(&name.trim().to_ascii_lowercase()).ok_or_else(|| {
        invalid(
            "`like` names an unknown broker; use `rabbitmq`, `amqp10`, `kafka`, `nats`, `postgres`, `sqlite`, `redis`, \
             `bullmq` or `sqs`",
        )
    })
}

/// Queues in this process. Clones share them.
#[derive(Clone)]
pub struct MemoryBroker(Arc<Shared>);

/// The state that all handles, connections and sources of one broker share.
struct Shared {
    clock: Arc<dyn Clock>,
    /// The imitated broker, or the memory broker itself.
    kind: BrokerKind,
    store: Mutex<Store>,
    /// The requests that wait for a reply, each with the queues to which it was routed.
    calls: Arc<Calls<BTreeSet<String>>>,
    /// Notified after each change that can make a message available. Wakes sources and [`MemoryQueue::until`].
    changed: Notify,
    /// True after the first call of [`MemoryQueue::until`]. Before that, receiving a message notifies no task.
    is_watched: AtomicBool,
    #[cfg(feature = "crash-test")]
    interceptor: std::sync::OnceLock<Box<dyn Interceptor>>,
}

impl Shared {
    fn is_imitation(&self) -> bool {
        self.kind.feature != BrokerKind::MEMORY.feature
    }

    fn lock(&self) -> MutexGuard<'_, Store> {
        self.store.lock()
    }
}

impl MemoryBroker {
    /// Creates a broker without queues. It follows the time of tokio, also in a test with `start_paused`.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        Self::with_clock(RuntimeClock::new())
    }

    /// Creates a broker whose delays and leases follow `clock`.
    pub fn with_clock(clock: impl Clock) -> Self {
        Self::create(Arc::new(clock), BrokerKind::MEMORY)
    }

    fn create(clock: Arc<dyn Clock>, kind: BrokerKind) -> Self {
        Self(Arc::new(Shared {
            store: Mutex::new(Store::new(&kind, Arc::clone(&clock))),
            calls: Calls::new(),
            clock,
            kind,
            changed: Notify::new(),
            is_watched: AtomicBool::new(false),
            #[cfg(feature = "crash-test")]
            interceptor: std::sync::OnceLock::new(),
        }))
    }

    fn open(&self, driver: MemoryDriver) -> Arc<dyn MessageSource> {
        let clock = Arc::clone(&self.0.clock);
        #[cfg(feature = "crash-test")]
        if let Some(interceptor) = self.0.interceptor.get() {
            return interceptor.source(driver, clock);
        }
        Arc::new(Engine::new(driver, clock))
    }

    /// Runs `store`, which publishes a message. A crash test can delay it, or make it fail before or afterwards.
    #[cfg_attr(not(feature = "crash-test"), allow(unused_variables))]
    async fn publishing<T>(&self, destination: &str, store: impl FnOnce() -> Result<T>) -> Result<T> {
        #[cfg(feature = "crash-test")]
        if let Some(interceptor) = self.0.interceptor.get() {
            interceptor.before_publish(destination).await?;
            let result = store();
            interceptor.after_publish(destination).await?;
            return result;
        }
        store()
    }

    /// Makes a new broker [imitate another one](crate::guide::reference::memory#imitate-a-broker): it refuses the same requests, and counts attempts
    /// in the same way.
    ///
    /// `broker` is `rabbitmq`, `amqp10`, `kafka`, `nats`, `postgres`, `sqlite`, `redis`, `bullmq` or `sqs`. A scheme or a whole
    /// URL works, too, and only its scheme is read. The feature of that broker can be off.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use windlass::ErrorKind;
    /// use windlass::memory::MemoryBroker;
    ///
    /// let broker = MemoryBroker::new().like("postgres")?.broker();
    /// broker.create_queue("billing").await?;
    /// let error = broker.bind("billing", "events", "order.*").await.unwrap_err();
    /// assert_eq!(error.kind(), ErrorKind::Unsupported);
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// `Invalid` if the name is unknown, or if this broker already has queues, connections or clones.
    pub fn like(self, broker: &str) -> Result<Self> {
        if Arc::strong_count(&self.0) > 1 || !self.0.lock().names().is_empty() {
            let text = "`MemoryBroker::like` was called on a broker that has already been used or cloned; call it \
                 right after `new` or `with_clock`";
            return Err(Error::new(ErrorKind::Invalid, "open").with_message(text));
        }
        Ok(Self::create(Arc::clone(&self.0.clock), find_kind(broker)?))
    }

    /// Returns a connection, for code that works with any broker.
    pub fn broker(&self) -> Broker {
        Broker::new(Connection::new(self.clone()))
    }

    /// Returns a queue. Creates it and its dead-letter queue if necessary.
    ///
    /// A new queue takes the settings with which the program later [declares](Broker::declare) it.
    pub fn queue(&self, name: &str) -> MemoryQueue {
        self.0.lock().create(name);
        MemoryQueue { shared: Arc::clone(&self.0), name: name.to_owned() }
    }
}

impl fmt::Debug for MemoryBroker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryBroker").field("queues", &self.0.lock().names()).finish()
    }
}

/// A queue of a [`MemoryBroker`]: publish to it, inspect it, and make it fail.
#[derive(Clone)]
pub struct MemoryQueue {
    shared: Arc<Shared>,
    name: String,
}

impl MemoryQueue {
    /// Returns the name.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Opens a source.
    pub fn source(&self) -> Arc<dyn MessageSource> {
        let source = Arc::new(Engine::new(
            MemoryDriver::new(Arc::clone(&self.shared), self.name.clone(), &self.name),
            Arc::clone(&self.shared.clock),
        ));
        let queue = self.clone();
        describe(&*source, |state| {
            state.broker = Some(MemoryBroker(Arc::clone(&self.shared)).broker());
            state.read_stats = Some(Arc::new(move || Box::pin(ready(Ok(queue.stats())))));
        });
        source
    }

    /// Returns the driver of a new source, for tests that wrap it in a driver with faults.
    ///
    /// For [`history`](Self::history) and [`in_flight`](Self::in_flight), the wrapper must forward
    /// [`note_settlement`](Driver::note_settlement) and [`set_in_use`](Driver::set_in_use).
    pub fn driver(&self) -> impl Driver<Token = u64> {
        MemoryDriver::new(Arc::clone(&self.shared), self.name.clone(), &self.name)
    }

    /// Adds a message, even if [`fail_next`](Self::fail_next) makes publishing fail.
    pub fn publish(&self, message: impl Into<Message>) {
        let now = self.shared.clock.now();
        let message = message.into().with_own_deadline(|| self.shared.clock.wall());
        self.change(|queue| queue.publish(&message, now));
    }

    /// Sets the time after which unsettled messages are delivered again. By default, only a lost connection does that,
    /// unless the [imitated broker](MemoryBroker::like) has leases.
    ///
    /// Applies to sources that are opened later, not to open ones.
    pub fn set_lease(&self, lease: Duration) {
        self.change(|queue| queue.lease = Some(lease));
    }

    /// Returns the number of messages in each state.
    pub fn stats(&self) -> QueueStats {
        self.with(|queue| queue.stats())
    }

    /// Returns the number of messages that were acked.
    pub fn acked(&self) -> u64 {
        self.with(|queue| queue.acked)
    }

    /// Returns the messages that wait for a consumer, in the order of their delivery. In a keyed queue, oldest first.
    pub fn messages(&self) -> Vec<Message> {
        self.with(|queue| queue.messages())
    }

    /// Returns the messages that were received and are not settled, in the order of their fetch.
    ///
    /// [`QueueStats::in_flight`] counts them together with the [prefetched](Self::prefetched) ones.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// let orders = windlass::memory::MemoryBroker::new().queue("orders");
    /// orders.publish("lamp");
    /// orders.publish("desk");
    ///
    /// let source = orders.source();
    /// let delivery = source.receive().await?;
    /// assert_eq!(orders.in_flight()[0].body(), "lamp");
    /// assert_eq!(orders.prefetched().len() + orders.messages().len(), 1);
    /// source.ack(delivery.receipt).await?;
    /// assert!(orders.in_flight().is_empty());
    /// # Ok(())
    /// # }
    /// ```
    pub fn in_flight(&self) -> Vec<Message> {
        self.with(|queue| queue.fetched(true))
    }

    /// Returns the messages that sources have fetched ahead, and that were not received yet.
    pub fn prefetched(&self) -> Vec<Message> {
        self.with(|queue| queue.fetched(false))
    }

    /// Returns each ack and nack with its reason, and the deliveries that ended without one.
    ///
    /// ```
    /// # #[tokio::main(flavor = "current_thread")]
    /// # async fn main() -> windlass::Result<()> {
    /// use windlass::Message;
    /// use windlass::memory::MemoryBroker;
    /// use windlass::source::Nack;
    ///
    /// let orders = MemoryBroker::new().queue("orders");
    /// orders.publish(Message::new("lamp").with_id("m-1"));
    ///
    /// let source = orders.source();
    /// source.nack(source.receive().await?.receipt, Nack::retry("no_stock")).await?;
    /// source.ack(source.receive().await?.receipt).await?;
    /// assert_eq!(
    ///     orders.history().to_string(),
    ///     "m-1 attempt 1: retry (no_stock)\n\
    ///      m-1 attempt 2: ack\n"
    /// );
    /// # Ok(())
    /// # }
    /// ```
    pub fn history(&self) -> History {
        self.with(|queue| queue.history.read())
    }

    /// Returns the messages in the dead-letter queue, oldest first. [`DeadLetter::of`](crate::source::DeadLetter::of)
    /// returns their reasons.
    pub fn dead_letters(&self) -> Vec<Message> {
        let (now, mut store) = (self.shared.clock.now(), self.shared.lock());
        let name = store.queue(&self.name).map(|queue| queue.dead_letters.clone());
        let letters = store.queue_at(now, &name.unwrap_or_else(|_| dead_letter_queue(&self.name)));
        letters.map_or(Vec::new(), |queue| queue.messages())
    }

    /// Makes the next operation of this kind fail. Several errors for the same operation are returned one by one.
    ///
    /// A source receives again at once after `Disconnected`, so set that error twice.
    pub fn fail_next(&self, operation: Operation, error: Error) {
        self.change(|queue| queue.faults.push_back((operation, error)));
    }

    /// Cuts the connections of all sources. Their unsettled messages return to the queue. Calls that wait for the
    /// reply to a [request](Broker::request) in this queue fail.
    pub fn cut_connections(&self) {
        let now = self.shared.clock.now();
        self.shared.calls.fail(|queues| queues.contains(&self.name));
        self.change(|queue| queue.cut_connections(now));
    }

    /// Waits until `condition` returns true. It is checked after each change of a queue. Cancel safe.
    ///
    /// # Errors
    ///
    /// `Timeout` after 10 s of real time.
    pub async fn until(&self, mut condition: impl FnMut(&Self) -> bool) -> Result<()> {
        self.shared.is_watched.store(true, Ordering::SeqCst);
        let explain = || format!("the condition is still false; {} acked, {self:?}", self.acked());
        until(&self.shared.changed, || condition(self), explain).await
    }

    /// Runs `work` on the queue. Creates the queue if it was deleted.
    fn with<R>(&self, work: impl FnOnce(&mut Queue) -> R) -> R {
        let now = self.shared.clock.now();
        let mut store = self.shared.lock();
        store.collect_expired(&self.name, now);
        let queue = store.create(&self.name);
        queue.advance(now);
        work(queue)
    }

    fn change(&self, change: impl FnOnce(&mut Queue)) {
        self.with(change);
        self.shared.changed.notify_waiters();
    }
}

impl fmt::Debug for MemoryQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("MemoryQueue").field("name", &self.name).field("stats", &self.stats()).finish()
    }
}

/// The default clock, which is the time of tokio. Unlike those of [`SystemClock`], its dates also follow a test that
/// has paused that time.
#[derive(Debug)]
struct RuntimeClock {
    start: Instant,
    wall_at_start: SystemTime,
}

impl RuntimeClock {
    fn new() -> Self {
        Self { start: SystemClock.now(), wall_at_start: SystemClock.wall() }
    }
}

impl Clock for RuntimeClock {
    fn now(&self) -> Instant {
        SystemClock.now()
    }

    fn wall(&self) -> SystemTime {
        let passed = self.now().saturating_duration_since(self.start);
        self.wall_at_start.checked_add(passed).unwrap_or(self.wall_at_start)
    }

    fn sleep_until(&self, deadline: Instant) -> Sleep {
        SystemClock.sleep_until(deadline)
    }
}
