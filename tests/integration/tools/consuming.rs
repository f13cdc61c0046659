//! Consumers and loops on real brokers, with messages that fail, hang or wait.

use std::collections::{BTreeSet, HashMap};
use std::future::{pending, ready};
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{join, join_all};
use futures::{FutureExt, StreamExt, TryStreamExt};
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};
use serde_json::Value;
use tokio::runtime::Runtime;
use tokio::sync::OnceCell;
use tokio_util::sync::CancellationToken;
use windlass::clock::{Clock, SystemClock, within};
use windlass::connection::{ConnectionEvent, Settings};
use windlass::consumer::RetryPolicy;
use windlass::source::{DeadLetter, Nack, Settlement};
use windlass::{Broker, Connector, Context, HandlerError, QueueConsumer};

use crate::sites::{Site, numbered, on_each_broker};
use crate::support::rabbit::{Node, Options, QueueType, Raw};
use crate::support::{Logs, bounded, log_to, receive, until, until_at_most, until_some};

on_each_broker!(a_message_that_is_dropped_twice_is_postponed, a_failure_that_is_not_retried_costs_one_call);

#[derive(Clone, Default)]
struct Counter(Arc<AtomicU64>);

impl Counter {
    fn add(&self) {
        self.0.fetch_add(1, Ordering::SeqCst);
    }

    fn get(&self) -> u64 {
        self.0.load(Ordering::SeqCst)
    }
}

/// Fills a queue with numbered messages. On Kafka, it gets its own group, so that other tests cause no rebalance.
async fn filled(site: &Site, queue: &str, count: u64) -> Broker {
    let broker = match site.url.strip_suffix("group=on-call") {
        Some(kafka) => windlass::open(&format!("{kafka}group={queue}")).await.unwrap(),
        None => site.broker.clone(),
    };
    broker.create_queue(queue).await.unwrap();
    site.fill(queue, numbered(count)).await;
    broker
}

async fn dead_letters(broker: &Broker, queue: &str) -> u64 {
    broker.stats(&format!("{queue}.dlq")).await.unwrap().ready
}

async fn all_but_kafka() -> Vec<Site> {
    vec![
        Site::rabbitmq().await,
        Site::amqp10().await,
        Site::postgres().await,
        Site::sqlite().await,
        Site::redis().await,
        Site::bullmq().await,
        Site::nats().await,
        Site::sqs().await,
    ]
}

/// Runs a case that mostly waits on all sites at once. Names those on which it fails.
///
/// The cases share one task, so fill the queues first. On a busy machine, bulk publishes occupy that task for so long that
/// the calls of other sites time out.
async fn concurrently(sites: &[Site], case: impl AsyncFn(&Site)) {
    let results = join_all(sites.iter().map(|site| AssertUnwindSafe(case(site)).catch_unwind())).await;
    let failed = sites.iter().zip(results).filter(|(_, result)| result.is_err());
    let failed = Vec::from_iter(failed.map(|(site, _)| &site.url));
    assert!(failed.is_empty(), "failed on {failed:?}");
}

async fn a_message_that_is_dropped_twice_is_postponed(site: Site) {
    let broker = filled(&site, "dropped", 10).await;
    let source = broker.source("dropped").await.unwrap();
    let logs = Logs::default();
    let _logging = log_to(logs.clone());
    let (mut deliveries, mut acked, mut drops) = (source.clone().deliveries(), Vec::new(), 0);
    while acked.len() < 9 || drops < 2 {
        let delivery = bounded("a message arrives", deliveries.try_next()).await.unwrap().unwrap();
        if delivery.message().id() == "3" {
            drops += 1;
        } else {
            acked.push(delivery.message().id().to_owned());
            delivery.ack().await.unwrap();
        }
    }
    acked.sort();
    assert_eq!(acked, ["0", "1", "2", "4", "5", "6", "7", "8", "9"]);
    assert!(within(&SystemClock, Duration::from_secs(1), deliveries.try_next()).await.is_none());
    let text = logs.text();
    assert_eq!(logs.count("WARN message=a message is being postponed"), 1, "{text}");
    source.close().await.unwrap();
    assert_eq!(dead_letters(&broker, "dropped").await, 0);
}

async fn a_failure_that_is_not_retried_costs_one_call(site: Site) {
    for (queue, count) in [("decided", 100), ("unretried", 40)] {
        let (broker, calls) = (filled(&site, queue, count).await, Counter::default());
        let counted = calls.clone();
        let fail = move |_: Value, _: Context| {
            counted.add();
            ready(Err::<(), _>(HandlerError::failed("declined")))
        };
        let consumer = QueueConsumer::new(broker.source(queue).await.unwrap(), fail).max_concurrent(4);
        let consumer = match queue {
            "decided" => consumer.on_result(|_, _| Settlement::Nack(Nack::dead_letter("declined"))),
            _ => consumer.retry_policy(RetryPolicy::delays([])),
        };
        let consumer = consumer.start().unwrap();
        until("each message has had a call", async || calls.get() >= count).await;
        let stats = consumer.stop().await.stats;
        assert_eq!((calls.get(), stats.dead_lettered), (count, count), "{queue}: {stats:?}");
        until("the dead letters are stored", async || dead_letters(&broker, queue).await == count).await;
    }
}

