//! Jobs that take longer than RabbitMQ's `consumer_timeout`.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::StreamExt;
use futures::future::{join, join_all, join3};
use lapin::types::{AMQPValue, FieldTable};
use windlass::clock::{Clock, SystemClock};
use windlass::{Broker, Context, HandlerError, Message, QueueConsumer};

use crate::support::rabbit::{Node, Options, QueueType, Raw, Series};
use crate::support::{Logs, log_to, until};

const JOB: Duration = Duration::from_secs(4);
const TWO_HOURS: Option<Duration> = Some(Duration::from_secs(7_200));

/// Publishes a long job and two short ones.
async fn publish(broker: &Broker, queue: &str) {
    for id in ["long", "next", "last"] {
        broker.publish(queue, Message::new("null").with_id(id)).await.unwrap();
    }
}

/// Runs the three jobs on one worker. Returns the ids of the calls, sorted.
async fn consume(broker: &Broker, queue: &str, timeout: Option<Duration>) -> Vec<String> {
    publish(broker, queue).await;
    let calls = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&calls);
    let handle = move |(): (), context: Context| {
        noted.lock().unwrap().push(context.message().id().to_owned());
        async move {
            if context.message().id() == "long" {
                SystemClock.sleep(JOB).await;
            }
            Ok::<_, HandlerError>(())
        }
    };
    let consumer = QueueConsumer::new(broker.source(queue).await.unwrap(), handle);
    let consumer = if let Some(timeout) = timeout { consumer.timeout(timeout) } else { consumer };
    let consumer = consumer.start().unwrap();
    until(&format!("{queue}: all are acked"), async || consumer.stats().acked == 3).await;
    assert_eq!(consumer.stop().await.stats.dead_lettered, 0);
    let mut calls = calls.lock().unwrap().clone();
    calls.sort();
    calls
}

async fn check_consumer(broker: &Broker, queue: &str, timeout: Option<Duration>) {
    assert_eq!(consume(broker, queue, timeout).await, ["last", "long", "next"], "{queue}");
}

/// A stream keeps the timeout of the broker, so its ack for the long job comes too late.
async fn check_stream(node: &Node, scheme: &str) {
    let broker = &windlass::open(&node.uri().replacen("amqp", scheme, 1)).await.unwrap();
    let queue = &format!("{scheme}-stream");
    broker.create_queue(queue).await.unwrap();
    publish(broker, queue).await;
    let mut stream = broker.source(queue).await.unwrap().deliveries();
    let mut ids = Vec::new();
    for _ in 0..3 {
        let delivery = stream.next().await.unwrap().unwrap();
        ids.push(delivery.message().id().to_owned());
        if delivery.message().id() == "long" {
            SystemClock.sleep(JOB).await;
        }
        if let Err(error) = delivery.ack().await {
            assert!(error.to_string().contains("`consumer_timeout`"), "{error}");
        }
    }
    ids.sort();
    assert_eq!(ids, ["last", "long", "next"], "{queue}");
}

async fn check_protocol(node: &Node, scheme: &str) {
    let open = async |uri: String| windlass::open(&uri.replacen("amqp", scheme, 1)).await.unwrap();
    let broker = open(node.uri()).await;
    // Over `amqp://`, this user cannot see the arguments of a queue.
    let restricted = open(node.uri_of(&format!("restricted-{scheme}"), ["", ".*", ".*"]).await).await;
    let queues = ["timed", "endless", "restricted"].map(|name| format!("{scheme}-{name}"));
    for queue in &queues {
        broker.create_queue(queue).await.unwrap();
    }
    join3(
        check_consumer(&broker, &queues[0], TWO_HOURS),
        check_consumer(&broker, &queues[1], None),
        check_consumer(&restricted, &queues[2], TWO_HOURS),
    )
    .await;
}

#[tokio::test]
#[ignore = "needs a node of its own"]
async fn a_job_that_outlasts_the_consumer_timeout_runs_once() {
    let node = Node::start(Options::new().config("consumer_timeout = 1000")).await;
    node.check_timeouts_often().await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (raw, has_own_timeout) = (Raw::connect(&node.uri()).await, node.series() >= Series(4, 3));
    let schemes = if has_own_timeout { &["amqp", "amqp10"][..] } else { &["amqp"] };
    raw.declare("classic", QueueType::Classic, FieldTable::default()).await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    let protocols = join_all(schemes.iter().map(|scheme| check_protocol(&node, scheme)));
    join(protocols, check_consumer(&broker, "classic", TWO_HOURS)).await;

    let timeouts = logs.count(r#"cause="consumer_timeout""#) + logs.count("cause=consumer_timeout");
    assert_eq!((timeouts > 0, logs.count("connection_lost")), (!has_own_timeout, 0), "{}", logs.text());
    assert_eq!(logs.count("consumer_timeout") == 0, has_own_timeout, "{}", logs.text());

    let before = logs.count("consumer_timeout");
    join_all(schemes.iter().map(|scheme| check_stream(&node, scheme))).await;
    assert!(logs.count("consumer_timeout") > before, "{}", logs.text());
}

#[tokio::test]
#[ignore = "slow"]
async fn the_consumer_timeout_of_a_queue_holds_unless_the_program_has_a_longer_timeout() {
    let node = Node::start(Options::new()).await;
    if node.series() < Series(4, 3) {
        return crate::support::skip("a consumer cannot set its timeout");
    }
    node.check_timeouts_often().await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (raw, mut arguments) = (Raw::connect(&node.uri()).await, FieldTable::default());
    arguments.insert("x-consumer-timeout".into(), AMQPValue::LongLongInt(1_000));
    let cases = [("amqp", None), ("amqp", TWO_HOURS), ("amqp10", None), ("amqp10", TWO_HOURS)];
    join_all(cases.map(async |(scheme, timeout)| {
        let queue = &format!("{scheme}-{}", if timeout.is_some() { "timed" } else { "endless" });
        raw.declare(queue, QueueType::Quorum, arguments.clone()).await;
        let broker = windlass::open(&node.uri().replacen("amqp", scheme, 1)).await.unwrap();
        check_consumer(&broker, queue, timeout).await;
        let is_cancelled = |line: &str| {
            [queue, "cancelling a handler call", "`consumer_timeout`"].iter().all(|part| line.contains(part))
        };
        assert_eq!(logs.text().lines().any(is_cancelled), timeout.is_none(), "{queue}: {}", logs.text());
    }))
    .await;
    assert_eq!(logs.count("connection_lost"), 0, "{}", logs.text());
}
