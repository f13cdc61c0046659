//! Scales an ordered queue on RabbitMQ across replicas, by splitting it into partitions.
//!
//! Each partition is a keyed queue, which the broker delivers to one replica at a time. All replicas subscribe to all
//! partitions, and one that has more than its share gives up the surplus. The broker alone keeps the order, so a wrong count
//! of the replicas costs only balance. Other programs publish to the same queues, `entries_0` to `entries_11`.
//!
//! Start it several times: `BROKER_URL=amqp://localhost cargo run --example partitions --features rabbitmq`

#![allow(clippy::print_stdout)]

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use futures::future::join_all;
use windlass::backoff::Backoff;
use windlass::consumer::{RetryPolicy, Status};
use windlass::handler::{Handler, WithState};
use windlass::{Broker, ConsumerHandle, Context, HandlerError, Message, Queue, QueueConsumer};

/// Never change this number while messages wait, because accounts would move to other partitions.
pub(crate) const PARTITIONS: u32 = 12;
pub(crate) const ENTRIES: Queue<Entry> = Queue::new("entries");

/// The topic on which each replica announces itself once per `ROUND`.
const REPLICAS: &str = "entries.replicas";
const ROUND: Duration = Duration::from_secs(1);

#[derive(serde::Serialize, serde::Deserialize)]
pub(crate) struct Entry {
    pub(crate) account: u32,
    pub(crate) sequence: u64,
}

struct Partition {
    consumer: ConsumerHandle,
    /// The number of its acks at the last round.
    acked: u64,
}

/// The time of each replica's last announcement.
type Replicas = Arc<Mutex<HashMap<String, Instant>>>;

/// All publishers must choose the same partition. For a text, use a fixed hash such as CRC-32, and not `DefaultHasher`.
pub(crate) async fn publish(broker: &Broker, entry: &Entry) -> windlass::Result<()> {
    let partition = ENTRIES.numbered(entry.account % PARTITIONS);
    broker.publish(partition.name(), partition.message(entry)?.with_key(entry.account)).await
}

pub(crate) async fn create_partitions(broker: &Broker) -> windlass::Result<()> {
    for number in 0..PARTITIONS {
        broker.create_keyed_queue(ENTRIES.numbered(number).name(), 1).await?;
    }
    Ok(())
}

/// Runs one replica until `shutdown` ends.
pub(crate) async fn serve(
    broker: &Broker,
    handler: impl Handler<Entry, Output = ()> + Clone,
    shutdown: impl Future<Output = ()>,
) -> windlass::Result<()> {
    create_partitions(broker).await?;
    let replicas = Replicas::default();
    let listener = WithState::new(Arc::clone(&replicas), note_replica);
    let listener = QueueConsumer::new(broker.subscribe(REPLICAS).await?, listener).start()?;
    let announcement = Message::new("null"); // its random id stands for this replica
    let mut partitions = BTreeMap::new();
    let mut shutdown = std::pin::pin!(shutdown);
    while windlass::clock::within(&*broker.clock(), ROUND, &mut shutdown).await.is_none() {
        give_up_surplus(&mut partitions, count_replicas(&replicas, broker.clock().now())).await;
        let joined = join_missing(broker, &handler, &mut partitions).await;
        if let Err(error) = joined.and(broker.broadcast(REPLICAS, announcement.clone()).await) {
            tracing::warn!(%error, "could not join all partitions; trying again");
        }
    }
    let consumers = partitions.values().map(|partition| &partition.consumer);
    join_all(consumers.chain([&listener]).map(ConsumerHandle::stop)).await;
    Ok(())
}

async fn note_replica(replicas: Replicas, (): (), context: Context) -> Result<(), HandlerError> {
    let id = context.message().id().to_owned();
    replicas.lock().unwrap_or_else(PoisonError::into_inner).insert(id, context.clock().now());
    Ok(())
}

fn count_replicas(replicas: &Replicas, now: Instant) -> u32 {
    let mut replicas = replicas.lock().unwrap_or_else(PoisonError::into_inner);
    replicas.retain(|_, seen_at| now.saturating_duration_since(*seen_at) < ROUND * 5);
    replicas.len().max(1) as u32
}

/// Stops the consumers of some partitions, which pass to the next replicas in line.
async fn give_up_surplus(partitions: &mut BTreeMap<u32, Partition>, replicas: u32) {
    let mut active = Vec::new();
    for (number, Partition { consumer, acked }) in partitions.iter_mut() {
        // A consumer that stands by gets no message.
        let acked_before = std::mem::replace(acked, consumer.stats().acked);
        if *acked > acked_before || consumer.in_flight() > 0 {
            active.push(*number);
        }
    }
    let surplus = active.iter().skip(PARTITIONS.div_ceil(replicas) as usize);
    let leaving = Vec::from_iter(surplus.filter_map(|number| partitions.remove(number)));
    join_all(leaving.iter().map(|partition| partition.consumer.stop())).await;
}

/// Starts a consumer for each partition that has none. It is last in line.
async fn join_missing(
    broker: &Broker,
    handler: &(impl Handler<Entry, Output = ()> + Clone),
    partitions: &mut BTreeMap<u32, Partition>,
) -> windlass::Result<()> {
    partitions.retain(|_, partition| partition.consumer.status() != Status::Stopped);
    for number in Vec::from_iter((0..PARTITIONS).filter(|number| !partitions.contains_key(number))) {
        let consumer = QueueConsumer::open(broker, &ENTRIES.numbered(number), handler.clone())
            .await?
            .max_concurrent(4)
            .max_prefetch(250) // the same in all replicas, and never lowered
            .timeout(Duration::from_secs(30))
            .retry_policy(RetryPolicy::backoff(Backoff::new(Duration::from_secs(1)), u32::MAX));
        partitions.insert(number, Partition { consumer: consumer.start()?, acked: 0 });
    }
    Ok(())
}

async fn book(entry: Entry, context: Context) -> Result<(), HandlerError> {
    println!("{}: entry {} of account {}", context.queue(), entry.sequence, entry.account);
    Ok(())
}

#[tokio::main]
async fn main() -> windlass::Result<()> {
    tracing_subscriber::fmt().with_env_filter("info,lapin=off").with_writer(std::io::stderr).init();
    let broker = windlass::open(&std::env::var("BROKER_URL").unwrap_or_else(|_| "memory:".into())).await?;
    create_partitions(&broker).await?;
    for number in 0..120 {
        publish(&broker, &Entry { account: number % 24, sequence: (number / 24).into() }).await?;
    }
    println!("Press Ctrl-C to stop.");
    serve(&broker, book, windlass::shutdown_signal()).await?;
    broker.close().await
}
