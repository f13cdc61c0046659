//! Idle sources: their cost, and the events that they notice.
//!
//! A source that misses an event fetches after 5 minutes, which is longer than the tests wait.

use std::time::Duration;

use futures::future::join_all;
use windlass::ErrorKind;
use windlass::clock::{Clock, SystemClock};
use windlass::source::Nack;

use crate::support::{bounded, receive, until};
use crate::traffic::{assert_cheap, is_punctual, start_waiting};
use crate::{Shop, plain, run, url, with_queue};

with_both_versions!(node_wakes_an_idle_source);

#[tokio::test]
async fn an_idle_source_costs_at_most_one_command_per_second() {
    let cases = [
        ("orders", &[][..]),
        ("orders", &["ZADD bull:orders:delayed 1e17 1"]),
        ("orders", &["HSET bull:orders:meta paused 1", "LPUSH bull:orders:wait 1"]),
        ("orders", &["SET bull:orders:1:lock token PX 600000", "LPUSH bull:orders:active 1"]),
        ("orders.dlq", &[]),
    ];
    join_all(cases.map(async |(name, commands)| {
        let (server, broker) = with_queue().await;
        for command in commands {
            run::<()>(&plain(&server).await, command).await;
        }
        assert_cheap(&format!("{name} {commands:?}"), &server, &broker.source(name).await.unwrap()).await;
    }))
    .await;
}

async fn node_wakes_an_idle_source(mut shop: Shop) {
    let source = shop.source().await;
    for (prepare, wake) in [
        ("", "await kept.queue.add('job', {})"),
        ("", "await kept.queue.add('job', {}, { delay: 100 })"),
        ("kept.job = await kept.queue.add('job', {}, { delay: 3600000 })", "await kept.job.promote()"),
        ("kept.job = await kept.queue.add('job', {}, { delay: 3600000 })", "await kept.job.changeDelay(100)"),
        ("await kept.queue.pause(); await kept.queue.add('job', {})", "await kept.queue.resume()"),
    ] {
        shop.node.run(prepare).await;
        let receiving = start_waiting(&shop.server, &source).await;
        shop.node.run(wake).await;
        source.ack(receiving.await.unwrap().receipt).await.unwrap();
    }
}

#[tokio::test]
async fn the_retry_of_a_source_that_has_stopped_is_on_time() {
    let (server, broker) = with_queue().await;
    until("a retry is on time", async || {
        broker.publish("orders", "{}").await.unwrap();
        let other = broker.source("orders").await.unwrap();
        let receipt = receive(&other).await.receipt;
        other.release().await.unwrap();
        is_punctual(&server, broker.source("orders").await.unwrap(), async |delay| {
            other.nack(receipt, Nack::retry_after(delay, "test")).await.unwrap();
            other.close().await.unwrap();
        })
        .await
    })
    .await;
}

/// From Redis 7.2 on, an event that is trimmed at once wakes no reader.
#[tokio::test]
async fn a_delayed_job_without_an_event_is_found_and_soon_if_the_queue_keeps_none() {
    let cases = [(0, 2), (10_000, 60)].map(async |(kept, seconds)| {
        let (server, broker) = with_queue().await;
        let (source, redis) = (broker.source("orders").await.unwrap(), plain(&server).await);
        run::<()>(&redis, &format!("HSET bull:orders:meta opts.maxLenEvents {kept}")).await;
        until("the job is found in time", async || {
            let (receiving, start) = (start_waiting(&server, &source).await, SystemClock.now());
            run::<()>(&redis, "HSET bull:orders:1 name job data {}").await;
            run::<()>(&redis, "ZADD bull:orders:delayed 4096 1").await;
            source.ack(receiving.await.unwrap().receipt).await.unwrap();
            SystemClock.now() - start < Duration::from_secs(seconds)
        })
        .await;
    });
    join_all(cases).await;
}

#[tokio::test]
async fn an_idle_source_takes_over_when_a_shorter_lock_ends() {
    let (server, _) = with_queue().await;
    let broker = windlass::open(&format!("{}?lease_ms=600000", url(&server))).await.unwrap();
    let redis = plain(&server).await;
    for command in [
        "HSET bull:orders:1 name job data {}",
        "SET bull:orders:1:lock token PX 1000",
        "LPUSH bull:orders:active 1",
    ] {
        run::<()>(&redis, command).await;
    }
    assert_eq!(receive(&broker.source("orders").await.unwrap()).await.message.unsettled_deliveries(), 1);
}

#[tokio::test]
async fn a_failed_job_wakes_an_idle_source_of_dead_letters() {
    let (server, broker) = with_queue().await;
    let receiving = start_waiting(&server, &broker.source("orders.dlq").await.unwrap()).await;
    broker.publish("orders", "7").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!(receiving.await.unwrap().message.body(), "7");
}

#[tokio::test]
async fn changes_without_an_event_are_noticed() {
    let deleted = ["orders", "orders.dlq"].map(async |name| {
        let (server, broker) = with_queue().await;
        let source = broker.source(name).await.unwrap();
        start_waiting(&server, &source).await.abort();
        broker.delete_queue("orders").await.unwrap();
        assert_eq!(bounded("the error", source.receive()).await.unwrap_err().kind(), ErrorKind::NotFound);
    });
    let raised = async {
        let (server, broker) = with_queue().await;
        let redis = plain(&server).await;
        run::<()>(&redis, "HSET bull:orders:meta concurrency 0").await;
        broker.publish("orders", "{}").await.unwrap();
        let receiving = start_waiting(&server, &broker.source("orders").await.unwrap()).await;
        run::<()>(&redis, "HSET bull:orders:meta concurrency 1").await;
        assert_eq!(receiving.await.unwrap().message.body(), "{}");
    };
    tokio::join!(join_all(deleted), raised);
}
