//! Idle sources: their cost, and the events that they notice.
//!
//! A source that misses an event fetches after 5 minutes, which is longer than the tests wait.

use std::time::Duration;

use futures::future::join_all;
use redis::cmd;
use windlass::ErrorKind;
use windlass::clock::{Clock, SystemClock};
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;

use crate::permissions::{rules, user};
use crate::support::stored::nack_next;
use crate::support::{bounded, receive, until};
use crate::traffic::{assert_cheap, calls, is_punctual, start_waiting};
use crate::{ack_next, after, fail_in_each_way, group, plain, run, url, with_queue};

const HOUR: Duration = Duration::from_secs(3_600);

#[tokio::test]
async fn an_idle_source_costs_at_most_one_command_per_second() {
    let cases = ["empty", "used", "delayed", "in flight", "second group"].map(async |case| {
        let (server, broker) = with_queue().await;
        let options = group(if case == "second group" { "billing" } else { "windlass" });
        if case != "empty" {
            broker.publish("orders", "lamp").await.unwrap();
        }
        match case {
            "used" | "second group" => drop(fail_in_each_way(&broker, "orders", &options).await),
            "delayed" => drop(nack_next(&broker, "orders", Nack::retry_after(HOUR, "test")).await),
            "in flight" => {
                run(&plain(&server).await, "XREADGROUP GROUP windlass 600000 STREAMS orders >").await
            }
            _ => {}
        }
        assert_cheap(case, &server, &broker.source_with("orders", &options).await.unwrap()).await;
    });
    join_all(cases).await;
}

#[tokio::test]
async fn entries_and_redriven_messages_wake_an_idle_source() {
    let (server, redis, broker) = after(&["XGROUP CREATE orders billing 0 MKSTREAM"]).await;
    let source = broker.source_with("orders", &group("billing")).await.unwrap();
    let receiving = start_waiting(&server, &source).await;
    run::<()>(&redis, "XADD orders * body lamp").await;
    source.nack(receiving.await.unwrap().receipt, Nack::dead_letter("test")).await.unwrap();
    // The first redrive creates the stream of the retries.
    for _ in 0..2 {
        let receiving = start_waiting(&server, &source).await;
        DeadLetters::new(&broker, "orders").options(group("billing")).redrive().await.unwrap();
        source.nack(receiving.await.unwrap().receipt, Nack::dead_letter("test")).await.unwrap();
    }
}

#[tokio::test]
async fn the_delays_of_a_process_that_has_stopped_end_on_time() {
    for options in [group("windlass"), group("billing")] {
        let (server, broker) = with_queue().await;
        broker.publish_after("orders", "later", HOUR).await.unwrap();
        let open = async || broker.source_with("orders", &options).await.unwrap();
        until("a delayed message is on time", async || {
            let other = user(&server, "publisher", &[rules("publish"), rules("delay")].join(" ")).await;
            is_punctual(&server, open().await, async |delay| {
                other.publish_after("orders", "lamp", delay).await.unwrap();
                other.close().await.unwrap();
            })
            .await
        })
        .await;
        until("a retry is on time", async || {
            broker.publish("orders", "lamp").await.unwrap();
            let other = user(&server, "consumer", &rules("consume")).await;
            let other = other.source_with("orders", &options).await.unwrap();
            let receipt = receive(&other).await.receipt;
            other.release().await.unwrap();
            is_punctual(&server, open().await, async |delay| {
                other.nack(receipt, Nack::retry_after(delay, "test")).await.unwrap();
                other.close().await.unwrap();
            })
            .await
        })
        .await;
    }
}

/// Released versions only add the message to its sorted set.
#[tokio::test]
async fn a_delayed_message_without_a_signal_is_found() {
    let cases = ["delayed", "delayed@windlass"].into_iter().flat_map(|key| [(key, false), (key, true)]);
    join_all(cases.map(async |(key, has_later)| {
        let (server, broker) = with_queue().await;
        if has_later {
            broker.publish_after("orders", "later", HOUR).await.unwrap();
        }
        let receiving = start_waiting(&server, &broker.source("orders").await.unwrap()).await;
        let mut add = cmd("ZADD");
        add.arg(format!("{{orders}}.{key}")).arg(1).arg(b"\x92\xa31-0\x81\xa4body\xa4lamp");
        add.exec_async(&mut plain(&server).await).await.unwrap();
        assert_eq!(receiving.await.unwrap().message.body(), "lamp");
    }))
    .await;
}

#[tokio::test]
async fn a_delayed_message_behind_one_without_a_signal_is_on_time() {
    let (server, broker) = with_queue().await;
    let silent = user(&server, "silent", "+@all -xadd").await;
    until("the delay ends on time", async || {
        let is_on_time = is_punctual(&server, broker.source("orders").await.unwrap(), async |delay| {
            silent.publish_after("orders", "first", delay).await.unwrap();
            broker.publish_after("orders", "second", delay + Duration::from_millis(5)).await.unwrap();
        });
        let is_on_time = is_on_time.await;
        let other = broker.source("orders").await.unwrap();
        ack_next(&other).await;
        other.close().await.unwrap();
        is_on_time
    })
    .await;
}

