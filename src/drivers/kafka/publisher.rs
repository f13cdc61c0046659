//! Sends records, and waits until all in-sync replicas have them.
//!
//! A [`Producer`] wraps one librdkafka client, and replaces it after a fatal error. Records of a topic must reach the
//! client in the order of their `send` calls, so each wait before that is first in, first out: the window of
//! unconfirmed bytes, the metadata lookup, and the limit on records in flight.

use std::collections::BTreeSet;
use std::num::NonZeroU32;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rdkafka::ClientConfig;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{
    BaseProducer, BaseRecord, DeliveryResult, Producer as _, ProducerContext, PurgeConfig,
};
use rustc_hash::FxHashMap;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::coop::unconstrained;
use tokio_util::sync::CancellationToken;

use super::connection::{Cluster, Context, partitions, retry_request};
use super::errors::{Request, of_start};
use super::message::Outgoing;
use super::names::Role;
use super::native::skip_linger;
use super::options::DEFAULT_LINGER_MS;
use super::threads::{TICK, Thread, drop_here};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::shared::connecting::reconnect::{Link, Reconnecting};
use crate::drivers::shared::publishing::gate::{OnOutage, Route};
use crate::drivers::shared::publishing::outcome::not_sent;
use crate::drivers::shared::publishing::size::check_size;
use crate::drivers::shared::publishing::window::{Place, Window};
use crate::error::{Error, ErrorKind, Result};

/// The size of all unconfirmed records, in KiB.
const WINDOW: u32 = 65_536;

/// The number of records of a topic that may be in flight, for each try of a record.
///
/// The broker refuses a whole batch, so the fault may be that of another record. Only the last try can show it.
const IN_FLIGHT: [u32; 3] = [WINDOW, 64, 1];

pub(super) type Client = BaseProducer<Context<()>>;

impl ProducerContext for Context<()> {
    /// The channel for the result, and the record's place in the window, which stays taken until the client has
    /// finished with it.
    type DeliveryOpaque = Box<(oneshot::Sender<KafkaResult<()>>, Option<Arc<Place>>)>;

    fn delivery(&self, result: &DeliveryResult<'_>, waiting: Self::DeliveryOpaque) {
        // Without a receiver, the caller has given up, and reported that.
        drop(waiting.0.send(result.as_ref().map(drop).map_err(|(error, _)| error.clone())));
    }
}

pub(super) struct Producer {
    connection: Reconnecting<Connection>,
    window: Window,
    timeout: Duration,
    /// The `message.max.bytes` of the client. The limit of a topic applies after compression, so the broker checks that.
    max_bytes: usize,
    /// False if the user has chosen another `linger.ms`, which then applies to each record.
    may_skip_linger: bool,
    /// True if the previous record has found no other one in flight.
    was_alone: AtomicBool,
}

/// A client, and the thread that polls it. The thread owns the client, because its end blocks.
struct Connection {
    client: Weak<Client>,
    context: Arc<Context<()>>,
    thread: Thread,
    topics: Mutex<FxHashMap<String, Arc<TopicState>>>,
}

/// The state of a topic. Its async lock and its semaphore are fair, so records keep their order.
struct TopicState {
    /// Held by the record that looks the topic up. Has the last failure, and the start time of its request.
    search: tokio::sync::Mutex<Option<(Error, Instant)>>,
    /// The number of partitions, once the topic was found.
    partitions: Mutex<Option<i32>>,
    /// Has [`WINDOW`] permits, which the records in flight share.
    in_flight: Semaphore,
}

impl TopicState {
    /// Returns `None` while earlier records wait for a search, because the next one must not overtake them.
    fn known_partitions(&self) -> Option<i32> {
        let _turn = self.search.try_lock().ok()?;
        *self.partitions.lock()
    }
}

impl Default for TopicState {
    fn default() -> Self {
        Self { search: None.into(), partitions: None.into(), in_flight: Semaphore::new(WINDOW as usize) }
    }
}

impl Link for Connection {
    fn is_usable(&self) -> bool {
        self.client().is_ok_and(|client| client.client().fatal_error().is_none())
    }
}

