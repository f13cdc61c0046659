//! Queues that are reached through a leaf node, or over a slow link.

use std::time::Duration;

use serde_json::json;
use windlass::ErrorKind;
use windlass::dead_letters::DeadLetters;

use crate::steps::{ack_next, assert_error, assert_works, dead_letter_next, group, subject};
use crate::support::nats::{HubAndLeaf, Nats};
use crate::support::{Direction, Proxy, receive, until};

const TWIN: &str = "another JetStream domain also has stream";

#[tokio::test]
async fn a_queue_cannot_have_the_name_of_one_in_another_domain() {
    let both = HubAndLeaf::start().await;
    let (hub, leaf) = (both.hub.broker().await, both.leaf.broker().await);
    hub.create_queue("jobs").await.unwrap();
    both.until_linked().await;
    assert_error(leaf.create_queue("jobs").await, ErrorKind::Unsupported, TWIN);
    assert_error(leaf.stats("jobs").await, ErrorKind::NotFound, "does not exist");
    assert_works(&leaf, "local").await;
    assert_works(&windlass::open(&format!("{}?domain=hub", both.leaf.url())).await.unwrap(), "jobs").await;
}

#[tokio::test]
async fn a_source_acks_nothing_while_another_domain_has_the_same_names() {
    let both = HubAndLeaf::start().await;
    let (hub, leaf) = (both.hub.plain().await, both.leaf.plain().await);
    for (plain, name) in [(&hub, "hub"), (&leaf, "leaf")] {
        plain.add_stream("JOBS", json!({ "subjects": [name], "retention": "workqueue" })).await;
        plain.publish(name, name).await;
    }
    hub.add_consumer("JOBS", "worker", json!({ "ack_wait": 600_000_000_000_u64 })).await;
    let source = both.hub.broker().await.source_with("JOBS", &group("worker")).await.unwrap();
    let held = receive(&source).await;
    leaf.add_consumer("JOBS", "worker", json!({})).await;
    until("the source notices", async || format!("{:?}", source.health()).contains(TWIN)).await;
    assert_error(source.ack(held.receipt).await, ErrorKind::Unsupported, TWIN);
    let again = both.hub.broker().await.source_with("JOBS", &group("worker")).await;
    assert_error(again, ErrorKind::Unsupported, TWIN);
    assert_eq!((hub.count("JOBS").await, leaf.count("JOBS").await), (1, 1));
}

/// Servers before 2.10.28 garble such a delivery. The subject of each redrive queue has an `@`.
#[tokio::test]
async fn a_message_with_an_at_sign_in_its_subject_is_acked_through_a_leaf_node() {
    let both = HubAndLeaf::start().await;
    let plain = both.hub.plain().await;
    plain.add_stream("ORDERS", json!({})).await;
    plain.add_consumer("ORDERS", "billing", json!({})).await;
    plain.publish("orders.ann@example.org", "lamp").await;
    let broker = windlass::open(&format!("{}?domain=hub", both.leaf.url())).await.unwrap();
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    assert_eq!(subject(&dead_letter_next(&source).await), "orders.ann@example.org");
    assert_eq!(
        DeadLetters::new(&broker, "ORDERS").options(group("billing")).redrive().await.unwrap().done,
        1
    );
    assert_eq!(subject(&ack_next(&source).await), "orders.ann@example.org");
    for stream in ["ORDERS@billing", "ORDERS@billing~dlq"] {
        until("the copy is deleted", async || plain.count(stream).await == 0).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn messages_that_take_longer_than_any_time_limit_arrive_once() {
    let nats = Nats::with_config("write_deadline: '60s'", &[]).await;
    let near = nats.broker().await;
    near.create_queue("orders").await.unwrap();
    for number in 0..3 {
        near.publish("orders", vec![number; 900_000]).await.unwrap();
    }
    let proxy = Proxy::start(nats.server.port());
    let far = windlass::open(&format!("nats://127.0.0.1:{}", proxy.port())).await.unwrap();
    let source = far.source("orders").await.unwrap();
    // 80 KB/s, so each message needs 11 s.
    proxy.delay(Direction::ToClient, Duration::from_millis(200));
    for number in 0..3 {
        let delivery = receive(&source).await;
        assert_eq!((delivery.message.body()[0], delivery.message.attempt()), (number, 1));
        // Its confirmation waits behind the next message.
        drop(source.ack(delivery.receipt));
    }
    until("all are acked", async || nats.plain().await.count("orders").await == 0).await;
}
