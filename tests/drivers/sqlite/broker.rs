//! The methods of `Broker`.

use std::time::Duration;

use windlass::clock::{Clock, SystemClock};
use windlass::source::{Nack, SourceOptions};
use windlass::{ErrorKind, Message};

use crate::support::broker_cases::broker_tests;
use crate::support::imitation_cases::imitation_tests;
use crate::support::{is_empty, receive};
use crate::{File, assert_fails, ids, set_up};

broker_tests! { File::of_thread().open(""); }

crate::support::cases::case!(
    run,
    restart_cases,
    tokio::test,
    an_ordered_consumer_continues_its_attempts,
    File::of_thread().open("")
);

imitation_tests!("sqlite", File::of_thread().open(""));

#[tokio::test]
async fn a_database_in_memory_belongs_to_its_broker() {
    let broker = windlass::open("sqlite::memory:").await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "lamp").await.unwrap();
    assert_eq!(receive(&broker.source("orders").await.unwrap()).await.message.body(), "lamp");
    assert!(windlass::open("sqlite::memory:").await.unwrap().list_queues().await.unwrap().is_empty());
}

#[tokio::test]
async fn a_waiting_source_gets_the_messages_of_its_own_and_of_other_connections() {
    let (file, broker) = set_up().await;
    let (source, other) = (broker.source("orders").await.unwrap(), file.open("").await);
    let delay = Duration::from_millis(50);
    for publisher in [&broker, &other] {
        let start = SystemClock.now();
        let (delivery, published) =
            tokio::join!(receive(&source), publisher.publish_after("orders", "a", delay));
        published.unwrap();
        assert!(SystemClock.now() >= start + delay);
        source.ack(delivery.receipt).await.unwrap();
    }
}

#[tokio::test]
async fn a_long_queue_is_counted_and_browsed_in_parts() {
    let (file, broker) = set_up().await;
    // The parts of a count end within runs of equal times, and within the delayed messages.
    file.execute(
        "WITH RECURSIVE numbers(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers LIMIT 75000)
        INSERT INTO windlass_messages (queue, due_at, delay, id, body)
        SELECT 'orders', n / 700 + (n >= 45000) * 9000000000000, (n >= 45000) * 9000000000000, n, '' FROM numbers;
        INSERT INTO windlass_leases SELECT number, 1, 9000000000000, 1 FROM windlass_messages
        WHERE id IN ('0', '20001', '44999')",
    );
    let stats = broker.stats("orders").await.unwrap();
    assert_eq!((stats.ready, stats.delayed, stats.in_flight), (44_997, Some(30_000), Some(3)));
    assert_eq!(ids(&broker, "orders").await, Vec::from_iter((1..=10_000).map(|id| id.to_string())));
    broker.delete_queue("orders").await.unwrap();
    let left = "SELECT (SELECT count(*) FROM windlass_messages) + (SELECT count(*) FROM windlass_leases)";
    assert_eq!(file.select::<i64>(left), 0);
}

#[tokio::test]
async fn only_the_default_dead_letter_queue_is_created_again() {
    let (_file, broker) = set_up().await;
    let options = SourceOptions::default().with_dead_letter_queue("failed");
    assert_fails(broker.source_with("orders", &options).await, ErrorKind::NotFound, "\"failed\"");
    broker.create_queue("failed").await.unwrap();
    for (options, deleted) in [(SourceOptions::default(), "orders.dlq"), (options, "failed")] {
        let source = broker.source_with("orders", &options).await.unwrap();
        broker.delete_queue(deleted).await.unwrap();
        broker.publish("orders", Message::new("").with_id(deleted)).await.unwrap();
        let settled = source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await;
        let expected = if deleted == "orders.dlq" { Ok(()) } else { Err(ErrorKind::NotFound) };
        assert_eq!(settled.map_err(|error| error.kind()), expected);
        source.close().await.unwrap();
    }
    assert_eq!(ids(&broker, "orders.dlq").await, ["orders.dlq"]);
    assert_eq!(broker.stats("orders").await.unwrap().delayed, Some(1));
}

/// `VACUUM` rebuilds the file, so all cached pages and statements become invalid.
#[tokio::test]
async fn unsettled_deliveries_are_counted_and_survive_a_vacuum() {
    let (file, broker) = set_up().await;
    broker.publish("orders", "lamp").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let mut held = Vec::new();
    for round in 0..25 {
        file.execute("VACUUM; UPDATE windlass_leases SET ends_at = 1");
        let delivery = receive(&source).await;
        assert_eq!((delivery.message.unsettled_deliveries(), delivery.message.attempt()), (round, 1));
        held.push(delivery.receipt);
    }
    source.ack(held.pop().unwrap()).await.unwrap();
    assert!(is_empty(&broker, "orders").await);
}
