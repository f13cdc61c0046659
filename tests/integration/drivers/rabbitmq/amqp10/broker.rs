//! The methods of `Broker`.

use crate::support::broker_cases::{broker_tests, refused_names_leave_no_queue};
use crate::support::rabbit::{Node, counts, creation};
use crate::url;

broker_tests! {
    async { windlass::open(&url(&Node::shared().await.uri())).await.unwrap() };
    skip a_fetch_stops_at_the_limit_in_bytes: "the broker pushes messages, and limits only their number";
    skip a_message_is_published_after_its_delay: "only retries can be delayed over AMQP 1.0";
}

crate::support::cases::case!(
    run,
    once_cases,
    tokio::test,
    publishing_once_is_unsupported_and_points_to_the_inbox,
    async { windlass::open(&url(&Node::shared().await.uri())).await.unwrap() }
);

crate::support::imitation_cases::imitation_tests!("amqp10", async {
    windlass::open(&url(&Node::shared().await.uri())).await.unwrap()
});

#[tokio::test]
async fn a_slow_queue_is_not_taken_for_an_empty_one() {
    let node = Node::shared().await;
    let broker = windlass::open(&url(&node.uri())).await.unwrap();
    counts::a_slow_queue_is_not_taken_for_an_empty_one(node, &broker).await;
}

#[tokio::test]
async fn an_empty_queue_of_a_distant_broker_is_counted() {
    let node = Node::shared().await;
    counts::an_empty_queue_of_a_distant_broker_is_counted(node, |port| url(&node.uri_at(port))).await;
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn dead_letters_that_return_to_a_slow_disk_are_counted() {
    counts::dead_letters_that_return_to_a_slow_disk_are_counted(|node| url(&node.uri())).await;
}

#[tokio::test]
async fn several_queues_are_refused_for_one_name_that_this_broker_cannot_use() {
    let broker = windlass::open(&url(&Node::shared().await.uri())).await.unwrap();
    refused_names_leave_no_queue(&broker, &["amq.orders"]).await;
}

#[tokio::test]
async fn a_queue_that_another_process_fails_to_create_loses_nothing() {
    let node = Node::shared().await;
    let broker = windlass::open(&url(&node.uri())).await.unwrap();
    creation::a_queue_that_another_process_fails_to_create_loses_nothing(node, &broker).await;
}

#[tokio::test]
async fn a_creation_that_is_cancelled_at_any_moment_keeps_no_lock() {
    let node = Node::shared().await;
    creation::a_creation_that_is_cancelled_at_any_moment_keeps_no_lock(node, |port| url(&node.uri_at(port)))
        .await;
}

#[tokio::test]
async fn exclusive_queues_leave_no_exchange_behind() {
    let node = Node::shared().await;
    creation::exclusive_queues_leave_no_exchange_behind(
        node,
        &windlass::open(&url(&node.uri())).await.unwrap(),
    )
    .await;
}
