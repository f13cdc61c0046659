//! Ledgers of all records, while the group rebalances, and processes and brokers are killed.

use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use windlass::clock::{Clock, SystemClock};
use windlass::codec::Raw;
use windlass::consumer::RetryPolicy;
use windlass::{Broker, ConsumerHandle, Context, HandlerError, Message, QueueConsumer, kafka};

use crate::support::kafka::Kafka;
use crate::support::kafka::cluster::Cluster;
use crate::support::ledger::Ledger;
use crate::support::{Logs, bounded, child, log_to, until};

const KEYS: u64 = 50;

/// The number of unhandled records from which the publisher slows down.
const BACKLOG: u64 = 400;

/// The parameters for the default strategy, with quick rebalances.
const DEFAULT: &str = "heartbeat.interval.ms=200";

/// The name and the parameters of each way to assign partitions.
const COOPERATIVE: (&str, &str) =
    ("cooperative", "heartbeat.interval.ms=200&partition.assignment.strategy=cooperative-sticky");
const RANGE: (&str, &str) = ("range", "heartbeat.interval.ms=200&partition.assignment.strategy=range");
const NEW_PROTOCOL: (&str, &str) = ("new", "group.protocol=consumer");

#[derive(Debug, Clone, Copy, PartialEq)]
enum Order {
    Any,
    ByKey,
}

fn number(body: &[u8]) -> u64 {
    std::str::from_utf8(body).unwrap().parse().unwrap()
}

fn is_hopeless(number: u64) -> bool {
    number % 100 == 7
}

/// Starts a consumer that notes the last attempt of each record. Some fail at first, and some are dead-lettered.
async fn consume(
    broker: &Broker,
    queue: &str,
    order: Order,
    note: impl Fn(u64) + Clone + Send + Sync + 'static,
) -> ConsumerHandle {
    let handle = move |body: Bytes, context: Context| {
        let (number, note) = (number(&body), note.clone());
        async move {
            SystemClock.sleep(Duration::from_millis(number * 7 % 23)).await;
            if number % 11 == 3 && context.attempt() == 1 {
                return Err(HandlerError::failed("test"));
            }
            note(number);
            if is_hopeless(number) { Err(HandlerError::terminal("test")) } else { Ok(()) }
        }
    };
    let consumer = QueueConsumer::with_codec(broker.source(queue).await.unwrap(), Raw, handle)
        .max_concurrent(8)
        .retry_policy(RetryPolicy::delays([Duration::from_millis(50)]));
    match order {
        Order::Any => consumer.start().unwrap(),
        Order::ByKey => consumer.ordered_by(kafka::record_key).start().unwrap(),
    }
}

/// Keeps a backlog in the queue until `stop`, and repeats no publish. Returns the number of records.
#[allow(clippy::print_stdout)]
async fn publish(broker: Broker, queue: String, ledger: Ledger, stop: CancellationToken) -> u64 {
    let (mut count, mut slowest) = (0, Duration::ZERO);
    while !stop.is_cancelled() {
        let message =
            |key: u64| Message::new((count + key).to_string()).with_header(kafka::KEY, key.to_string());
        let start = SystemClock.now();
        try_join_all((0..KEYS).map(|key| broker.publish(&queue, message(key)))).await.unwrap();
        (count, slowest) = (count + KEYS, slowest.max(SystemClock.now() - start));
        if count > ledger.count() + BACKLOG {
            SystemClock.sleep(Duration::from_millis(200)).await;
        }
    }
    println!("{queue}: no publish failed, and the slowest took {slowest:.1?}");
    count
}

/// A topic with 6 partitions, to which a task publishes all the time.
struct Traffic {
    broker: Broker,
    url: String,
    queue: String,
    order: Order,
    ledger: Ledger,
    stop: CancellationToken,
    publishing: AbortOnDropHandle<u64>,
}