impl Producer {
    /// Creates a producer that connects at its first use.
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        purpose: &'static str,
        timeout: Duration,
        mut config: ClientConfig,
    ) -> Self {
        config.set("message.timeout.ms", timeout.as_millis().clamp(2, i32::MAX as u128).to_string());
        // The client refuses an invalid value when it connects.
        let max_bytes =
            config.get("message.max.bytes").and_then(|text| text.parse().ok()).unwrap_or(usize::MAX);
        let window = Window::new(window_size(&config));
        let may_skip_linger = config.get("linger.ms") == Some(DEFAULT_LINGER_MS);
        let shared = Arc::clone(cluster);
        let connect = move || Connection::open(Arc::clone(&shared), config.clone(), purpose);
        Self {
            connection: Reconnecting::new(&cluster.dialer, connect),
            window,
            timeout,
            max_bytes,
            may_skip_linger,
            was_alone: AtomicBool::new(true),
        }
    }

    pub(super) async fn connect(&self) -> Result<()> {
        self.connection.get().await.map(drop)
    }

    /// Sends a record. `choose` gets the number of partitions. If it returns `None`, the key decides.
    pub(super) async fn send(
        &self,
        topic: &str,
        role: Role,
        record: &Outgoing<'_>,
        choose: impl FnOnce(i32) -> Option<i32>,
    ) -> Result<()> {
        // The setting in the URL does not apply to copies.
        let fix = if role == Role::Main {
            "send a smaller message, or raise the client's `message.max.bytes`"
        } else {
            "send a smaller message"
        };
        check_size("publish", record.size_in(topic), self.max_bytes, fix)
            .map_err(|error| error.with_context("topic", topic))?;
        let request = Request::new("publish", "Write", topic, role);
        let is_urgent = self.comes_alone() && self.may_skip_linger;
        let prepare = || async {
            let connection = self.connection.get().await?;
            let (topic_state, partitions) = connection.find(topic, role).await?;
            Ok((connection, topic_state, partitions))
        };
        let send = |(connection, topic_state, partitions): (Arc<Connection>, Arc<TopicState>, _), place| async move {
            let partition = choose(partitions);
            let mut sent = Ok(());
            // Taking `WINDOW / records` permits leaves room for `records` such tries at once. So the last try has the
            // topic to itself, and only then is a refusal certain to be about this record.
            for records in IN_FLIGHT {
                let _share = topic_state.in_flight.acquire_many(WINDOW / records).await;
                sent = connection.send(request, partition, record, &place, is_urgent).await;
                if !sent.as_ref().is_err_and(Error::refuses_message) {
                    break;
                }
            }
            sent
        };
        let weight = record.value.map_or(0, |value| value.len() / 1024).try_into().unwrap_or(WINDOW);
        let is_connected = &|| self.connection.current().is_some();
        let route = Route { line: topic, is_connected, on_outage: OnOutage::Wait };
        // tokio would make the records of a burst yield before they are in a queue, and wake them in another order.
        let sent = unconstrained(self.window.publish(self.timeout, weight, route, prepare, send)).await;
        sent.map_err(|error| self.with_outage(error)).inspect_err(|error| {
            // The client remembers these errors until it is asked for the topic again.
            if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Refused) && !error.refuses_message() {
                self.forget(topic);
            }
        })
    }

    /// Names the cause for a record that was not sent. A running client reconnects by itself, so only it knows that cause.
    fn with_outage(&self, error: Error) -> Error {
        match self.connection.current().and_then(|connection| connection.context.outage()) {
            Some(outage) if error.kind() == ErrorKind::Disconnected => not_sent(Some(outage)),
            _ => error,
        }
    }

    /// Notes a new record. Returns true if records come one at a time, so that waiting for a batch would be in vain.
    fn comes_alone(&self) -> bool {
        let is_alone = self.window.is_empty();
        // The first record of a burst is alone, too.
        self.was_alone.swap(is_alone, Ordering::Relaxed) && is_alone
    }

    /// Returns the number of partitions that a topic has now.
    pub(super) async fn look_up(&self, topic: &str, role: Role) -> Result<i32> {
        self.forget(topic);
        self.connection.get().await?.look_up(topic, role, "Describe").await
    }

    /// Returns the topics that the user may describe.
    pub(super) async fn list_topics(&self) -> Result<BTreeSet<String>> {
        let connection = self.connection.get().await?;
        let (client, request) =
            (connection.client()?, Request::new("list queues", "Describe", "*", Role::Main));
        let listed = connection.context.cluster.threads.call(move |stop| {
            let ask = |timeout| {
                client.client().fetch_metadata(None, timeout).map_err(|error| request.failed(error))
            };
            Ok(retry_request(stop, ask)?.topics().iter().map(|topic| topic.name().to_owned()).collect())
        });
        listed.await
    }

    /// Returns the id of a broker that is up. Asks about `topic`, because the list of all topics could have megabytes.
    pub(super) async fn any_broker(&self, topic: &str) -> Result<Option<i32>> {
        let connection = self.connection.get().await?;
        let (client, topic) = (connection.client()?, topic.to_owned());
        let found = connection.context.cluster.threads.call(move |stop| {
            let request = Request::new("find broker", "Describe", &topic, Role::Main);
            let ask = |timeout| {
                client.client().fetch_metadata(Some(&topic), timeout).map_err(|error| request.failed(error))
            };
            Ok(retry_request(stop, ask)?.brokers().first().map(|broker| broker.id()))
        });
        found.await
    }

    /// Makes the next record look the topic up again.
    pub(super) fn forget(&self, topic: &str) {
        if let Some(connection) = self.connection.current() {
            *connection.topic_state(topic).partitions.lock() = None;
        }
    }

    pub(super) fn close(&self) {
        self.connection.close();
    }
}

