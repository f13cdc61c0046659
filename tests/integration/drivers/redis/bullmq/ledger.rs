//! Ledgers of all messages, while servers and processes are killed.

use windlass::Broker;

use crate::support::child::arguments;
use crate::support::ledger::handle_as_child;
use crate::support::outages::{survive_a_freeze, survive_a_killed_consumer, survive_kills};
use crate::{start, url};

async fn open(url: &str) -> Broker {
    windlass::open(&format!("{url}?lease_ms=5000")).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_server_loses_no_message() {
    let server = start(&[]).await;
    survive_kills(&server, open(&url(&server)).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_frozen_server_loses_no_message() {
    let server = start(&[]).await;
    survive_a_freeze(&server, open(&url(&server)).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the next test"]
async fn child_that_consumes() {
    let [url, queue, count] = arguments().try_into().unwrap();
    handle_as_child(open(&url).await, &queue, count.parse().unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_consumer_loses_no_message() {
    let server = start(&[]).await;
    survive_a_killed_consumer(&url(&server), open(&url(&server)).await).await;
}
