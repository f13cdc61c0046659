//! `publish_once`: its sorted set, its permissions, and a cluster.

use std::time::Duration;

use futures::future::join_all;
use windlass::broker::{Once, Published};
use windlass::{Broker, ErrorKind, Result};

use crate::broker::connect;
use crate::permissions::{rules, user};
use crate::support::once_cases::{self, HOUR, once_tests, replicas_publish_one_message};
use crate::support::redis::cluster;
use crate::support::{Direction, Proxy, bounded, until};
use crate::{plain, run, url, with_queue};

once_tests! { connect(); }

async fn publish(broker: &Broker, key: &str) -> Result<Published> {
    broker.publish_once("orders", "lamp", Once::new(key, HOUR)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_publish_one_message_in_a_cluster() {
    let (_ports, servers) = cluster().await;
    let replicas =
        join_all(servers.iter().map(async |server| windlass::open(&url(server)).await.unwrap())).await;
    for name in ["plain", "{shop}:tagged"] {
        replicas_publish_one_message(name, &replicas).await;
    }
    once_cases::a_key_and_a_delay_give_one_job(&replicas[0]).await;
    once_cases::deleting_a_queue_frees_its_keys(&replicas[0]).await;
}

#[tokio::test]
async fn new_keys_remove_expired_ones_and_the_set_ends_with_its_last_key() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    broker.publish_once("orders", "lamp", Once::new("short", Duration::from_millis(50))).await.unwrap();
    until("the set is gone", async || !run::<bool>(&redis, "EXISTS {orders}.keys").await).await;
    let expired = String::from_iter((0..20).map(|number| format!(" 1 {number}")));
    run::<()>(&redis, &format!("ZADD {{orders}}.keys{expired}")).await;
    for (key, left) in [("a", 5), ("b", 2)] {
        publish(&broker, key).await.unwrap();
        assert_eq!(run::<u32>(&redis, "ZCARD {orders}.keys").await, left);
    }
    broker.publish_once("orders", "lamp", Once::new("short", Duration::from_millis(1))).await.unwrap();
    assert!((3_400..=3_600).contains(&run::<i64>(&redis, "TTL {orders}.keys").await));
    let listed = broker.list_queues().await.unwrap();
    assert_eq!(Vec::from_iter(listed.iter().map(|queue| &queue.name)), ["orders", "orders.dlq"]);
}

#[tokio::test]
async fn each_missing_rule_leaves_neither_a_key_nor_a_message() {
    let (server, _owner) = with_queue().await;
    let (redis, rules) = (plain(&server).await, rules("drop duplicates"));
    for missing in rules.split(' ') {
        run::<()>(&redis, "DEL {orders}.keys").await;
        run::<()>(&redis, "ZADD {orders}.keys 1 expired").await;
        let broker = user(&server, &missing[1..], &format!("{rules} -{}", &missing[1..])).await;
        assert_eq!(publish(&broker, "a").await.unwrap_err().kind(), ErrorKind::Refused, "{missing}");
        assert_eq!(run::<u32>(&redis, "XLEN orders").await, 0, "{missing}");
        assert_eq!(run::<Option<f64>>(&redis, "ZSCORE {orders}.keys a").await, None, "{missing}");
    }
    let broker = user(&server, "complete", &rules).await;
    for expected in [Published::New, Published::Duplicate] {
        assert_eq!(publish(&broker, "a").await.unwrap(), expected);
        assert_eq!(
            broker.publish_once("orders", "", Once::new("b", HOUR).with_delay(HOUR)).await.unwrap(),
            expected
        );
    }
}

#[tokio::test]
async fn a_full_server_refuses_the_message_and_leaves_the_key_free() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    run::<()>(&redis, "ZADD {orders}.keys 1 expired").await;
    run::<()>(&redis, "CONFIG SET maxmemory 1").await;
    assert_eq!(publish(&broker, "a").await.unwrap_err().kind(), ErrorKind::Refused);
    run::<()>(&redis, "CONFIG SET maxmemory 0").await;
    assert_eq!(publish(&broker, "a").await.unwrap(), Published::New);
}

#[tokio::test]
async fn an_unconfirmed_publish_can_be_repeated() {
    let (server, direct) = with_queue().await;
    let (redis, proxy) = (plain(&server).await, Proxy::start(server.port()));
    let broker = windlass::open(&format!("redis://127.0.0.1:{}", proxy.port())).await.unwrap();
    proxy.stall(Direction::ToClient, true);
    let publishing = tokio::spawn(async move { publish(&broker, "a").await });
    until("the message is in the stream", async || run::<u32>(&redis, "XLEN orders").await == 1).await;
    proxy.cut().await;
    assert_eq!(bounded("publishing", publishing).await.unwrap().unwrap_err().kind(), ErrorKind::Unconfirmed);
    assert_eq!(publish(&direct, "a").await.unwrap(), Published::Duplicate);
}

#[tokio::test]
async fn the_keys_of_a_claimed_queue_end_with_it() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    for _ in 0..2 {
        let source = broker.claim("shard").await.unwrap();
        assert_eq!(broker.publish_once("shard", "", Once::new("a", HOUR)).await.unwrap(), Published::New);
        assert!((0..=31).contains(&run::<i64>(&redis, "TTL {shard}.keys").await));
        source.close().await.unwrap();
    }
}