impl Connection {
    async fn open(cluster: Arc<Cluster>, config: ClientConfig, purpose: &'static str) -> Result<Self> {
        let shared = Arc::clone(&cluster);
        let started =
            cluster.threads.start(move |stop, reply| match connect(&shared, config, purpose, stop) {
                Ok(client) => {
                    reply.send(Ok((Arc::downgrade(&client), Arc::clone(client.context()))));
                    serve(&client, purpose, stop);
                    drop_here(client);
                }
                Err(error) => reply.send(Err(error)),
            });
        let ((client, context), thread) = started.await?;
        Ok(Self { client, context, thread, topics: Mutex::default() })
    }

    /// Returns the client, which must not be kept across an `await`.
    fn client(&self) -> Result<Arc<Client>> {
        let client = self.client.upgrade().filter(|_| !self.thread.stopping().is_cancelled());
        client.ok_or_else(|| {
            Error::new(ErrorKind::Disconnected, "publish").with_message("the Kafka producer has shut down")
        })
    }

    fn topic_state(&self, topic: &str) -> Arc<TopicState> {
        let mut topics = self.topics.lock();
        match topics.get(topic) {
            Some(known) => Arc::clone(known),
            None => Arc::clone(topics.entry(topic.into()).or_default()),
        }
    }

    /// Looks up a topic before its first record, because librdkafka would wait for a missing one to appear.
    async fn find(&self, topic: &str, role: Role) -> Result<(Arc<TopicState>, i32)> {
        let topic_state = self.topic_state(topic);
        let partitions = match topic_state.known_partitions().filter(|_| self.context.is_connected()) {
            Some(partitions) => partitions,
            None => Box::pin(self.search(&topic_state, topic, role)).await?,
        };
        Ok((topic_state, partitions))
    }

    /// Waits behind the earlier records of a topic, and until the end of an outage. Returns the number of partitions.
    async fn search(&self, topic_state: &TopicState, topic: &str, role: Role) -> Result<i32> {
        let waits_since = SystemClock.now();
        let mut failure = topic_state.search.lock().await;
        self.thread.stopping().run_until_cancelled(self.context.until_connected()).await;
        self.client()?;
        let known = *topic_state.partitions.lock();
        let partitions = match (known, &*failure) {
            (Some(partitions), _) => partitions,
            // One request serves all records that waited before it.
            (None, Some((error, asked_at))) if waits_since < *asked_at => return Err(error.clone()),
            (None, _) => {
                let (asked_at, found) = (SystemClock.now(), self.look_up(topic, role, "Write").await);
                *failure = found.clone().err().map(|error| (error, asked_at));
                *topic_state.partitions.lock().insert(found?)
            }
        };
        Ok(partitions)
    }

    async fn look_up(&self, topic: &str, role: Role, permission: &'static str) -> Result<i32> {
        let (client, topic) = (self.client()?, topic.to_owned());
        let found = self.context.cluster.threads.call(move |stop| {
            let request = Request::new("find topic", permission, &topic, role);
            retry_request(stop, |timeout| partitions(client.client(), request, timeout))
        });
        found.await
    }

    /// Sends the waiting records at once. `linger.ms=0` would do that, too, but halves the throughput of concurrent ones.
    fn flush(&self) {
        let client = Weak::clone(&self.client);
        self.context.cluster.threads.spawn_brief(move || {
            if let Some(client) = client.upgrade() {
                skip_linger(client.client());
            }
        });
    }

