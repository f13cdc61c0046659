//! A ledger of all retries, while the node is killed.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use windlass::MessageSource;
use windlass::source::Nack;

use crate::support::ledger::{publish, size};
use crate::support::rabbit::{Node, Options};
use crate::support::until;
use crate::url;

const WORKERS: usize = 16;

/// The number of times that each attempt was received, by message.
type Received = BTreeMap<Bytes, BTreeMap<u32, usize>>;

/// Retries each first attempt, and acks each second one.
async fn work(source: Arc<dyn MessageSource>, ledger: Arc<Mutex<Received>>) {
    loop {
        // An error is a lost connection.
        let Ok(delivery) = source.receive().await else { continue };
        let (number, attempt) = (delivery.message.body().clone(), delivery.message.attempt());
        {
            let mut ledger = ledger.lock().unwrap();
            let attempts = ledger.entry(number).or_default();
            // The broker has stored the retry, so the first attempt must not return. 0 reports that it did.
            let returned = attempts.keys().any(|known| *known > attempt);
            *attempts.entry(if returned { 0 } else { attempt }).or_default() += 1;
        }
        let _ = match attempt {
            1 => source.nack(delivery.receipt, Nack::retry_after(Duration::from_millis(500), "test")).await,
            _ => source.ack(delivery.receipt).await,
        };
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn no_retry_is_lost_when_the_node_is_killed() {
    let count = size(1_000) as usize;
    let kills = if count < 20_000 { 1 } else { 5 };
    let node = Node::start(Options::new()).await;
    let broker = windlass::open(&url(&node.uri())).await.unwrap();
    broker.create_queue("ledger").await.unwrap();
    node.flush().await;
    publish(broker.clone(), "ledger".into(), 0..count as u64).await;

    let ledger = Arc::new(Mutex::new(Received::new()));
    let source = broker.source("ledger").await.unwrap();
    let mut workers = JoinSet::new();
    for _ in 0..WORKERS {
        workers.spawn(work(Arc::clone(&source), Arc::clone(&ledger)));
    }
    let until_received = async |attempt, share| {
        until(&format!("{share} of {count} messages have attempt {attempt}"), async || {
            let ledger = ledger.lock().unwrap();
            ledger.values().filter(|attempts| attempts.contains_key(&attempt)).count() >= share
        })
        .await;
    };
    for kill in 1..=kills {
        until_received(1, count * kill / (kills + 1)).await;
        node.kill().await;
        node.restart().await;
    }
    until_received(2, count).await;
    until("the queue is empty", async || broker.stats("ledger").await.is_ok_and(|stats| stats.ready == 0))
        .await;
    workers.shutdown().await;
    source.close().await.unwrap();

    let ledger = ledger.lock().unwrap();
    assert!(ledger.values().all(|attempts| attempts.keys().eq([&1, &2])), "an attempt was skipped or added");
    let again: usize = ledger.values().flat_map(BTreeMap::values).map(|times| times - 1).sum();
    println!("{count} retries, {kills} killed nodes: 0 lost, {again} deliveries repeated");
    // The broker repeats only what it had not stored when it was killed.
    assert!(again <= kills * (count / 2).min(1_000), "{again} deliveries were repeated");
}
