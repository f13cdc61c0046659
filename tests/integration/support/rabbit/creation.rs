//! Cases for both drivers: no message is trusted to a queue that another process is still creating.

use std::time::Duration;

use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};
use windlass::Broker;
use windlass::clock::{SystemClock, within};
use windlass::source::Nack;

use super::{Node, QueueType, Raw};
use crate::proxy::Proxy;
use crate::{bounded, receive, until};

/// Runs `call` while another process holds the lock of `queue`, and fails to create the queue `doomed`.
///
/// The broker deletes such a queue by itself, but only if it is paused at the right moment.
pub async fn beside_a_failing_creation<T>(
    node: &Node,
    queue: &str,
    doomed: &str,
    call: impl Future<Output = T>,
) -> T {
    let (raw, lock) = (Raw::connect(&node.uri()).await, format!("{queue}.wait.lock"));
    let (channel, mut arguments) = (raw.channel().await, FieldTable::default());
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("classic".into()));
    arguments.insert("x-expires".into(), AMQPValue::LongLongInt(60_000));
    let options = QueueDeclareOptions { durable: true, auto_delete: true, ..Default::default() };
    channel.queue_declare(lock.as_str().into(), options, arguments).await.unwrap();
    let consume =
        channel.basic_consume(lock.as_str().into(), "".into(), Default::default(), Default::default());
    let _consumer = consume.await.unwrap();
    raw.declare(doomed, QueueType::Quorum, FieldTable::default()).await;

    let mut call = Box::pin(call);
    assert!(
        within(&SystemClock, Duration::from_millis(500), &mut call).await.is_none(),
        "{doomed} was trusted"
    );
    channel.queue_delete(doomed.into(), Default::default()).await.unwrap();
    channel.close(200, "".into()).await.unwrap();
    let result = bounded("the call ends", call).await;
    until("the lock is gone", async || raw.count(&lock).await.is_none()).await;
    result
}

pub async fn a_queue_that_another_process_fails_to_create_loses_nothing(node: &Node, broker: &Broker) {
    let create_and_publish = async {
        broker.create_queue("orders").await.unwrap();
        broker.publish("orders", "").await.unwrap();
    };
    beside_a_failing_creation(node, "orders", "orders", create_and_publish).await;
    let source = broker.source("orders").await.unwrap();
    let receipt = receive(&source).await.receipt;

    broker.delete_queue("orders.dlq").await.unwrap();
    let dead_letter = async { source.nack(receipt, Nack::dead_letter("test")).await.unwrap() };
    beside_a_failing_creation(node, "orders", "orders.dlq", dead_letter).await;
    let raw = Raw::connect(&node.uri()).await;
    until("the dead letter is there", async || raw.count("orders.dlq").await == Some((1, 0))).await;
}

/// Returns the names of the queues or exchanges that windlass has created beside the queues of the program.
pub async fn own_objects(node: &Node, kind: &str) -> Vec<String> {
    let all = node.management().try_get(node.api_path(kind, "").trim_end_matches('/')).await.unwrap();
    let names = all.as_array().unwrap().iter().map(|found| found["name"].as_str().unwrap().to_owned());
    names.filter(|name| name.contains(".wait.")).collect()
}

pub async fn exclusive_queues_leave_no_exchange_behind(node: &Node, broker: &Broker) {
    let (claim, subscriber) = (broker.claim("slot").await.unwrap(), broker.subscribe("news").await.unwrap());
    broker.broadcast("news", "").await.unwrap();
    let retry = Nack::retry_after(Duration::from_millis(10), "test");
    subscriber.nack(receive(&subscriber).await.receipt, retry).await.unwrap();
    assert_eq!(receive(&subscriber).await.message.attempt(), 2);
    for source in [claim, subscriber] {
        source.close().await.unwrap();
    }
    assert_eq!(own_objects(node, "exchanges").await, [""; 0]);
}

/// A lock that outlived its call would block the queue for as long as the connection lasts.
pub async fn a_creation_that_is_cancelled_at_any_moment_keeps_no_lock(
    node: &Node,
    url: impl Fn(u16) -> String,
) {
    const ROUND_TRIP: Duration = Duration::from_millis(10);
    let proxy = Proxy::at_distance(node.amqp_port(), ROUND_TRIP);
    let (broker, raw) = (windlass::open(&url(proxy.port())).await.unwrap(), Raw::connect(&node.uri()).await);
    broker.create_queue("orders").await.unwrap();
    let mut patience = ROUND_TRIP;
    while within(&SystemClock, patience, broker.create_queue("orders")).await.transpose().unwrap().is_none() {
        let is_free =
            async || raw.count("orders.wait.lock").await.is_none_or(|(_, consumers)| consumers == 0);
        until("the lock is free", is_free).await;
        patience += patience / 8;
    }
}
