//! The methods of `Broker`.

use crate::broker_with;
use crate::support::broker_cases::{broker_tests, refused_names_leave_no_queue};
use crate::support::rabbit::{Node, counts};

broker_tests! {
    async { broker_with("any").await.1 };
    skip a_fetch_stops_at_the_limit_in_bytes: "the broker pushes messages, and limits only their number";
}

crate::support::cases::case!(
    run,
    once_cases,
    tokio::test,
    publishing_once_is_unsupported_and_points_to_the_inbox,
    async { broker_with("any").await.1 }
);

crate::support::imitation_cases::imitation_tests!("rabbitmq", async { broker_with("any").await.1 });

#[tokio::test]
async fn a_slow_queue_is_not_taken_for_an_empty_one() {
    let (node, broker) = broker_with("any").await;
    counts::a_slow_queue_is_not_taken_for_an_empty_one(node, &broker).await;
}

#[tokio::test]
async fn an_empty_queue_of_a_distant_broker_is_counted() {
    let node = Node::shared().await;
    counts::an_empty_queue_of_a_distant_broker_is_counted(node, |port| node.uri_at(port)).await;
}

#[tokio::test]
async fn dead_letters_that_return_to_a_slow_disk_are_counted() {
    counts::dead_letters_that_return_to_a_slow_disk_are_counted(Node::uri).await;
}

#[tokio::test]
async fn several_queues_are_refused_for_one_name_that_this_broker_cannot_use() {
    let broker = broker_with("any").await.1;
    refused_names_leave_no_queue(&broker, &["amq.orders", "amq", &"é".repeat(51)]).await;
}
