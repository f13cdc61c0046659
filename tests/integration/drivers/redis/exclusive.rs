//! Claimed queues and subscriptions, whose keys expire with their lease.

use std::sync::Arc;
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use tokio::sync::OnceCell;
use windlass::source::Nack;
use windlass::{Broker, ErrorKind, MessageSource};

use crate::permissions::{rules, user};
use crate::support::redis::cluster;
use crate::support::topic_cases::topic_tests;
use crate::support::{Logs, Proxy, Server, bounded, log_to, receive, until, until_some};
use crate::{ack_next, after, assert_works, plain, run, start, url, with_queue};

const HOUR: Duration = Duration::from_secs(3_600);

async fn shared() -> String {
    static SHARED: OnceCell<Server> = OnceCell::const_new();
    url(SHARED.get_or_init(|| start(&[])).await)
}

topic_tests! {
    shared();
}

async fn keys(redis: &MultiplexedConnection) -> Vec<String> {
    run(redis, "KEYS *").await
}

/// Retries and dead-letters the next message.
async fn fail_twice(source: &Arc<dyn MessageSource>) {
    for nack in [Nack::retry_after(Duration::from_millis(1), "test"), Nack::dead_letter("test")] {
        source.nack(receive(source).await.receipt, nack).await.unwrap();
    }
}

/// Claims `orders`, and subscribes to `news`. Each gets a message.
async fn open_both(broker: &Broker) -> [Arc<dyn MessageSource>; 2] {
    let sources = [broker.claim("orders").await.unwrap(), broker.subscribe("news").await.unwrap()];
    broker.publish("orders", "lamp").await.unwrap();
    broker.broadcast("news", "lamp").await.unwrap();
    sources
}

/// The lease is too long for a renewal to add a missing time limit.
#[tokio::test]
async fn each_key_expires_with_the_lease_and_closing_leaves_none() {
    let (server, redis, _) = after(&[]).await;
    let broker = windlass::open(&format!("{}?lease_ms=600000", url(&server))).await.unwrap();
    let sources = open_both(&broker).await;
    for source in &sources {
        source.nack(receive(source).await.receipt, Nack::retry_after(HOUR, "test")).await.unwrap();
        source.release().await.unwrap();
    }
    for is_delayed in [false, true] {
        if is_delayed {
            run::<()>(&redis, "DEL {orders}.delayed").await;
            broker.publish_after("orders", "lamp", HOUR).await.unwrap();
        }
        let keys = keys(&redis).await;
        assert_eq!(keys.iter().filter(|key| key.ends_with(".delayed")).count(), 2, "{keys:?}");
        for key in keys {
            let left: i64 = run(&redis, &format!("PTTL {key}")).await;
            assert!(left != -1 && left <= 600_001, "{key}: {left}");
        }
    }
    broker.close().await.unwrap();
    assert_eq!(keys(&redis).await, [""; 0]);
}

#[tokio::test]
async fn a_short_outage_loses_nothing_and_a_long_one_leaves_no_key() {
    let ((server, redis, other), logs) = (after(&[]).await, Logs::default());
    let (proxy, _guard) = (Proxy::start(server.port()), log_to(logs.clone()));
    let broker = windlass::open(&format!("redis://127.0.0.1:{}?lease_ms=3000", proxy.port())).await.unwrap();
    let sources = open_both(&broker).await;
    proxy.cut().await;
    for source in &sources {
        let delivery = until_some("the message arrives", async || source.receive().await.ok()).await;
        source.ack(delivery.receipt).await.unwrap();
        source.release().await.unwrap();
    }
    proxy.refuse(true).await;
    proxy.cut().await;
    until("the keys have expired", async || {
        other.broadcast("news", "missed").await.unwrap();
        let _ = other.publish("orders", "missed").await;
        keys(&redis).await.is_empty()
    })
    .await;
    proxy.refuse(false).await;
    until("both queues exist again", async || logs.count("recreated the exclusive queue") == 2).await;
    other.publish("orders", "desk").await.unwrap();
    other.broadcast("news", "desk").await.unwrap();
    for source in &sources {
        assert_eq!(
            until_some("a message", async || source.receive().await.ok()).await.message.body(),
            "desk"
        );
    }
}

/// `DEL` deletes a queue without its owner.
#[tokio::test]
async fn an_ordinary_queue_that_replaces_a_claim_never_expires() {
    let ((server, redis, other), logs) = (after(&[]).await, Logs::default());
    let _guard = log_to(logs.clone());
    let broker = windlass::open(&format!("{}?lease_ms=1500", url(&server))).await.unwrap();
    let owner = broker.claim("orders").await.unwrap();
    let replace =
        "redis.call('DEL', 'orders') redis.call('XGROUP', 'CREATE', 'orders', 'windlass', 0, 'MKSTREAM')";
    redis::cmd("EVAL").arg(replace).arg(0).exec_async(&mut redis.clone()).await.unwrap();
    other.publish_after("orders", "lamp", HOUR).await.unwrap();
    other.source("orders").await.unwrap();
    until("the owner notices", async || logs.count("has missed messages") == 1).await;
    owner.close().await.unwrap();
    for key in ["orders", "{orders}.delayed"] {
        assert_eq!(run::<i64>(&redis, &format!("PTTL {key}")).await, -1, "{key}");
    }
}

