//! Processes that share a file, and are killed.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures::future::join_all;
use futures::{StreamExt, stream};
use windlass::codec::Raw;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::set_up;
use crate::support::child::{Child, arguments, send};
use crate::support::ledger::Ledger;
use crate::support::sized;
#[cfg(target_os = "linux")]
use crate::support::until;

/// Publishes numbers, and handles those of all processes. Reports each confirmed and each handled one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the next test"]
async fn child_that_publishes_and_consumes() {
    let [url, first] = arguments().try_into().unwrap();
    let broker = windlass::open(&format!("{url}?lease_ms=1000")).await.unwrap();
    let handle = async |body: Bytes, _: Context| {
        send(&format!("handled {}", std::str::from_utf8(&body).unwrap().trim()));
        Ok::<_, HandlerError>(())
    };
    let source = broker.source("orders").await.unwrap();
    let _consumer = QueueConsumer::with_codec(source, Raw, handle).max_concurrent(16).start().unwrap();
    // Large enough for many checkpoints.
    let publish = async |number: u64| {
        broker.publish("orders", format!("{number:2000}")).await.unwrap();
        send(&format!("confirmed {number}"));
    };
    stream::iter(first.parse().unwrap()..).for_each_concurrent(32, publish).await;
}

/// `WINDLASS_KILLS` sets the number of kills.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn four_processes_that_are_killed_again_and_again_lose_no_message() {
    let kills: u64 = std::env::var("WINDLASS_KILLS").map_or(sized(16, 40), |kills| kills.parse().unwrap());
    let ((file, broker), ledger) = (set_up().await, Ledger::default());
    // Some restarts must recover the log.
    broker.close().await.unwrap();
    let restart = async |process: u64| {
        let mut confirmed = BTreeSet::new();
        for life in (process..kills).step_by(4) {
            let first = (life * 1_000_000).to_string();
            let mut child =
                Child::start("processes::child_that_publishes_and_consumes", &[&file.url(), &first]);
            let mut lines_left = 1 + life * 37 % 600;
            while let Some(line) = child.receive().await {
                match line.split_once(' ').unwrap() {
                    ("confirmed", number) => _ = confirmed.insert(number.parse().unwrap()),
                    (_, number) => ledger.add(number.parse().unwrap()),
                }
                if lines_left == 1 {
                    child.kill().await;
                }
                lines_left = lines_left.saturating_sub(1);
            }
            assert_eq!(lines_left, 0, "the process has ended by itself");
        }
        confirmed
    };
    let confirmed = join_all((0..4).map(restart)).await.into_iter().flatten().collect();
    let broker = file.open("").await;
    let consumer = ledger.consume(&broker, "orders").await;
    ledger.check(&format!("{kills} kills"), &broker, "orders", &confirmed).await;
    consumer.stop().await;
    assert_eq!(file.select::<String>("PRAGMA integrity_check"), "ok");
}

#[cfg(target_os = "linux")]
#[tokio::test]
#[ignore = "started by the next test"]
async fn child_that_counts_its_threads() {
    let threads = || std::fs::read_dir("/proc/self/task").unwrap().count();
    let (file, before) = (crate::File::new(), threads());
    for is_closed in [true, false] {
        let broker = file.open("").await;
        broker.create_queue("orders").await.unwrap();
        let source = broker.source("orders").await.unwrap();
        tokio::select! {
            received = source.receive() => panic!("{received:?}"),
            () = until("the log is watched", async || threads() == before + 2) => {}
        }
        if is_closed {
            broker.close().await.unwrap();
            until("closing has ended the threads", async || threads() == before).await;
        }
        drop((source, broker));
        until("the threads have ended", async || threads() == before).await;
    }
    send("done");
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_closed_or_dropped_broker_leaves_no_thread() {
    let mut child = Child::start("processes::child_that_counts_its_threads", &[]);
    assert_eq!(child.receive().await.as_deref(), Some("done"));
    child.stop().await;
}
