//! A backlog of large entries, which a source reads without a script if it may.

use std::sync::Arc;

use futures::TryStreamExt;
use windlass::source::{Delivery, Nack, Prefetch};
use windlass::{Broker, Message, MessageSource};

use crate::permissions::{rules, user};
use crate::support::{bounded, receive};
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