#[tokio::test]
async fn an_earlier_source_takes_nothing_from_a_claim() {
    let (server, broker) = with_queue().await;
    let (other, earlier) =
        (windlass::open(&url(&server)).await.unwrap(), broker.source("orders").await.unwrap());
    other.delete_queue("orders").await.unwrap();
    let owner = other.claim("orders").await.unwrap();
    other.publish("orders", "lamp").await.unwrap();
    let error = bounded("the error", earlier.receive()).await.unwrap_err();
    assert!(error.kind() == ErrorKind::AlreadyClaimed && error.is_transient(), "{error}");
    assert_eq!(ack_next(&owner).await.body(), "lamp");
}

#[tokio::test]
async fn the_documented_rules_are_enough_for_topics_and_claims() {
    let ((server, redis, _), logs) = (after(&[]).await, Logs::default());
    let (_guard, topics) = (log_to(logs.clone()), rules("topics"));
    let consumer = user(&server, "consumer", &rules("consume")).await;
    assert_eq!(consumer.claim("orders").await.err().unwrap().kind(), ErrorKind::Refused);
    assert_eq!(keys(&redis).await, [""; 0]);
    let owner = user(&server, "owner", &[rules("consume"), rules("claim"), topics.clone()].join(" ")).await;
    let publisher = user(&server, "publisher", &[rules("broadcast"), topics].join(" ")).await;
    let sources = [owner.claim("orders").await.unwrap(), owner.subscribe("orders").await.unwrap()];
    assert_eq!(consumer.source("orders").await.err().unwrap().kind(), ErrorKind::AlreadyClaimed);
    publisher.publish("orders", "lamp").await.unwrap();
    publisher.broadcast("orders", "lamp").await.unwrap();
    for source in sources {
        fail_twice(&source).await;
        source.close().await.unwrap();
    }
    assert_eq!((keys(&redis).await, logs.count("WARN")), (vec!["{orders}.dlq".into()], 0), "{}", logs.text());
}

#[tokio::test]
async fn topics_and_claims_work_in_a_cluster() {
    let (_ports, servers) = cluster().await;
    let broker = windlass::open(&format!("{}?dead_letter_max_messages=2", url(&servers[0]))).await.unwrap();
    for name in ["a", "b", "c", "{shop}:news"] {
        let mut sources = vec![broker.claim(name).await.unwrap()];
        for _ in 0..2 {
            sources.push(broker.subscribe(name).await.unwrap());
        }
        broker.publish(name, "lamp").await.unwrap();
        broker.broadcast(name, "lamp").await.unwrap();
        for source in sources {
            fail_twice(&source).await;
            source.close().await.unwrap();
        }
        assert_eq!(broker.stats(&format!("{name}.dlq")).await.unwrap().ready, 2, "{name}");
    }
    for server in &servers {
        let keys = keys(&plain(server).await).await;
        // The record of a publish lasts 10 s.
        let is_expected = |key: &String| key.ends_with(".dlq") || key.contains(".delayed.");
        assert!(!keys.is_empty() && keys.iter().all(is_expected), "{keys:?}");
    }
}

#[tokio::test]
async fn no_subscriber_misses_a_confirmed_broadcast_while_its_slot_moves() {
    let (_ports, servers) = cluster().await;
    let broker = windlass::open(&url(&servers[0])).await.unwrap();
    let (old, new) = (plain(&servers[0]).await, plain(&servers[1]).await);
    let sources = [broker.subscribe("orders").await.unwrap(), broker.subscribe("orders").await.unwrap()];
    let slot: u16 = run(&old, "CLUSTER KEYSLOT orders").await;
    let (old_id, new_id): (String, String) =
        (run(&old, "CLUSTER MYID").await, run(&new, "CLUSTER MYID").await);
    let move_key = async |key: &str| {
        run::<()>(&old, &format!("MIGRATE 127.0.0.1 {} {key} 0 60000", servers[1].port())).await;
    };
    run::<()>(&new, &format!("CLUSTER SETSLOT {slot} IMPORTING {old_id}")).await;
    run::<()>(&old, &format!("CLUSTER SETSLOT {slot} MIGRATING {new_id}")).await;
    broker.broadcast("orders", "before").await.unwrap();
    let streams: Vec<String> = run(&old, "ZRANGE {orders}.subscribers 0 -1").await;
    for key in [&streams[0], "{orders}.subscribers"] {
        move_key(key).await;
        let error = broker.broadcast("orders", "refused").await.unwrap_err();
        assert!(error.kind() == ErrorKind::Refused && error.is_transient(), "{error}");
    }
    for key in keys(&old).await {
        move_key(&key).await;
    }
    for redis in [&new, &old] {
        run::<()>(redis, &format!("CLUSTER SETSLOT {slot} NODE {new_id}")).await;
    }
    broker.broadcast("orders", "after").await.unwrap();
    for source in &sources {
        assert_eq!([ack_next(source).await.body(), ack_next(source).await.body()], ["before", "after"]);
    }
}

#[tokio::test]
async fn only_an_exclusive_queue_warns_of_a_policy_for_keys_that_expire() {
    let (server, logs) =
        (start(&["--maxmemory", "1gb", "--maxmemory-policy", "volatile-lru"]).await, Logs::default());
    let _guard = log_to(logs.clone());
    let broker = windlass::open(&url(&server)).await.unwrap();
    assert_works(&broker, "orders").await;
    assert_eq!(logs.count("WARN"), 0, "{}", logs.text());
    broker.subscribe("news").await.unwrap();
    assert_eq!(logs.count("may evict exclusive queues"), 1, "{}", logs.text());
}
