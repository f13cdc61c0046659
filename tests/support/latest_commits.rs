//! Checks that `latest_only` loses no update: each key runs after its last commit, despite rollbacks and kills.
//!
//! Each commit raises the version of an item, and publishes its key. A consumer reports the version that it then reads.

use std::cell::{Cell, RefCell};

use futures::future::join_all;
use tokio_util::sync::CancellationToken;
use windlass::Broker;
use windlass::source::Delivery;

use super::child::{self, Child};
use super::sizes::sized;
use super::wait::{is_empty, until};

pub const QUEUE: &str = "index";
pub const PUBLISHERS: usize = 8;

pub fn keys() -> usize {
    sized(60, 1_000)
}

/// Lets all publishers change each key at about the same time. Returns the number of commits for each key.
///
/// `change` gets a publisher, a key, and false for a rollback.
pub async fn change_each_key<P>(
    publishers: &[P; PUBLISHERS],
    change: impl AsyncFn(&P, usize, bool),
) -> Vec<i64> {
    let commits = RefCell::new(vec![0; keys()]);
    let runs = publishers.iter().enumerate().map(async |(place, publisher)| {
        for key in 0..keys() {
            let is_committed = !(key + place).is_multiple_of(10);
            change(publisher, key, is_committed).await;
            commits.borrow_mut()[key] += i64::from(is_committed);
        }
    });
    join_all(runs).await;
    commits.take()
}

/// Runs `changes` beside two consumer processes, which are killed again and again.
///
/// The binary calls [`consume_as_child`] in its test `latest::child_that_reads_versions`.
pub async fn assert_each_key_runs_last(broker: &Broker, url: &str, changes: impl Future<Output = Vec<i64>>) {
    let versions = RefCell::new(vec![0; keys()]);
    let kills = Cell::new(0);
    let end = CancellationToken::new();
    let consumers = (0..2).map(async |_| {
        while !end.is_cancelled() {
            let mut child = Child::start("latest::child_that_reads_versions", &[url]);
            for _ in 0..keys() / 4 {
                let Some(line) = end.run_until_cancelled(child.receive()).await else { break };
                record(&mut versions.borrow_mut(), &line.expect("the consumer runs until it is killed"));
            }
            kills.set(kills.get() + u32::from(!end.is_cancelled()));
            child.kill().await;
            while let Some(line) = child.receive().await {
                record(&mut versions.borrow_mut(), &line);
            }
        }
    });
    let publishers = async {
        let commits = changes.await;
        until("the queue is empty", || is_empty(broker, QUEUE)).await;
        end.cancel();
        commits
    };
    let (commits, _) = tokio::join!(publishers, join_all(consumers));
    assert_eq!(versions.take(), commits);
    assert!(kills.get() > 0);
}

fn record(versions: &mut [i64], line: &str) {
    let (key, version) = line.split_once(' ').unwrap();
    let highest = &mut versions[key.parse::<usize>().unwrap()];
    *highest = version.parse::<i64>().unwrap().max(*highest);
}

/// Reports the version of each key that it receives, until the process is killed. `url` must have a short lease.
pub async fn consume_as_child(url: &str, read_version: impl AsyncFn(i64) -> i64) {
    let source = windlass::open(url).await.unwrap().source(QUEUE).await.unwrap();
    let workers = (0..4).map(async |_| {
        loop {
            let Delivery { message, receipt } = source.receive().await.unwrap();
            let key = message.key().unwrap().parse().unwrap();
            child::send(&format!("{key} {}", read_version(key).await));
            // On a busy machine, the short lease can end. The message then runs again.
            if let Err(error) = source.ack(receipt).await {
                assert_eq!(error.kind(), windlass::ErrorKind::Stale, "{error}");
            }
        }
    });
    tokio::select! {
        _ = join_all(workers) => {}
        () = child::stop_signal() => {}
    }
}
