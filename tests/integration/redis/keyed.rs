//! Keyed queues beside other Redis clients.

use std::time::Duration;

use tokio::sync::OnceCell;
use windlass::{Broker, ErrorKind};

use crate::support::keyed_cases::{Trial, keyed_tests};
use crate::support::redis::{run, start, url};
use crate::support::{Server, receive};
use crate::{after, group};

async fn connect() -> Broker {
    static SERVER: OnceCell<Server> = OnceCell::const_new();
    windlass::open(&url(SERVER.get_or_init(|| start(&[])).await)).await.unwrap()
}

keyed_tests!(connect());

#[tokio::test]
async fn any_client_can_set_a_key_and_a_deleted_entry_blocks_none() {
    let (_server, redis, broker) = after(&[]).await;
    broker.create_keyed_queue("orders", 1).await.unwrap();
    for entry in [
        "XADD orders 1 body x id a1 windlass-key a",
        "XADD orders 2 body x id a2 windlass-key a",
        r#"XADD orders 3 body x id a3 properties {"headers":{"windlass-key":"a"}}"#,
    ] {
        run::<()>(&redis, entry).await;
    }
    let trial = Trial::open(&broker, "orders").await;
    let [first] = trial.expect(["a1"]).await;
    run::<()>(&redis, "XDEL orders 2").await;
    trial.ack(first).await;
    trial.drain(&["a3"]).await;
    let mut left: Vec<String> = run(&redis, "KEYS {orders}.keyed*").await;
    left.sort();
    assert_eq!(left, ["{orders}.keyed", "{orders}.keyed.counter"]);
}

#[tokio::test]
async fn an_ended_lease_keeps_the_turn_and_makes_the_first_delivery_stale() {
    let (_server, redis, broker) = after(&[]).await;
    broker.create_keyed_queue("orders", 1).await.unwrap();
    let trial = Trial::open(&broker, "orders").await;
    trial.publish(&["a1", "a2"]).await;
    let [first] = trial.expect(["a1"]).await;
    run::<()>(&redis, "ZUNIONSTORE {orders}.keyed.leases 1 {orders}.keyed.leases WEIGHTS 0").await;
    let again = receive(&trial.source).await;
    assert_eq!((again.message.id(), again.message.unsettled_deliveries()), ("a1", 1));
    assert_eq!(trial.source.ack(first).await.unwrap_err().kind(), ErrorKind::Stale);
    trial.expect([]).await;
}

#[tokio::test]
async fn a_keyed_queue_has_only_the_default_group() {
    let (_server, _, broker) = after(&["XGROUP CREATE events billing 0 MKSTREAM"]).await;
    assert_eq!(broker.convert_queue("events", Some(1)).await.unwrap_err().kind(), ErrorKind::Unsupported);
    broker.create_keyed_queue("orders", 1).await.unwrap();
    let refused = broker.source_with("orders", &group("billing")).await.err().unwrap();
    assert!(refused.to_string().contains("remove the `group` option"), "{refused}");
}

#[tokio::test]
async fn a_missing_permission_changes_nothing_and_a_full_server_still_drains() {
    let (server, redis, broker) = after(&["ACL SETUSER few on >pw ~* +@all -hset"]).await;
    broker.create_keyed_queue("orders", 1).await.unwrap();
    let trial = Trial::open(&broker, "orders").await;
    trial.publish(&["a1", "a2"]).await;
    let few = windlass::open(&url(&server).replace("://", "://few:pw@")).await.unwrap();
    let refused = few.source("orders").await.unwrap().receive().await.unwrap_err();
    assert!(refused.to_string().contains("+hset"), "{refused}");

    let limit = broker.shared_limit("api", 100, Duration::from_secs(1)).await.unwrap();
    run::<()>(&redis, "CONFIG SET maxmemory 1").await;
    for id in ["a1", "a2"] {
        limit.acquire().await.unwrap();
        let delivery = receive(&trial.source).await;
        assert_eq!(delivery.message.id(), id);
        trial.ack(delivery.receipt).await;
    }
}

#[tokio::test]
async fn a_conversion_does_not_deliver_a_running_message_again() {
    let (server, _, broker) = after(&[]).await;
    broker.create_keyed_queue("orders", 1).await.unwrap();
    let trial = Trial::open(&broker, "orders").await;
    trial.publish(&["a1", "a2"]).await;
    let [first] = trial.expect(["a1"]).await;
    let operator = windlass::open(&format!("{}?lease_ms=1000", url(&server))).await.unwrap();
    assert_eq!(operator.convert_queue("orders", None).await.unwrap_err().kind(), ErrorKind::Timeout);
    trial.ack(first).await;
    trial.drain(&["a2"]).await;
}

#[tokio::test]
async fn a_source_restores_the_limit_after_the_server_has_lost_its_data() {
    let (_server, redis, broker) = after(&[]).await;
    broker.create_keyed_queue("orders", 1).await.unwrap();
    let trial = Trial::open(&broker, "orders").await;
    trial.expect([]).await;
    trial.source.release().await.unwrap();
    run::<()>(&redis, "FLUSHALL").await;
    run::<()>(&redis, "XADD orders * body x id a1 windlass-key a").await;
    trial.publish(&["a2"]).await;
    trial.drain(&["a1", "a2"]).await;
}