    async fn send(
        &self,
        request: Request<'_>,
        partition: Option<i32>,
        record: &Outgoing<'_>,
        place: &Arc<Place>,
        is_urgent: bool,
    ) -> Result<()> {
        let confirmed = enqueue(&*self.client()?, request.topic, partition, record, Some(Arc::clone(place)));
        if is_urgent {
            self.flush();
        }
        let sent = async { confirmed?.await.unwrap_or(Err(KafkaError::Canceled)) }.await;
        sent.map_err(|error| match self.client.upgrade().and_then(|client| client.client().fatal_error()) {
            // The client of a user who may write to no topic discards its records, with other codes.
            Some((code @ Code::ClusterAuthorizationFailed, _)) => {
                request.failed(KafkaError::MessageProduction(code))
            }
            // A refused renewal of the login ends a connection, whose records the broker may have stored.
            _ if error.rdkafka_error_code() == Some(Code::Authentication) => {
                Error::new(ErrorKind::Disconnected, "publish").with_source(error)
            }
            // A running client uses this code for the records of a partition that it has just removed.
            _ if error.rdkafka_error_code() == Some(Code::BrokerDestroy) && self.client().is_ok() => {
                request.failed(KafkaError::MessageProduction(Code::UnknownPartition))
            }
            _ => request.failed(error),
        })
    }
}

/// Returns a window that fits into the client's queue, because the client refuses a record instead of waiting for room.
fn window_size(config: &ClientConfig) -> u32 {
    // A confirmed batch leaves that queue only after the next records have entered. Sizes are also rounded down to KiB.
    let margins = [("queue.buffering.max.messages", 2), ("queue.buffering.max.kbytes", 4)];
    let sizes = margins.into_iter().filter_map(|(name, margin)| {
        let limit = config.get(name)?.parse::<NonZeroU32>().ok()?;
        Some(limit.get() / margin)
    });
    sizes.fold(WINDOW, u32::min).max(1)
}

fn connect(
    cluster: &Arc<Cluster>,
    config: ClientConfig,
    purpose: &'static str,
    stop: &CancellationToken,
) -> Result<Arc<Client>> {
    let client: Arc<Client> = cluster.client(config, ())?;
    // Any other outage than a quota ends this attempt, and the caller decides about the next one.
    let outage = retry_request(stop, |_| {
        catch_up(&client);
        match client.context().outage() {
            Some(outage) if !client.context().waits_for_quota(&outage) => Ok(Some(outage)),
            _ if client.context().probe(client.client(), purpose, None) => Ok(None),
            outage => Err(outage.unwrap_or_else(|| Error::new(ErrorKind::Timeout, "connect"))),
        }
    })?;
    outage.map_or(Ok(client), |error| Err(of_start(error)))
}

/// Handles the events of a client that has no records, for at most a second.
///
/// Log lines overtake errors, so a refused login appears only after the last of them.
fn catch_up(client: &Client) {
    let end = after(SystemClock.now(), TICK * 10);
    // This count includes the events.
    while client.in_flight_count() > 0 && SystemClock.now() < end {
        client.poll(Duration::ZERO);
    }
}

/// Polls a client until it is no longer needed, or must be replaced.
fn serve(client: &Client, purpose: &'static str, stop: &CancellationToken) {
    let _stopped = stop.clone().drop_guard();
    while !stop.is_cancelled() && client.context().check_certificates().is_ok() {
        client.context().probe(client.client(), purpose, None);
        client.poll(TICK);
        // A fatal error empties the client's queue once. A record that enters just then would wait until its timeout.
        if client.client().fatal_error().is_some() {
            client.purge(PurgeConfig::default().queue().non_blocking());
        }
    }
}

/// Passes a record to the client. The result arrives while the client is polled.
pub(super) fn enqueue(
    client: &Client,
    topic: &str,
    partition: Option<i32>,
    record: &Outgoing<'_>,
    place: Option<Arc<Place>>,
) -> KafkaResult<oneshot::Receiver<KafkaResult<()>>> {
    let Outgoing { key, value, headers, timestamp, .. } = record;
    let empty = OwnedHeaders::new_with_capacity(headers.len() + 1);
    let headers = record.headers_in(topic).fold(empty, |all, (key, value)| all.insert(Header { key, value }));
    let (sender, confirmed) = oneshot::channel();
    let record = BaseRecord::with_opaque_to(topic, Box::new((sender, place))).headers(headers);
    let record =
        BaseRecord { partition, key: key.as_deref(), payload: *value, timestamp: *timestamp, ..record };
    client.send(record).map(|()| confirmed).map_err(|(error, _)| error)
}
