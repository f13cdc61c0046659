//! A consumer is replaced or reset, or loses its node, while its messages are in flight.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use windlass::clock::{Clock, SystemClock};
use windlass::source::{Delivery, Health, Nack};
use windlass::{ErrorKind, MessageSource};

use crate::steps::{ack_when_ready, fill, group, with_queue, with_stream};
use crate::support::nats::{Cluster, Plain};
use crate::support::{receive, until, until_some};

/// Far longer than a test, so that no message returns because its lease has ended.
fn long_lease() -> Value {
    json!({ "ack_wait": 3_600_000_000_000_u64 })
}

async fn replace(plain: &Plain) {
    plain.call("CONSUMER.DELETE.ORDERS.billing", Value::Null).await;
    plain.add_consumer("ORDERS", "billing", long_lease()).await;
}

async fn take(source: &Arc<dyn MessageSource>, count: usize) -> Vec<Delivery> {
    let mut all = Vec::new();
    for _ in 0..count {
        all.push(receive(source).await);
    }
    all
}

#[tokio::test]
async fn acks_that_the_server_ignores_do_not_hold_up_a_replay() {
    for is_reset in [false, true] {
        let (_nats, plain, broker) = with_stream().await;
        if is_reset && !plain.client.is_server_compatible(2, 14, 0) {
            return crate::support::skip("the server cannot reset a consumer");
        }
        replace(&plain).await;
        for number in 0..20 {
            plain.publish("orders.paid", number.to_string()).await;
        }
        let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
        let mut old = take(&source, 20).await;
        source.release().await.unwrap();
        match is_reset {
            true => drop(plain.call("CONSUMER.RESET.ORDERS.billing", json!({ "seq": 1 })).await),
            false => replace(&plain).await,
        }
        // An ack that waited for its confirmation would return `Timeout`.
        for delivery in old.split_off(15) {
            let error = source.ack(delivery.receipt).await.unwrap_err();
            let consumer = plain.consumer("ORDERS", "billing").await;
            assert_eq!(error.kind(), ErrorKind::Stale, "reset: {is_reset}, {error}, {consumer}");
        }
        for number in 0..20 {
            assert_eq!(ack_when_ready(&source).await.body(), &number.to_string());
        }
        for delivery in old {
            assert_eq!(source.extend(&delivery.receipt).await.unwrap_err().kind(), ErrorKind::Stale);
        }
    }
}

#[tokio::test]
async fn a_late_ack_deletes_no_message_of_a_new_queue_with_the_same_name() {
    let (nats, broker) = with_queue().await;
    broker.publish("orders", "old").await.unwrap();
    let (source, plain) = (broker.source("orders").await.unwrap(), nats.plain().await);
    let (old, received_at) = (receive(&source).await, SystemClock.now());
    // A released source sends no request that could reveal the change.
    source.release().await.unwrap();
    broker.delete_queue("orders").await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "new").await.unwrap();
    let other = broker.source("orders").await.unwrap();
    let new = receive(&other).await;
    until("the ack is late", async || SystemClock.now() - received_at > Duration::from_secs(2)).await;
    assert_eq!(source.ack(old.receipt).await.unwrap_err().kind(), ErrorKind::Stale);
    other.nack(new.receipt, Nack::requeue_now("test")).await.unwrap();
    assert_eq!(plain.count("orders").await, 1);
}

#[tokio::test]
#[ignore = "slow"]
async fn acks_outlast_an_election() {
    let cluster = Cluster::start().await;
    // The lease outlasts slow elections.
    let url = cluster.url("replicas=3&lease_ms=600000");
    let (broker, plain) = (windlass::open(&url).await.unwrap(), cluster.plain().await);
    broker.create_queue("orders").await.unwrap();
    fill(&broker, "orders", 5).await;
    let source = broker.source("orders").await.unwrap();
    for delivery in take(&source, 5).await {
        cluster.leader("CONSUMER.INFO.orders.windlass").await;
        let step_down = || plain.try_call("CONSUMER.LEADER.STEPDOWN.orders.windlass", Value::Null);
        until_some("the leader steps down", step_down).await;
        source.ack(delivery.receipt).await.unwrap();
    }
    until("the queue is empty", async || plain.count("orders").await == 0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_source_reports_the_loss_of_the_only_replica_and_goes_on_when_it_is_back() {
    let cluster = Cluster::start().await;
    let owner = windlass::open(&cluster.url("replicas=1&lease_ms=5000")).await.unwrap();
    owner.create_queue("orders").await.unwrap();
    fill(&owner, "orders", 20).await;
    let home = cluster.leader("STREAM.INFO.orders").await;
    let source = cluster.nodes[(home + 1) % 3].broker().await.source("orders").await.unwrap();
    let held = take(&source, 10).await;
    cluster.nodes[home].server.kill();
    let acks = source.ack_batch(held.into_iter().map(|delivery| delivery.receipt).collect()).await;
    assert!(acks.len() == 10 && acks.iter().all(Result::is_err), "{acks:?}");
    let receiver = Arc::clone(&source);
    let receiving = tokio::spawn(async move {
        loop {
            if let Ok(delivery) = receiver.receive().await {
                drop(receiver.ack(delivery.receipt));
            }
        }
    });
    until("it is reported", async || matches!(source.health(), Health::NotReady { .. })).await;
    cluster.nodes[home].server.restart().await;
    let plain = cluster.plain().await;
    until("the queue is empty", async || {
        plain
            .try_call("STREAM.INFO.orders", Value::Null)
            .await
            .is_some_and(|info| info["state"]["messages"] == 0)
    })
    .await;
    receiving.abort();
}
