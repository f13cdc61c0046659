//! The sizes of the file and of its log.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::{join_all, try_join_all};
use futures::{StreamExt, TryStreamExt, stream};
use windlass::{Broker, ErrorKind};

use crate::support::ledger::Ledger;
use crate::support::{Logs, is_empty, log_to, receive, sized, until};
use crate::{File, assert_fails, ids, set_up};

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
    assert!(pass_through(&file, &broker, sized(24, 60)).await < 12 * MIB);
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
    tokio::join!(scans, async { largest.set(Some(pass_through(&file, &broker, sized(90, 150)).await)) });
    assert!(largest.get().unwrap() < 64 * MIB, "{largest:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_stays_short_with_several_busy_writers() {
    let ((file, _broker), is_long) = (set_up().await, Arc::new(AtomicBool::new(false)));
    let publish = async |_| {
        let broker = file.open("").await;
        let publishes =
            stream::iter(0..sized(300, 600)).map(|_| broker.publish("orders", vec![7; 1 << 16])).buffered(16);
        let look = |()| _ = is_long.fetch_or(file.size("-wal") > 48 * MIB, Ordering::Relaxed);
        publishes.map_ok(look).try_collect::<()>().await.unwrap();
    };
    join_all((0..4).map(publish)).await;
    assert!(!is_long.load(Ordering::Relaxed));
}

#[tokio::test]
async fn a_log_that_a_transaction_lets_grow_gets_a_warning_and_shrinks_when_that_ends() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (file, broker) = set_up().await;
    let application = file.connect();
    application.execute_batch("BEGIN; SELECT count(*) FROM windlass_queues").unwrap();
    assert!(pass_through(&file, &broker, 90).await > 90 * MIB);
    assert!(logs.count("another connection has a long-running transaction") > 0, "{}", logs.text());
    application.execute_batch("COMMIT").unwrap();
    until("the log is short", async || file.size("-wal") <= 8 * MIB).await;
}

#[tokio::test]
async fn an_idle_broker_runs_the_checkpoints_of_an_application() {
    let (file, first) = set_up().await;
    first.close().await.unwrap();
    let (application, _idle) = (file.connect(), file.open("").await);
    application.execute_batch("PRAGMA wal_autocheckpoint = 0").unwrap();
    for _ in 0..2 {
        let publish = "INSERT INTO windlass_publish (queue, body) VALUES ('orders', zeroblob(12000000))";
        application.execute_batch(publish).unwrap();
        until("the log is short", async || file.size("-wal") <= 8 * MIB).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the next test"]
async fn child_that_fills_its_volume() {
    let broker = windlass::open("sqlite://queue.db").await.unwrap();
    broker.create_queue("orders").await.unwrap();
    for size in [10_000, 100, 10_000] {
        let publishes = stream::iter(0..).map(|number| broker.publish("orders", format!("{number:size$}")));
        let mut refused = publishes.buffered(64).filter(|result| std::future::ready(result.is_err()));
        assert_fails(refused.next().await.unwrap(), ErrorKind::Refused, "the disk is full");
        drop(refused);
        assert!(broker.stats("orders").await.unwrap().ready > 1_000);
        let consumer = Ledger::default().consume(&broker, "orders").await;
        until("the queue is empty", || is_empty(&broker, "orders")).await;
        consumer.stop().await;
    }
}

#[tokio::test]
#[ignore = "mounts a volume, which needs user namespaces; `tests/run long` runs it"]
async fn a_queue_that_has_filled_its_volume_can_be_emptied() {
    let (file, mut child) = (File::new(), tokio::process::Command::new("unshare"));
    child.args([
        "--map-root-user",
        "--mount",
        "sh",
        "-c",
        r#"mount -t tmpfs -o size=40m none "$0" && cd "$0" && "$@""#,
    ]);
    child.arg(file.folder()).arg(std::env::current_exe().unwrap());
    let output =
        child.args(["--exact", "--ignored", "space::child_that_fills_its_volume"]).output().await.unwrap();
    assert!(String::from_utf8_lossy(&output.stdout).contains(" 1 passed"), "{output:?}");
}
