//! Messages that leave a queue without an ack, or stay in it without a consumer. They must not look like progress.

use std::time::Duration;

use windlass::dead_letters::DeadLetters;
use windlass::overview::{Overview, QueueStatus, StuckReason, Verdict};
use windlass::source::Nack;

use crate::sites::{Site, numbered};
use crate::support::redis::{plain, run};
use crate::support::{bounded, receive, until};

/// Takes a step before each count, until the status has rates.
async fn measure(site: &Site, step: impl AsyncFn()) -> QueueStatus {
    let mut watch = Overview::new(&site.broker).queues(["orders"]).watch();
    bounded("the rates are known", async {
        loop {
            step().await;
            let status = watch.read().await.unwrap().remove(0);
            if status.flow.is_some() {
                return status;
            }
            site.broker.clock().sleep(Duration::from_millis(100)).await;
        }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn trimmed_entries_are_not_out() {
    let site = Site::redis().await;
    site.fill("orders", numbered(2)).await;
    let redis = plain(site.server.as_ref().unwrap()).await;
    let status = measure(&site, async || run(&redis, "XADD orders MAXLEN 2 * body 1").await).await;
    let flow = status.flow.unwrap();
    assert!(
        flow.in_per_second > 0.0 && flow.out_per_second == 0.0 && status.verdict != Verdict::Moving,
        "{status:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn dropped_duplicates_hide_no_missing_worker() {
    let site = Site::bullmq().await;
    site.fill("orders", numbered(1)).await;
    site.status_until("orders", "it has waited", |status| status["oldest_seconds"].as_u64() > Some(3)).await;
    // This is all that a duplicate changes, besides its event.
    let redis = plain(site.server.as_ref().unwrap()).await;
    let status = measure(&site, async || run(&redis, "INCR bull:orders:id").await).await;
    assert_eq!((status.stuck, status.flow.unwrap().out_per_second), (Some(StuckReason::NoConsumer), 0.0));
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_that_are_deleted_at_once_are_no_acks() {
    for site in [Site::postgres().await, Site::sqlite().await, Site::redis().await] {
        site.broker.create_queue("orders").await.unwrap();
        let source = site.broker.source("orders").await.unwrap();
        let fail = async || {
            site.broker.publish("orders", "{}").await.unwrap();
            source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
            DeadLetters::new(&site.broker, "orders").cause("test").purge().await.unwrap();
        };
        until("they are counted", async || {
            let status = measure(&site, &fail).await;
            assert_ne!(status.verdict, Verdict::Moving);
            status.flow.unwrap().dead_per_second > Some(0.0)
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_messages_of_a_killed_redis_consumer_are_ready_for_each_tool() {
    let site = Site::redis().await;
    site.fill("orders", numbered(3)).await;
    // The name of a consumer is its lease.
    run::<()>(&plain(site.server.as_ref().unwrap()).await, "XREADGROUP GROUP windlass 1000 STREAMS orders >")
        .await;
    site.status_until("orders", "they are ready", |status| status["ready"] == 3 && status["in_flight"] == 0)
        .await;
    site.program.run("messages list orders --in-flight").await.expect(0, &["no messages in flight"]);
    assert_eq!(site.program.json("empty orders --yes").await["deleted"], 3);
}
