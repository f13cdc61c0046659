//! Members whose coordinator is unreachable or slow, closes idle connections, or sends an unknown error code.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use windlass::clock::{SystemClock, within};
use windlass::{Broker, ConsumerHandle, Context, HandlerError, MessageSource, QueueConsumer};

use crate::ack_numbers;
use crate::gate::Gate;
use crate::secured::{ROOT, Secured, ack_after_outage};
use crate::support::{Logs, bounded, log_to, receive, until};

/// Both have a session of 10 s.
const CLASSIC: &str = "session.timeout.ms=10000";
const NEW_PROTOCOL: &str = "group.protocol=consumer";

/// Opens a queue with the record `0` through a gate. The listener, the queue and the group have one name.
async fn open(
    name: &str,
    parameters: &str,
    partitions: i32,
) -> (Broker, Arc<dyn MessageSource>, &'static Gate) {
    let secured = Secured::shared().await;
    secured.kafka.queue(name, partitions).await.publish(name, "0").await.unwrap();
    let broker =
        windlass::open(&secured.url(name, ROOT, &format!("group={name}&{parameters}"))).await.unwrap();
    let source = broker.source(name).await.unwrap();
    (broker, source, secured.gate(name))
}

/// Starts a consumer whose handlers run until they are cancelled, and returns their contexts.
fn hang(source: Arc<dyn MessageSource>) -> (ConsumerHandle, mpsc::Receiver<Context>) {
    let (started, starts) = mpsc::channel(9);
    let handler = move |_: u64, context: Context| {
        started.try_send(context.clone()).unwrap();
        async move {
            context.cancellation().cancelled().await;
            Ok::<_, HandlerError>(())
        }
    };
    (QueueConsumer::new(source, handler).start().unwrap(), starts)
}

async fn expect_cancellation(call: &Context, seconds: u64) {
    let cancelled = within(&SystemClock, Duration::from_secs(seconds), call.cancellation().cancelled()).await;
    assert!(cancelled.is_some(), "the handler runs on without a session");
}

async fn cut_off(name: &str, parameters: &str, partitions: i32) {
    let (broker, source, gate) = open(name, parameters, partitions).await;
    let (_consumer, mut starts) = hang(source);
    let call = bounded("the handler starts", starts.recv()).await.unwrap();
    gate.block_groups(true);
    let direct = Secured::shared().await.kafka.open(&format!("{name}&{parameters}")).await;
    let other = direct.source(name).await.unwrap();
    ack_numbers(&other, [0]).await;
    expect_cancellation(&call, 5).await;

    other.close().await.unwrap();
    broker.publish(name, "1").await.unwrap();
    gate.block_groups(false);
    assert_eq!(bounded("the member returns", starts.recv()).await.unwrap().message().body(), "1");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_cut_off_stops_with_the_new_protocol() {
    cut_off("cutnew", NEW_PROTOCOL, 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn a_member_that_is_cut_off_stops_with_both_protocols_and_any_number_of_partitions() {
    tokio::join!(
        cut_off("cutone", CLASSIC, 1),
        cut_off("cutmany", CLASSIC, 4),
        cut_off("cutmanynew", NEW_PROTOCOL, 4)
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn a_member_that_is_cut_off_in_a_rebalance_stops() {
    let (broker, source, gate) = open("cutjoin", CLASSIC, 1).await;
    broker.create_queue("cutjoin-other").await.unwrap();
    broker.publish("cutjoin-other", "0").await.unwrap();
    let other = broker.source("cutjoin-other").await.unwrap();
    ack_numbers(&other, [0]).await;
    let (_consumer, mut starts) = hang(source);
    let call = bounded("the handler starts", starts.recv()).await.unwrap();
    let proxy = Secured::shared().await.proxy("cutjoin");
    gate.block_groups(true);
    proxy.refuse(true).await;
    drop(other); // starts the rebalance
    expect_cancellation(&call, 25).await;
    gate.block_groups(false);
    proxy.refuse(false).await;
    assert_eq!(bounded("the member returns", starts.recv()).await.unwrap().message().body(), "0");
}

async fn commit_slowly(name: &str, parameters: &str) {
    let (_broker, source, gate) = open(name, parameters, 1).await;
    let delivery = receive(&source).await;
    gate.delay_commits(Duration::from_millis(3_100));
    source.ack(delivery.receipt).await.unwrap();
    source.release().await.unwrap();
    source.close().await.unwrap();
    assert_eq!(Secured::shared().await.kafka.committed(name, name, 0).await, Some((1, String::new())));
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_that_take_three_seconds_succeed_with_both_protocols() {
    tokio::join!(commit_slowly("lagging", CLASSIC), commit_slowly("laggingnew", NEW_PROTOCOL));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn a_member_adapts_to_commits_that_take_five_seconds() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (broker, source, gate) = open("crawling", "group.protocol=classic", 1).await;
    gate.delay_commits(Duration::from_secs(5));
    ack_numbers(&source, [0]).await;
    until("the member adapts", async || logs.count("with a longer request timeout") > 0).await;
    broker.publish("crawling", "1").await.unwrap();
    until("the record arrives", async || ack_after_outage(&source).await == "1").await;
    until("a commit succeeds", async || source.release().await.is_ok()).await;
    assert_eq!(broker.stats("crawling").await.unwrap().ready, 0);
}

#[tokio::test]
async fn idle_connections_that_the_broker_closes_cause_no_warning() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    Secured::shared().await.gate("idle").close_idle_after(Duration::from_secs(3));
    let (broker, source, gate) = open("idle", CLASSIC, 1).await;
    tokio::join!(ack_numbers(&source, 0..2), async {
        until("connections are closed", async || gate.closed_as_idle() >= 6).await;
        broker.publish("idle", "1").await.unwrap();
    });
    source.close().await.unwrap();
    assert_eq!(logs.text().lines().find(|line| line.starts_with("WARN")), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_error_code_of_a_newer_broker_is_an_ordinary_error() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    Secured::shared().await.gate("newer").fail_commits(Some(30_000));
    let (_broker, source, gate) = open("newer", CLASSIC, 1).await;
    ack_numbers(&source, [0]).await;
    until("a commit fails", async || logs.count("cannot commit") > 0).await;
    gate.fail_commits(None);
    source.close().await.unwrap();
}