impl Traffic {
    async fn start(servers: &[&Kafka], queue: &str, parameters: &str, order: Order) -> Self {
        servers[0].create_topic(queue, 6, &[]).await;
        let hosts: Vec<_> = servers.iter().map(|server| server.address()).collect();
        let url = format!("kafka://{}?group={queue}&{parameters}", hosts.join(","));
        let (broker, ledger, stop) =
            (windlass::open(&url).await.unwrap(), Ledger::default(), CancellationToken::new());
        broker.create_queue(queue).await.unwrap();
        let publishing = tokio::spawn(publish(broker.clone(), queue.into(), ledger.clone(), stop.clone()));
        Self {
            broker,
            url,
            queue: queue.into(),
            order,
            ledger,
            stop,
            publishing: AbortOnDropHandle::new(publishing),
        }
    }

    /// Starts a consumer, and waits until it is at work.
    async fn join(&self) -> ConsumerHandle {
        let ledger = self.ledger.clone();
        let consumer = consume(&self.broker, &self.queue, self.order, move |number| ledger.add(number)).await;
        until("the new member handles records", async || consumer.stats().acked >= 50).await;
        consumer
    }

    async fn kill_consumer(&self) {
        // With the new protocol, the broker sets the session timeout.
        let session = if self.url.contains(NEW_PROTOCOL.1) { "" } else { "&session.timeout.ms=6000" };
        let url = format!("{}{session}", self.url);
        self.ledger.kill_consumer("ledger::child_that_consumes", &url, &self.queue, 300).await;
    }

    /// Stops publishing, and checks that no record and no dead letter is lost. Returns the numbers of the dead letters.
    async fn finish(self, faults: &str, last: ConsumerHandle) -> Vec<u64> {
        self.stop.cancel();
        let count = bounded("the publisher stops", self.publishing).await.unwrap();
        self.ledger.check(faults, &self.broker, &self.queue, &(0..count).collect()).await;
        stop(last).await;
        let letters = self.broker.browse(&format!("{}.dlq", self.queue), usize::MAX).await.unwrap();
        let letters: Vec<_> = letters.iter().map(|letter| number(letter.body())).collect();
        assert_eq!((0..count).find(|number| is_hopeless(*number) != letters.contains(number)), None);
        letters
    }
}

