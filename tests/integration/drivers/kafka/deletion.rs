//! `delete_queue` on a topic that other groups read.

use windlass::ErrorKind::{NotFound, Unsupported};

use crate::ack_numbers;
use crate::secured::assert_fails;
use crate::support::kafka::Kafka;

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_stays_while_another_group_has_unread_records() {
    let (kafka, queue) = (Kafka::shared().await, "unread");
    let broker = kafka.queue(queue, 1).await;
    kafka.fill(queue, 0..100, 1).await;
    kafka.commit("unread-shipping", queue, 10, "");

    assert_fails(broker.delete_queue(queue).await, Unsupported, "has not read 90 of the records");
    let without_group = windlass::open(&format!("kafka://{}", kafka.address())).await.unwrap();
    assert_fails(without_group.delete_queue(queue).await, Unsupported, "unread-shipping");
    let stats = broker.stats(queue).await.unwrap();
    assert_eq!((stats.ready, stats.delayed), (100, Some(0)), "both topics are still there");

    // The records of its own group do not count.
    kafka.commit("unread-shipping", queue, 100, "");
    kafka.commit(queue, queue, 10, "");
    broker.delete_queue(queue).await.unwrap();
    assert_fails(broker.stats(queue).await, NotFound, queue);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_counts_before_its_first_commit_if_it_has_a_member() {
    let (kafka, queue) = (Kafka::shared().await, "uncommitted");
    let broker = kafka.queue(queue, 1).await;
    let other = kafka.open("uncommitted-shipping&commit_interval_ms=3600000").await;
    other.create_queue(queue).await.unwrap();
    kafka.fill(queue, 0..2, 1).await;
    let source = other.source(queue).await.unwrap();
    ack_numbers(&source, 0..1).await;

    assert_fails(broker.delete_queue(queue).await, Unsupported, "uncommitted-shipping");
}
