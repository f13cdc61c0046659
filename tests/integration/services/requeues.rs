//! Stops of ordered consumers on RabbitMQ that cannot keep the order. They lose no message, and they warn.

use std::time::Duration;

use futures::TryStreamExt;
use lapin::types::{AMQPValue, FieldTable};
use windlass::Broker;
use windlass::source::Prefetch;

use crate::support::mixed_cases::{hold_and_stop, three_ordered_replicas_are_redeployed};
use crate::support::rabbit::{Node, QueueType, Raw};
use crate::support::{Logs, Proxy, log_to, receive, until};

async fn fill(broker: &Broker, queue: &str, count: usize) {
    broker.create_queue(queue).await.unwrap();
    broker.publish_all(queue, vec!["{}"; count]).try_collect::<()>().await.unwrap();
}

async fn redeploy(scheme: &str) {
    let node = Node::shared().await;
    let proxy = Proxy::at_distance(node.amqp_port(), Duration::from_millis(20));
    let broker = windlass::open(&node.uri_at(proxy.port()).replacen("amqp", scheme, 1)).await.unwrap();
    three_ordered_replicas_are_redeployed(&broker).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_replicas_are_redeployed_on_rabbitmq() {
    redeploy("amqp").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_replicas_are_redeployed_on_amqp10() {
    redeploy("amqp10").await;
}

#[tokio::test]
async fn a_second_stop_warns_if_the_queue_delays_requeues() {
    let node = Node::shared().await;
    let raw = Raw::connect(&node.uri()).await;
    let mut arguments = FieldTable::default();
    arguments.insert("x-delayed-retry-type".into(), AMQPValue::LongString("all".into()));
    arguments.insert("x-delayed-retry-min".into(), AMQPValue::LongLongInt(1));
    for scheme in ["amqp", "amqp10"] {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let queue = format!("delaying-{scheme}");
        raw.declare(&queue, QueueType::Quorum, arguments.clone()).await;
        let broker = windlass::open(&node.uri().replacen("amqp", scheme, 1)).await.unwrap();
        fill(&broker, &queue, 60).await;
        for (held, warnings) in [(40, 0), (5, 1)] {
            hold_and_stop(&broker, &queue, held).await;
            assert_eq!(logs.count("the previous shutdown requeued"), warnings, "{scheme}: {}", logs.text());
        }
    }
}

#[tokio::test]
async fn a_stop_warns_if_another_consumer_takes_its_messages() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let node = Node::shared().await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    fill(&broker, "taken", 300).await;
    let source = broker.source("taken").await.unwrap();
    let mut receipts = Vec::new();
    // Each new prefetch needs a new AMQP consumer, so the messages return in several rounds.
    for held in [30, 100, 300] {
        source.set_prefetch(Prefetch::default().with_ordered(true).with_messages(held));
        while receipts.len() < held {
            receipts.push(receive(&source).await.receipt);
        }
    }

    let raw = Raw::connect(&node.uri()).await;
    let channel = raw.channel().await;
    let other =
        channel.basic_consume("taken".into(), "other".into(), Default::default(), FieldTable::default());
    let _other = other.await.unwrap();
    source.release_with(receipts).await.unwrap();
    source.close().await.unwrap();
    assert!(logs.count("another consumer is receiving them") > 0, "{}", logs.text());
    raw.close().await;
    until("all messages return", async || broker.stats("taken").await.unwrap().ready == 300).await;
}