async fn stop(consumer: ConsumerHandle) {
    let report = bounded("a consumer stops", consumer.stop()).await;
    assert!(report.error.is_none(), "{report:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the next tests"]
async fn child_that_consumes() {
    let [url, queue, _] = child::arguments().try_into().unwrap();
    let broker = windlass::open(&url).await.unwrap();
    let _consumer = consume(&broker, &queue, Order::Any, |number| child::send(&number.to_string())).await;
    child::stop_signal().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_consumer_loses_no_record() {
    replace_killed_consumer("ledger", DEFAULT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn a_killed_consumer_loses_no_record_with_the_new_protocol() {
    replace_killed_consumer("ledger-new", NEW_PROTOCOL.1).await;
}

async fn replace_killed_consumer(queue: &str, parameters: &str) {
    let traffic = Traffic::start(&[Kafka::shared().await], queue, parameters, Order::Any).await;
    let first = traffic.join().await;
    traffic.kill_consumer().await;
    let second = traffic.join().await;
    stop(first).await;
    traffic.finish("a killed consumer", second).await;
}

/// In each rebalance, librdkafka pauses all partitions. If it does so during a poll, it delivers that record again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn rebalances_at_full_speed_neither_lose_nor_repeat_a_record() {
    let (kafka, queue, count, ledger) = (Kafka::shared().await, "full-speed", 1_000_000, Ledger::default());
    kafka.queue(queue, 1).await;
    kafka.fill(queue, 0..count, KEYS).await;
    let url = format!("{}&heartbeat.interval.ms=20&fetch.wait.max.ms=20", kafka.url(queue));
    let broker = windlass::open(&url).await.unwrap();
    let owner = ledger.consume(&broker, queue).await;
    let mut rebalances = 0;
    while ledger.count() < count && broker.stats(queue).await.unwrap().ready > 0 {
        for _ in 0..10 {
            broker.source(queue).await.unwrap().close().await.unwrap();
            rebalances += 2;
        }
    }
    stop(owner).await;
    assert_eq!((ledger.count(), ledger.calls().len() as u64), (count, count));
    ledger.check(&format!("{rebalances} rebalances"), &broker, queue, &(0..count).collect()).await;
}

/// Each broker dies once, so the controller and the coordinator of the group are among them.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn rebalances_with_killed_consumers_and_brokers_lose_no_record_and_fail_no_publish() {
    let cluster = Cluster::start(|_| String::new()).await.nodes;
    let traffic = Traffic::start(&Vec::from_iter(&cluster), "replicated", DEFAULT, Order::Any).await;
    let mut consumer = traffic.join().await;
    for round in 0..15 {
        let (victim, survivor) = (&cluster[round / 5], &cluster[(round / 5 + 1) % 3]);
        match round % 5 {
            1 => {
                survivor.until_in_sync(3).await;
                victim.server.kill();
                survivor.until_in_sync(2).await;
            }
            3 => victim.server.restart().await,
            2 | 4 => traffic.kill_consumer().await,
            _ => {}
        }
        let next = traffic.join().await;
        traffic.ledger.until(100_000 * (round as u64 + 1) / 15).await;
        stop(std::mem::replace(&mut consumer, next)).await;
    }
    traffic.finish("15 joins, 15 stops, 6 killed consumers, 3 killed brokers", consumer).await;
}

/// Checks that each record is handled once. In each round, two members stop at once, and a third while another joins.
async fn stop_cleanly((name, parameters): (&str, &str), order: Order, rounds: u32) {
    let (logs, queue) = (Logs::default(), format!("clean-{name}-{order:?}-{rounds}"));
    let _logging = log_to(logs.clone());
    let traffic = Traffic::start(&[Kafka::shared().await], &queue, parameters, order).await;
    let (ledger, mut first) = (traffic.ledger.clone(), traffic.join().await);
    for _ in 0..rounds {
        let (second, third) = tokio::join!(traffic.join(), traffic.join());
        let (fourth, ()) = tokio::join!(traffic.join(), stop(first));
        tokio::join!(stop(second), stop(third));
        first = fourth;
    }
    let letters = traffic.finish(&queue, first).await;
    let mut calls = ledger.calls();
    assert_eq!(calls.len() as u64, ledger.count(), "records were handled twice:\n{}", logs.text());
    assert_eq!(letters.len(), calls.iter().filter(|number| is_hopeless(**number)).count());
    if order == Order::ByKey {
        calls.sort_by_key(|number| number % KEYS); // stable, so each key keeps its order
        assert_eq!(calls.windows(2).find(|pair| pair[0] % KEYS == pair[1] % KEYS && pair[0] > pair[1]), None);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clean_stops_repeat_no_record_with_cooperative_rebalances() {
    stop_cleanly(COOPERATIVE, Order::ByKey, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clean_stops_repeat_no_record_with_eager_rebalances() {
    stop_cleanly(RANGE, Order::Any, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clean_stops_repeat_no_record_with_the_new_protocol() {
    stop_cleanly(NEW_PROTOCOL, Order::Any, 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn thirty_clean_stops_repeat_no_record_with_cooperative_rebalances() {
    stop_cleanly(COOPERATIVE, Order::Any, 10).await;
    stop_cleanly(COOPERATIVE, Order::ByKey, 10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn thirty_clean_stops_repeat_no_record_with_eager_rebalances() {
    stop_cleanly(RANGE, Order::Any, 10).await;
    stop_cleanly(RANGE, Order::ByKey, 10).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn thirty_clean_stops_repeat_no_record_with_the_new_protocol() {
    stop_cleanly(NEW_PROTOCOL, Order::Any, 10).await;
    stop_cleanly(NEW_PROTOCOL, Order::ByKey, 10).await;
}
