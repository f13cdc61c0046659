//! A backlog of large entries, which a source reads without a script if it may.

use std::sync::Arc;
use std::time::Duration;

use futures::TryStreamExt;
use windlass::source::{Delivery, Nack, Prefetch};
use windlass::{Broker, Message, MessageSource};

use crate::permissions::{rules, user};
use crate::support::{Direction, Proxy, bounded, receive, until};
use crate::traffic::calls;
use crate::{ack_next, counts, group, plain, run, with_queue};

const COUNT: usize = 200;
const SIZE: usize = 10_000;

fn message(number: usize) -> Message {
    Message::new(vec![number as u8; SIZE]).with_id(number.to_string()).with_key("customer")
}

async fn fill(broker: &Broker) {
    broker.publish_all("orders", (0..COUNT).map(message)).try_collect::<()>().await.unwrap();
}

/// Checks that each message arrives once, in order, and with a lease that the scripts accept.
async fn assert_drains(source: &Arc<dyn MessageSource>) {
    for sent in (0..COUNT).map(message) {
        let Delivery { message, receipt } = receive(source).await;
        assert_eq!(
            (message.id(), message.body(), message.headers()),
            (sent.id(), sent.body(), sent.headers())
        );
        assert_eq!(message.unsettled_deliveries(), 0);
        source.extend(&receipt).await.unwrap();
        source.ack(receipt).await.unwrap();
    }
}

#[tokio::test]
async fn each_group_reads_large_entries_outside_of_scripts() {
    for options in [group("windlass"), group("billing")] {
        let (server, broker) = with_queue().await;
        let consumer = user(&server, "consumer", &format!("{} +watch +multi +exec", rules("consume"))).await;
        fill(&broker).await;
        assert_drains(&consumer.source_with("orders", &options).await.unwrap()).await;
        assert_eq!(counts(&broker, &options).await, (0, 0, 0));
        assert!(calls(&plain(&server).await, "watch").await > 2);
    }
}

#[tokio::test]
async fn a_user_without_transactions_receives_large_entries() {
    for denied in ["-watch", "-multi", "-exec", "-@transaction"] {
        let (server, broker) = with_queue().await;
        let consumer = user(&server, "consumer", &format!("+@all {denied}")).await;
        fill(&broker).await;
        assert_drains(&consumer.source("orders").await.unwrap()).await;
    }
}

#[tokio::test]
async fn a_key_that_forbids_direct_reads_leaves_the_entries_to_scripts() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    // Only a script can tell this leftover from a claim.
    run::<()>(&redis, "SET {orders}.owner gone").await;
    fill(&broker).await;
    assert_drains(&broker.source("orders").await.unwrap()).await;
    assert_eq!(calls(&redis, "exec").await, 1, "only the empty transaction runs");
}

#[tokio::test]
async fn large_entries_stay_within_the_prefetch_limit() {
    let (_server, broker) = with_queue().await;
    fill(&broker).await;
    let source = broker.source("orders").await.unwrap();
    source.set_prefetch(Prefetch::default().with_bytes(10 * SIZE));
    for _ in 0..10 {
        let batch = bounded("a batch arrives", source.receive_batch(COUNT)).await.unwrap();
        let (_, in_flight, _) = counts(&broker, &group("windlass")).await;
        assert!(in_flight <= 11, "{in_flight}");
        for delivery in batch {
            source.ack(delivery.receipt).await.unwrap();
        }
    }
}

#[tokio::test]
async fn large_entries_do_not_hold_up_the_retries_of_a_group() {
    let (_server, broker) = with_queue().await;
    fill(&broker).await;
    let source = broker.source_with("orders", &group("billing")).await.unwrap();
    source.set_prefetch(Prefetch::default().with_messages(10));
    for _ in 0..20 {
        ack_next(&source).await;
    }
    source.nack(receive(&source).await.receipt, Nack::retry("test")).await.unwrap();
    let mut overtaken = 0;
    while ack_next(&source).await.attempt() == 1 {
        overtaken += 1;
    }
    assert!(overtaken < 40, "{overtaken}");
}

#[tokio::test]
async fn an_owner_that_appears_after_the_check_aborts_the_read() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    let proxy = Proxy::start(server.port());
    let proxied = windlass::open(&format!("redis://127.0.0.1:{}", proxy.port())).await.unwrap();
    let source = proxied.source("orders").await.unwrap();
    // The source learns that the server is near.
    for _ in 0..100 {
        broker.publish("orders", "small").await.unwrap();
        ack_next(&source).await;
    }
    source.release().await.unwrap();
    fill(&broker).await;

    proxy.stall(Direction::ToBroker, true);
    let receiving = tokio::spawn(async move {
        let mut held = Vec::new();
        while let Ok(batch) = source.receive_batch(10).await {
            held.extend(batch);
        }
    });
    // Only one direction is open at a time, so the source cannot send the command after its `WATCH`.
    until("the source watches", async || {
        proxy.stall(Direction::ToClient, true);
        proxy.stall(Direction::ToBroker, false);
        run::<()>(&redis, "PING").await;
        proxy.stall(Direction::ToBroker, true);
        run::<()>(&redis, "PING").await;
        proxy.stall(Direction::ToClient, false);
        calls(&redis, "watch").await > 0
    })
    .await;

    run::<()>(&redis, "SET {orders}.owner other").await;
    run::<()>(&redis, "ACL SETUSER default -@scripting").await;
    let reads = calls(&redis, "xreadgroup").await;
    proxy.stall(Direction::ToBroker, false);
    until("the transaction has ended", async || calls(&redis, "exec").await > 1).await;
    assert_eq!(calls(&redis, "xreadgroup").await, reads);
    receiving.abort();
}

#[tokio::test]
async fn a_reply_that_outlasts_its_timeout_on_a_slow_network_is_not_given_up() {
    let (server, broker) = with_queue().await;
    broker.publish("orders", vec![0; 16 * 16_384]).await.unwrap();
    let proxy = Proxy::start(server.port());
    let slow = windlass::open(&format!("redis://127.0.0.1:{}", proxy.port())).await.unwrap();
    let source = slow.source("orders").await.unwrap();
    // The 17 chunks need 5.4 s.
    proxy.delay(Direction::ToClient, Duration::from_millis(320));
    assert_eq!(receive(&source).await.message.unsettled_deliveries(), 0);
}
