//! Sends records, and waits until all replicas have them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rdkafka::ClientConfig;
use rdkafka::error::{KafkaError, KafkaResult};
use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{BaseProducer, BaseRecord, DeliveryResult, Producer as _, ProducerContext};
use tokio::sync::{RwLock, oneshot};
use tokio_util::sync::CancellationToken;

use super::LOG;
use super::client::{Cluster, Context, partitions, persist};
use super::errors::Request;
use super::message::Outgoing;
use super::names::Role;
use super::threads::{TICK, Thread, lock};
use crate::drivers::common::reconnect::{Link, Reconnecting};
use crate::drivers::common::window::{Place, Window};
use crate::error::{Error, ErrorKind, Result};

/// The size of all unconfirmed records, in KiB.
const WINDOW: u32 = 65_536;

pub(super) type Client = BaseProducer<Context<()>>;

impl ProducerContext for Context<()> {
    type DeliveryOpaque = Box<(oneshot::Sender<KafkaResult<()>>, Option<Arc<Place>>)>;

    fn delivery(&self, result: &DeliveryResult<'_>, waiting: Self::DeliveryOpaque) {
        // Without a receiver, the caller has given up, and reported that.
        drop(waiting.0.send(result.as_ref().map(drop).map_err(|(error, _)| error.clone())));
    }
}

pub(super) struct Producer {
    connection: Reconnecting<Connection>,
    window: Window,
    limit: Duration,
}

/// A client, and the thread that polls it. The fields are dropped in this order, so the thread ends the client.
struct Connection {
    client: Arc<Client>,
    thread: Thread,
    topics: Mutex<HashMap<String, Arc<Destination>>>,
}

#[derive(Default)]
struct Destination {
    /// The number of partitions, once the topic was found. The lock is fair, so records keep their order.
    partitions: tokio::sync::Mutex<Option<i32>>,
    /// Shared by the records that may be in one batch.
    batch: RwLock<()>,
}

impl Link for Connection {
    fn is_usable(&self) -> bool {
        !self.thread.has_ended() && self.client.client().fatal_error().is_none()
    }
}