#[tokio::test]
async fn a_source_that_may_not_trim_receives_after_a_rest() {
    let (server, broker) = with_queue().await;
    run::<()>(&plain(&server).await, "SET {orders}.trim yes").await;
    let source = user(&server, "consumer", "+@all -xtrim").await.source("orders").await.unwrap();
    let receiving = start_waiting(&server, &source).await;
    broker.publish("orders", "lamp").await.unwrap();
    assert_eq!(receiving.await.unwrap().message.body(), "lamp");
}

#[tokio::test]
async fn no_signal_stays() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    let lifetime = async || run::<i64>(&redis, "PTTL {orders}.delayed.signal").await;
    let publisher = user(&server, "publisher", &[rules("publish"), rules("delay")].join(" ")).await;
    publisher.publish_after("orders", "lamp", Duration::from_millis(1)).await.unwrap();
    assert_eq!(lifetime().await, -1, "this user cannot let it expire");
    ack_next(&user(&server, "consumer", &rules("consume")).await.source("orders").await.unwrap()).await;
    assert_eq!(lifetime().await, -2);

    broker.publish_after("orders", "first", HOUR).await.unwrap();
    assert_ne!(lifetime().await, -1);
    let signals = calls(&redis, "xadd").await;
    broker.publish_after("orders", "second", 2 * HOUR).await.unwrap();
    assert_eq!(calls(&redis, "xadd").await, signals);
    broker.delete_queue("orders").await.unwrap();
    assert_eq!(lifetime().await, -2);
}

#[tokio::test]
async fn an_idle_source_takes_over_from_a_crashed_consumer_with_a_shorter_lease() {
    let cases = ["orders", "{orders}.retries@windlass"].map(async |key| {
        let (server, _) = with_queue().await;
        let broker = windlass::open(&format!("{}?lease_ms=600000", url(&server))).await.unwrap();
        let receiving = start_waiting(&server, &broker.source("orders").await.unwrap()).await;
        let crash = "redis.pcall('XGROUP', 'CREATE', KEYS[1], 'windlass', 0, 'MKSTREAM')
            redis.call('XADD', KEYS[1], '*', 'body', 'lamp')
            redis.call('XREADGROUP', 'GROUP', 'windlass', 1500, 'STREAMS', KEYS[1], '>')";
        cmd("EVAL").arg(crash).arg(1).arg(key).exec_async(&mut plain(&server).await).await.unwrap();
        assert_eq!(receiving.await.unwrap().message.unsettled_deliveries(), 1);
    });
    join_all(cases).await;
}

#[tokio::test]
async fn an_idle_source_notices_a_deleted_queue_and_a_lost_connection() {
    let (server, broker) = with_queue().await;
    let (source, redis) = (broker.source("orders").await.unwrap(), plain(&server).await);
    let receiving = start_waiting(&server, &source).await;
    run::<u32>(&redis, "CLIENT KILL TYPE normal").await;
    run::<()>(&redis, "XADD orders * body lamp").await;
    source.ack(receiving.await.unwrap().receipt).await.unwrap();

    start_waiting(&server, &source).await.abort();
    run::<()>(&redis, "DEL orders").await;
    assert_eq!(bounded("the error", source.receive()).await.unwrap_err().kind(), ErrorKind::NotFound);
}

/// The server stays blocked when a release interrupts the wait.
#[tokio::test]
async fn a_source_pauses_resumes_and_closes_without_waiting_for_its_read() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    until("all steps take less time than one read", async || {
        let (source, start) = (broker.source("orders").await.unwrap(), SystemClock.now());
        for _ in 0..3 {
            let fetches = calls(&redis, "eval").await;
            let receiving = start_waiting(&server, &source).await;
            until("the source has fetched", async || calls(&redis, "eval").await > fetches).await;
            receiving.abort();
            receiving.await.unwrap_err();
            source.release().await.unwrap();
        }
        let receiving = start_waiting(&server, &source).await;
        broker.publish("orders", "lamp").await.unwrap();
        source.ack(receiving.await.unwrap().receipt).await.unwrap();
        start_waiting(&server, &source).await.abort();
        source.close().await.unwrap();
        until("no read is left", async || {
            run::<String>(&redis, "INFO clients").await.contains("blocked_clients:0")
        })
        .await;
        SystemClock.now() - start < Duration::from_secs(4)
    })
    .await;
}

#[tokio::test]
async fn a_source_that_may_not_block_polls() {
    let (server, broker) = with_queue().await;
    let source = user(&server, "consumer", "+@all -xread").await.source("orders").await.unwrap();
    let redis = plain(&server).await;
    let publish = async {
        until("the source has fetched twice", async || calls(&redis, "set").await > 2).await;
        broker.publish("orders", "lamp").await.unwrap();
    };
    tokio::join!(ack_next(&source), publish);
}
