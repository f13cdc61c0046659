//! Keyed queues beside other Redis clients.

use std::time::Duration;

use futures::TryStreamExt;
use tokio::sync::{OnceCell, mpsc};
use windlass::{Broker, Context, ErrorKind, HandlerError, Message, QueueConsumer};

use crate::support::keyed_cases::{Trial, keyed_tests};
use crate::support::redis::{run, start, url};
use crate::support::{Direction, Proxy, Server, bounded, receive, until};
use crate::traffic::{calls, start_waiting};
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

#[tokio::test]
async fn a_busy_key_needs_about_one_script_for_each_message() {
    const COUNT: u64 = 300;
    let (_server, redis, broker) = after(&[]).await;
    broker.create_keyed_queue("orders", 1).await.unwrap();
    let messages = (0..COUNT).map(|number| Message::new(number.to_string()).with_key("busy"));
    broker.publish_all("orders", messages).try_collect::<()>().await.unwrap();
    let (handled, mut numbers) = mpsc::unbounded_channel();
    let handle = move |number: u64, _: Context| {
        handled.send(number).unwrap();
        std::future::ready(Ok::<_, HandlerError>(()))
    };
    let source = broker.source("orders").await.unwrap();
    let consumer = QueueConsumer::new(source, handle).max_concurrent(4).start().unwrap();
    for number in 0..COUNT {
        assert_eq!(bounded("the next message", numbers.recv()).await, Some(number));
    }
    assert_eq!(consumer.stop().await.stats.acked, COUNT);
    // On a busy machine, some acks do not wait for their fetch.
    let scripts = calls(&redis, "eval").await;
    assert!(scripts < COUNT * 3 / 2, "{scripts}");
    assert_eq!(run::<u32>(&redis, "XLEN orders").await, 0);
}

#[tokio::test]
async fn an_ack_that_a_waiting_fetch_carries_is_stale_without_its_lease() {
    let (server, redis, broker) = after(&[]).await;
    broker.create_keyed_queue("orders", 1).await.unwrap();
    let trial = Trial::open(&broker, "orders").await;
    trial.publish(&["a1", "a2"]).await;
    let first = receive(&trial.source).await;
    let receiving = start_waiting(&server, &trial.source).await;
    run::<()>(&redis, "DEL {orders}.keyed.leases").await;
    assert_eq!(trial.source.ack(first.receipt).await.unwrap_err().kind(), ErrorKind::Stale);
    assert_eq!(run::<u32>(&redis, "XLEN orders").await, 2);
    receiving.abort();
}

#[tokio::test]
async fn a_lost_reply_to_an_ack_with_its_fetch_loses_and_reorders_nothing() {
    let (server, redis, direct) = after(&[]).await;
    direct.create_keyed_queue("orders", 1).await.unwrap();
    let proxy = Proxy::start(server.port());
    let broker = windlass::open(&format!("redis://127.0.0.1:{}", proxy.port())).await.unwrap();
    let trial = Trial::open(&broker, "orders").await;
    trial.publish(&["a1", "a2", "a3"]).await;
    let first = receive(&trial.source).await;
    let receiving = start_waiting(&server, &trial.source).await;

    proxy.stall(Direction::ToClient, true);
    let lose_reply = async {
        until("the ack has run", async || run::<u32>(&redis, "XLEN orders").await == 2).await;
        run::<()>(&redis, "ZUNIONSTORE {orders}.keyed.leases 1 {orders}.keyed.leases WEIGHTS 0").await;
        proxy.cut().await;
        proxy.stall(Direction::ToClient, false);
    };
    let (acked, ()) = tokio::join!(trial.source.ack(first.receipt), lose_reply);
    assert_eq!(acked.unwrap_err().kind(), ErrorKind::Disconnected, "the outcome is unknown");
    let second = receiving.await.unwrap();
    assert_eq!(second.message.id(), "a2");
    trial.ack(second.receipt).await;
    trial.drain(&["a3"]).await;
}

#[tokio::test]
async fn an_ack_succeeds_although_the_fetch_that_carries_it_is_refused() {
    let (server, redis, broker) = after(&[]).await;
    broker.create_keyed_queue("orders", 1).await.unwrap();
    let trial = Trial::open(&broker, "orders").await;
    trial.publish(&["a1", "a2"]).await;
    let first = receive(&trial.source).await;
    start_waiting(&server, &trial.source).await.abort();
    run::<()>(&redis, "ACL SETUSER default -zrangebyscore").await;
    trial.ack(first.receipt).await;
    assert_eq!(run::<u32>(&redis, "XLEN orders").await, 1);
}
