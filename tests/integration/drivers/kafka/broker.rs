//! The methods of `Broker`.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use windlass::Broker;
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;

use crate::ack_next;
use crate::support::broker_cases::{broker_tests, refused_names_leave_no_queue};
use crate::support::kafka::Kafka;
use crate::support::receive;

async fn connect() -> Broker {
    static GROUPS: AtomicU32 = AtomicU32::new(0);
    Kafka::shared().await.open(&format!("broker-{}", GROUPS.fetch_add(1, Ordering::Relaxed))).await
}

broker_tests! {
    connect();
    skip a_message_is_published_after_its_delay: "only retries can be delayed";
    skip a_fetch_stops_at_the_limit_in_bytes: "fetched records count as ready until they are committed";
    skip a_slow_consumer_leaves_messages_to_others: "a partition has one owner";
}

crate::support::cases::case!(
    run,
    broker_cases,
    tokio::test,
    claims_and_broadcasts_are_unsupported,
    connect()
);

crate::support::cases::case!(
    run,
    once_cases,
    tokio::test,
    publishing_once_is_unsupported_and_points_to_the_inbox,
    connect()
);

crate::support::imitation_cases::imitation_tests!("kafka", connect());

#[tokio::test(flavor = "multi_thread")]
async fn a_record_is_retried_dead_lettered_and_redriven_with_both_protocols() {
    for protocol in ["classic", "consumer"] {
        let queue = &format!("protocol-{protocol}");
        let url = format!("{}&group.protocol={protocol}", Kafka::shared().await.url(queue));
        let broker = windlass::open(&url).await.unwrap();
        broker.create_queue(queue).await.unwrap();
        broker.publish(queue, "lamp").await.unwrap();
        let source = broker.source(queue).await.unwrap();
        for nack in [Nack::retry_after(Duration::from_millis(10), "test"), Nack::dead_letter("test")] {
            source.nack(receive(&source).await.receipt, nack).await.unwrap();
        }
        let letters = DeadLetters::new(&broker, queue);
        assert_eq!((letters.redrive().await.unwrap().done, letters.count().await.unwrap()), (1, 0));
        assert_eq!(ack_next(&source).await.body(), "lamp");
        source.close().await.unwrap();
        let stats = broker.stats(queue).await.unwrap();
        assert_eq!((stats.ready, stats.delayed), (0, Some(0)));
    }
}

#[tokio::test]
async fn several_queues_are_refused_for_one_name_that_this_broker_cannot_use() {
    let broker = connect().await;
    refused_names_leave_no_queue(&broker, &["my orders"]).await;
}
