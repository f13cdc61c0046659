//! The sizes of the file and of its log.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::{join_all, try_join_all};
use futures::{StreamExt, TryStreamExt, stream};
use windlass::Broker;

use crate::support::receive;
use crate::{File, ids, set_up};

const MIB: u64 = 1 << 20;

/// Publishes and acks about this many megabytes. Returns the largest size of the log.
async fn pass_through(file: &File, broker: &Broker, megabytes: u64) -> u64 {
    let (source, body, mut largest) = (broker.source("orders").await.unwrap(), vec![7; 1 << 16], 0);
    for _ in 0..megabytes {
        try_join_all((0..16).map(|_| broker.publish("orders", body.clone()))).await.unwrap();
        let acks =
            stream::iter(0..16).then(|_| receive(&source)).map(|delivery| source.ack(delivery.receipt));
        acks.buffered(16).try_collect::<()>().await.unwrap();
        largest = largest.max(file.size("-wal"));
    }
    source.close().await.unwrap();
    largest
}

#[tokio::test]
async fn the_space_of_acked_messages_is_used_again() {
    let (file, broker) = set_up().await;
    assert!(pass_through(&file, &broker, 60).await < 12 * MIB);
    broker.close().await.unwrap();
    assert!(file.size("") < 3 * MIB && file.size("-wal") == 0, "{} bytes", file.size(""));
}

#[tokio::test]
async fn the_log_stays_short_while_another_broker_scans() {
    let (file, broker) = set_up().await;
    try_join_all((0..2_000).map(|_| broker.publish("orders.dlq", "{}"))).await.unwrap();
    let (other, largest) = (file.open("").await, std::cell::Cell::new(None));
    let scans = async {
        while largest.get().is_none() {
            assert_eq!(ids(&other, "orders.dlq").await.len(), 2_000);
        }
    };
    tokio::join!(scans, async { largest.set(Some(pass_through(&file, &broker, 150).await)) });
    assert!(largest.get().unwrap() < 64 * MIB, "{largest:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_stays_short_with_several_busy_writers() {
    let ((file, _broker), is_long) = (set_up().await, Arc::new(AtomicBool::new(false)));
    let publish = async |_| {
        let broker = file.open("").await;
        let publishes = stream::iter(0..600).map(|_| broker.publish("orders", vec![7; 1 << 16])).buffered(16);
        let look = |()| _ = is_long.fetch_or(file.size("-wal") > 48 * MIB, Ordering::Relaxed);
        publishes.map_ok(look).try_collect::<()>().await.unwrap();
    };
    join_all((0..4).map(publish)).await;
    assert!(!is_long.load(Ordering::Relaxed));
}

#[tokio::test]
async fn the_log_shrinks_when_the_transaction_of_an_application_ends() {
    let (file, broker) = set_up().await;
    let application = file.connect();
    application.execute_batch("BEGIN; SELECT count(*) FROM windlass_queues").unwrap();
    assert!(pass_through(&file, &broker, 20).await > 20 * MIB);
    application.execute_batch("COMMIT").unwrap();
    pass_through(&file, &broker, 20).await;
    assert!(file.size("-wal") < 12 * MIB, "{} bytes", file.size("-wal"));
}