mod a_loop_that_ends_with_its_runtime_leaves_no_message_in_flight {
    use super::{Site, end_a_loop_with_its_runtime};

    #[tokio::test(flavor = "multi_thread")]
    async fn nats() {
        end_a_loop_with_its_runtime(Site::nats().await).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn postgres() {
        end_a_loop_with_its_runtime(Site::postgres().await).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn sqlite() {
        end_a_loop_with_its_runtime(Site::sqlite().await).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn redis() {
        end_a_loop_with_its_runtime(Site::redis().await).await;
    }
}

/// Acks 200 messages with the loop from the guide of release 0.1.1, which does not close its source.
async fn loop_without_close(url: &str, queue: &str) -> windlass::Result<()> {
    let (broker, stop) = (windlass::open(url).await?, CancellationToken::new());
    let mut deliveries = pin!(broker.source(queue).await?.deliveries().take_until(stop.cancelled()));
    let mut acked = 0;
    while let Some(delivery) = deliveries.try_next().await? {
        delivery.ack().await?;
        acked += 1;
        if acked == 200 {
            stop.cancel();
        }
    }
    Ok(())
}

async fn end_a_loop_with_its_runtime(site: Site) {
    // The end of the runtime races with the requeue, so one round can pass by chance.
    for queue in ["first", "second", "third"] {
        site.fill(queue, numbered(500)).await;
        let url = site.url.clone();
        let main = move || Runtime::new().unwrap().block_on(loop_without_close(&url, queue));
        // Unlike `main`, a thread of `spawn_blocking` counts as a task.
        let thread = std::thread::spawn(main);
        until("the loop ends", async || thread.is_finished()).await;
        thread.join().unwrap().unwrap();

        // NATS counts requeued messages as in flight, so only another source can show that they have returned.
        let (source, mut left) = (site.broker.source(queue).await.unwrap(), 300);
        let before_leases_end = source.capabilities().lease.unwrap() / 2;
        let drain = async {
            while left > 0 {
                source.ack(receive(&source).await.receipt).await.unwrap();
                left -= 1;
            }
        };
        within(&SystemClock, before_leases_end, drain).await;
        assert_eq!(left, 0, "messages of the {queue} loop have stayed in flight");
        source.close().await.unwrap();
    }
}

on_each_broker!(the_end_of_a_runtime_is_no_lost_connection);

async fn the_end_of_a_runtime_is_no_lost_connection(site: Site) {
    site.broker.create_queue("unclosed").await.unwrap();
    let (sender, losses) = std::sync::mpsc::channel();
    let connector = Connector::new(Settings::new(&site.url)).on_event(move |event| {
        if let ConnectionEvent::Lost { error, .. } = event {
            _ = sender.send(error.to_string());
        }
    });
    let thread = std::thread::spawn(move || {
        let runtime = Runtime::new().unwrap();
        let broker = runtime.block_on(connector.connect()).unwrap();
        runtime.block_on(broker.publish("unclosed", "{}")).unwrap();
        // As when `main` returns while a task has the broker, and the runtime drops that task last.
        drop(runtime);
        drop(broker);
    });
    until("the program ends", async || thread.is_finished()).await;
    thread.join().unwrap();
    assert_eq!(losses.try_recv().ok(), None);
}

mod a_handler_that_outlasts_the_consumer_timeout_occupies_one_worker_and_ends_as_a_dead_letter {
    #[tokio::test]
    async fn rabbitmq() {
        super::outlast_the_consumer_timeout("amqp").await;
    }

    #[tokio::test]
    async fn amqp10() {
        super::outlast_the_consumer_timeout("amqp10").await;
    }
}

/// Needs a runtime with one thread, because it reads the log.
async fn outlast_the_consumer_timeout(scheme: &str) {
    static NODE: OnceCell<Node> = OnceCell::const_new();
    let start = async || {
        let node = Node::start(Options::new().config("consumer_timeout = 1000")).await;
        node.check_timeouts_often().await;
        node
    };
    let (node, logs) = (NODE.get_or_init(start).await, Logs::default());
    let _logging = log_to(logs.clone());
    join(hang(node, scheme, true, &logs), hang(node, scheme, false, &logs)).await;
}

/// Runs a handler that hangs on a message without an id, and returns on cancellation only if it `obeys`.
async fn hang(node: &Node, scheme: &str, obeys: bool, logs: &Logs) {
    let queue = &format!("{scheme}-{}", if obeys { "obeying" } else { "ignoring" });
    let broker = windlass::open(&node.uri().replacen("amqp", scheme, 1)).await.unwrap();
    // From RabbitMQ 4.3 on, only the queue's own timeout applies to a consumer.
    let (raw, mut arguments) = (Raw::connect(&node.uri()).await, FieldTable::default());
    arguments.insert("x-consumer-timeout".into(), AMQPValue::LongLongInt(1_000));
    arguments.insert("x-delivery-limit".into(), AMQPValue::LongLongInt(1_000_000));
    raw.declare(queue, QueueType::Quorum, arguments).await;
    broker.create_queue(queue).await.unwrap();
    assert!(raw.publish_with(queue, br#""hang""#, BasicProperties::default()).await);

    let (healthy, tokens) = (Arc::new(Mutex::new(BTreeSet::new())), Arc::new(Mutex::new(Vec::new())));
    let (worker, overlaps) = (Arc::new(tokio::sync::Mutex::new(())), Counter::default());
    let shared = (Arc::clone(&healthy), Arc::clone(&tokens), worker, overlaps.clone());
    let handle = move |body: Value, context: Context| {
        let (healthy, tokens, worker, overlaps) = shared.clone();
        async move {
            if let Some(number) = body["number"].as_u64() {
                healthy.lock().unwrap().insert(number);
                return Ok(());
            }
            let _only_worker = worker.try_lock().inspect_err(|_| overlaps.add());
            tokens.lock().unwrap().push(context.cancellation().clone());
            if obeys {
                context.cancellation().cancelled().await
            } else {
                pending().await
            }
            Err(HandlerError::failed("cancelled"))
        }
    };
    let consumer = QueueConsumer::new(broker.source(queue).await.unwrap(), handle).max_concurrent(4);
    let consumer = consumer.drain_timeout(Duration::from_millis(100)).start().unwrap();
    let log = || Vec::from_iter(logs.text().lines().filter(|line| line.contains(queue))).join("\n");
    let is_cancelled = || tokens.lock().unwrap().first().is_some_and(CancellationToken::is_cancelled);
    let wait = async |what: &str, is_done: &dyn Fn() -> bool| {
        let done = until_at_most(Duration::from_secs(120), async || is_done().then_some(())).await;
        assert!(done.is_some(), "{queue}: not in time: {what}; {:?}\n{}", consumer.stats(), log());
    };

    wait("the token is cancelled", &is_cancelled).await;
    broker.publish_all(queue, numbered(50)).try_collect::<()>().await.unwrap();
    wait("the healthy messages run", &|| healthy.lock().unwrap().len() == 50).await;
    let dlq = format!("{queue}.dlq");
    let letter =
        until_some("the message is dead-lettered", async || broker.browse(&dlq, 1).await.unwrap().pop())
            .await;
    assert_eq!(letter.body(), r#""hang""#);
    assert_eq!(DeadLetter::of(&letter).unwrap().cause.code(), "too_many_deliveries", "{}", log());
    assert_eq!(overlaps.get(), 0, "{queue}: the message has had a second worker");
    assert!(log().contains("`consumer_timeout`"), "{}", log());
    consumer.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "lasts for WINDLASS_OUTAGE_SECS, 10 minutes by default; `tests/run long` runs it"]
async fn a_long_outage_dead_letters_nothing() {
    let seconds = std::env::var("WINDLASS_OUTAGE_SECS").map_or(600, |seconds| seconds.parse().unwrap());
    let sites = all_but_kafka().await;
    let sites = Vec::from_iter(sites.into_iter().chain([Site::kafka().await]));
    let mut brokers = HashMap::new();
    for site in &sites {
        let count = if site.url.starts_with("sqs:") { 1_000 } else { 10_000 };
        brokers.insert(site.name(), filled(site, "outage", count).await);
    }
    concurrently(&sites, async |site| {
        let broker = &brokers[site.name()];
        let source = broker.source("outage").await.unwrap();
        let (end, failures) = (SystemClock.now() + Duration::from_secs(seconds), Counter::default());
        let counted = failures.clone();
        let handle = move |_: Value, _: Context| {
            if SystemClock.now() >= end {
                return ready(Ok(()));
            }
            counted.add();
            ready(Err(HandlerError::failed("the database is down")))
        };
        let consumer = QueueConsumer::new(source, handle).max_concurrent(16).start().unwrap();
        SystemClock.sleep_until(end).await;
        // The earlier messages wait for up to 5 minutes.
        broker.publish_all("outage", numbered(100)).try_collect::<()>().await.unwrap();
        until("the consumer recovers", async || consumer.stats().acked >= 100).await;
        let stats = consumer.stop().await.stats;
        let dead = dead_letters(broker, "outage").await.max(stats.dead_lettered);
        println!("{}: {} failures, {dead} dead letters", broker.system(), failures.get());
        assert!(failures.get() > 100 && dead == 0, "{}: {dead} dead letters; {stats:?}", site.url);
    })
    .await;
}
