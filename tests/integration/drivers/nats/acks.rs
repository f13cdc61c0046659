//! Batches of acks, which a single server confirms with one reply.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use serde_json::Value;
use windlass::MessageSource;
use windlass::source::Receipt;

use crate::support::nats::Nats;
use crate::support::{Direction, Proxy, bounded, receive, until};

const COUNT: usize = 100;

/// Returns a source that holds all messages of a new queue, and their receipts with the newest first.
async fn receive_all(port: u16) -> (Arc<dyn MessageSource>, Vec<Receipt>) {
    let broker = windlass::open(&format!("nats://127.0.0.1:{port}")).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish_all("orders", ["lamp"; COUNT]).try_collect::<()>().await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let mut receipts = Vec::new();
    for _ in 0..COUNT {
        receipts.insert(0, receive(&source).await.receipt);
    }
    (source, receipts)
}

async fn sent_messages(nats: &Nats) -> u64 {
    let connections = nats.monitor("connz").await;
    connections["connections"].as_array().unwrap().iter().map(|each| each["out_msgs"].as_u64().unwrap()).sum()
}

#[tokio::test]
async fn a_batch_of_acks_needs_no_reply_for_each() {
    // On a busy machine, the one reply can be so late that the source asks for all.
    until("one reply confirms the batch", async || {
        let nats = Nats::start().await;
        let plain = nats.plain().await;
        let (source, receipts) = receive_all(nats.server.port()).await;
        let before = sent_messages(&nats).await;
        source.ack_batch(receipts).await.into_iter().for_each(Result::unwrap);
        assert_eq!(plain.consumer("orders", "windlass").await["num_ack_pending"], 0);
        sent_messages(&nats).await < before + COUNT as u64 / 2
    })
    .await;
}

/// In any other order, the server rewrites its files.
#[tokio::test]
async fn a_batch_of_acks_is_sent_oldest_first() {
    let nats = Nats::start().await;
    let plain = nats.plain().await;
    let (source, receipts) = receive_all(nats.server.port()).await;
    let acks = plain.client.subscribe("$JS.ACK.>").await.unwrap();
    plain.call("INFO", Value::Null).await;
    source.ack_batch(receipts).await.into_iter().for_each(Result::unwrap);
    let sequences =
        acks.take(COUNT).map(|ack| ack.subject.rsplit('.').nth(3).unwrap().parse::<usize>().unwrap());
    let sequences: Vec<_> = bounded("all acks arrive", sequences.collect()).await;
    assert_eq!(sequences, Vec::from_iter(1..=COUNT));
}

#[tokio::test]
async fn a_connection_that_ends_within_a_batch_loses_no_ack() {
    let nats = Nats::start().await;
    let proxy = Proxy::start(nats.server.port());
    let (source, receipts) = receive_all(proxy.port()).await;
    let connections = proxy.counts().accepted;
    proxy.cut_after(2_000, Direction::ToBroker);
    source.ack_batch(receipts).await.into_iter().for_each(Result::unwrap);
    assert!(proxy.counts().accepted > connections);
    assert_eq!(nats.plain().await.consumer("orders", "windlass").await["num_ack_pending"], 0);
}
