//! Poison messages in classic queues, which count no deliveries.

use futures::TryStreamExt;
use lapin::types::{AMQPValue, FieldTable};
use windlass::Broker;

use crate::support::rabbit::{Node, QueueType, Raw};
use crate::support::{Logs, bounded, crashes, log_to};
use crate::{broker_with, until_ready};

async fn classic_queue(queue: &str, arguments: FieldTable) -> (&'static Node, Broker) {
    let (node, broker) = broker_with("any").await;
    let raw = Raw::connect(&node.uri()).await;
    raw.declare(queue, QueueType::Classic, arguments).await;
    raw.declare(&format!("{queue}.dlq"), QueueType::Classic, FieldTable::default()).await;
    raw.close().await;
    (node, broker)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killer_is_dead_lettered_within_25_crashes() {
    for (queue, configure) in [("classic-killer", ".*"), ("classic-killer-of-guest", "")] {
        let (node, broker) = classic_queue(queue, FieldTable::default()).await;
        let url = node.uri_of(queue, [configure, ".*", ".*"]).await;
        let ids = crashes::publish(&broker, queue, &[0]).await;
        let crashes = crashes::check_published(&broker, &url, queue, &ids, None).await;
        assert!(crashes <= 25, "{queue}: {crashes}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn several_killers_are_dead_lettered_once() {
    let (node, broker) = classic_queue("classic-killers", FieldTable::default()).await;
    let ids = crashes::publish(&broker, "classic-killers", &crashes::SPREAD).await;
    crashes::check_published(&broker, &node.uri(), "classic-killers", &ids, None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killer_that_must_not_be_copied_is_isolated_and_named() {
    let mut single = FieldTable::default();
    single.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
    for (queue, arguments, permission, key) in [
        ("classic-ordered", FieldTable::default(), ".*", Some("key")),
        ("classic-single", single, ".*", None),
        ("classic-read-only", FieldTable::default(), "", None),
    ] {
        let (node, broker) = classic_queue(queue, arguments).await;
        let url = node.uri_of(queue, [permission, permission, ".*"]).await;
        crashes::publish(&broker, queue, &[0]).await;
        crashes::check_isolated(&url, queue, key).await;
        until_ready(&broker, queue, 1).await;
        assert_eq!(broker.browse(queue, 1).await.unwrap()[0].unsettled_deliveries(), 0, "{queue}");
        if !permission.is_empty() {
            crashes::check_removed(&broker, &url, queue, key).await;
        }
    }
}

#[tokio::test]
async fn deploys_count_no_crash_and_keep_the_order() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (_, broker) = classic_queue("classic-deploys", FieldTable::default()).await;
    let ids = crashes::publish(&broker, "classic-deploys", &[]).await;
    for _ in 0..22 {
        let source = broker.source("classic-deploys").await.unwrap();
        let mut deliveries = source.clone().deliveries();
        let mut held = Vec::new();
        for id in &ids[..3] {
            let delivery = bounded("a message arrives", deliveries.try_next()).await.unwrap().unwrap();
            assert_eq!((delivery.message().id(), delivery.message().unsettled_deliveries()), (&**id, 0));
            held.push(delivery);
        }
        source.close().await.unwrap();
        until_ready(&broker, "classic-deploys", 20).await;
    }
    assert_eq!(logs.count("may be killing"), 0, "{}", logs.text());
    assert_eq!(logs.count("has taken back"), 0, "{}", logs.text());
    assert!(broker.stats("classic-deploys.wait.redelivered").await.is_err());
}