impl Producer {
    /// Creates a producer that connects at its first use. The user's `compression.type` overrides `compression`.
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        purpose: &'static str,
        limit: Duration,
        compression: &str,
    ) -> Self {
        let (config, shared) = (cluster.options.producer(limit, compression), Arc::clone(cluster));
        let connect = move || Connection::open(Arc::clone(&shared), config.clone(), purpose);
        Self { connection: Reconnecting::new(&cluster.dialer, connect), window: Window::new(WINDOW), limit }
    }

    pub(super) async fn connect(&self) -> Result<()> {
        self.connection.get().await.map(drop)
    }

    /// Sends a record. `choose` gets the number of partitions. If it returns `None`, the key decides.
    pub(super) async fn send(
        &self,
        topic: &str,
        role: Role,
        record: &Outgoing,
        choose: impl FnOnce(i32) -> Option<i32>,
    ) -> Result<()> {
        let request = Request::new("publish", "Write", topic, role);
        let prepare = async {
            let connection = self.connection.get().await?;
            let (destination, partitions) = connection.find(topic, role).await?;
            Ok((connection, destination, choose(partitions)))
        };
        let send = |(connection, destination, partition): (Arc<Connection>, Arc<Destination>, _), place| async move {
            let send = || async {
                let confirmed =
                    enqueue(&connection.client, topic, partition, record, Some(Arc::clone(&place)))?;
                confirmed.await.unwrap_or(Err(KafkaError::Canceled))
            };
            let together = destination.batch.read().await;
            let sent = send().await.map_err(|error| request.failed(error));
            drop(together);
            if !sent.as_ref().is_err_and(Error::refuses_message) {
                return sent;
            }
            // The broker refuses a whole batch, so the fault may be that of another record.
            let _alone = destination.batch.write().await;
            send().await.map_err(|error| request.failed(error))
        };
        let weight = record.value.as_ref().map_or(0, |value| value.len() / 1024).try_into().unwrap_or(WINDOW);
        self.window.publish(self.limit, weight, prepare, send).await.inspect_err(|error| {
            // The client remembers these errors until it is asked for the topic again.
            if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Refused) && !error.refuses_message() {
                self.forget(topic);
            }
        })
    }

    /// Returns the number of partitions that a topic has now.
    pub(super) async fn look_up(&self, topic: &str, role: Role) -> Result<i32> {
        self.forget(topic);
        self.connection.get().await?.look_up(topic, role).await
    }

    pub(super) fn forget(&self, topic: &str) {
        if let Some(connection) = self.connection.current() {
            lock(&connection.topics).remove(topic);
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
                    reply.send(Ok(Arc::clone(&client)));
                    serve(&client, purpose, stop);
                }
                Err(error) => reply.send(Err(error)),
            });
        let (client, thread) = started.await?;
        Ok(Self { client, thread, topics: Mutex::default() })
    }

    /// Looks for a topic before its first record, because librdkafka would wait for a missing one to appear.
    async fn find(&self, topic: &str, role: Role) -> Result<(Arc<Destination>, i32)> {
        let destination = Arc::clone(lock(&self.topics).entry(topic.into()).or_default());
        let mut known = destination.partitions.lock().await;
        self.client.context().until_connected().await;
        let partitions = match *known {
            Some(partitions) => partitions,
            None => *known.insert(self.look_up(topic, role).await?),
        };
        Ok((Arc::clone(&destination), partitions))
    }

    async fn look_up(&self, topic: &str, role: Role) -> Result<i32> {
        let (client, topic) = (Arc::clone(&self.client), topic.to_owned());
        let found = self.client.context().cluster.threads.call(move |stop| {
            let request = Request::new("find topic", "Write", &topic, role);
            persist(stop, |limit| partitions(client.client(), request, limit))
        });
        found.await
    }
}

fn connect(
    cluster: &Arc<Cluster>,
    config: ClientConfig,
    purpose: &'static str,
    stop: &CancellationToken,
) -> Result<Arc<Client>> {
    let client: Client = cluster.client(config, ())?;
    // An outage ends this attempt, and the caller decides about the next one.
    let outage = persist(stop, |_| {
        client.poll(TICK / 20);
        match client.context().outage() {
            None if !client.context().probe(client.client(), purpose, None) => {
                Err(Error::new(ErrorKind::Timeout, "connect"))
            }
            outage => Ok(outage),
        }
    })?;
    outage.map_or(Ok(Arc::new(client)), Err)
}

fn serve(client: &Client, purpose: &'static str, stop: &CancellationToken) {
    while !stop.is_cancelled() {
        client.context().probe(client.client(), purpose, None);
        client.poll(TICK);
    }
    if let Some((_, reason)) = client.client().fatal_error() {
        tracing::debug!(target: LOG, purpose, reason, "a producer has failed");
    }
}

/// Passes a record to the client. The result arrives while the client is polled.
pub(super) fn enqueue(
    client: &Client,
    topic: &str,
    partition: Option<i32>,
    Outgoing { key, value, headers }: &Outgoing,
    place: Option<Arc<Place>>,
) -> KafkaResult<oneshot::Receiver<KafkaResult<()>>> {
    let headers = headers.iter().fold(OwnedHeaders::new_with_capacity(headers.len()), |all, (key, value)| {
        all.insert(Header { key, value: value.as_deref() })
    });
    let (sender, confirmed) = oneshot::channel();
    let record = BaseRecord::with_opaque_to(topic, Box::new((sender, place))).headers(headers);
    let record = BaseRecord { partition, key: key.as_deref(), payload: value.as_deref(), ..record };
    client.send(record).map(|()| confirmed).map_err(|(error, _)| error)
}
