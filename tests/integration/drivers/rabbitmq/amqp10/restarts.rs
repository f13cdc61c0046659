//! The marker through which the next process continues the retries that wait in a consumer.

use crate::foreign::Foreign;
use crate::support::restart_cases::{check_attempts_continue, publish_two_keys};

#[tokio::test]
async fn an_ordered_consumer_continues_its_attempts() {
    let (foreign, broker) = Foreign::connect().await;
    broker.create_queue("resumed").await.unwrap();
    publish_two_keys(&broker, "resumed").await;
    check_attempts_continue(&broker, "resumed").await;
    assert_eq!(foreign.raw.count("resumed.wait.attempts").await, None);
}

#[cfg(feature = "rabbitmq")]
#[tokio::test]
async fn both_protocols_share_the_marker_of_a_keyed_queue_which_ends_with_that_queue() {
    use crate::support::restart_cases::run_release;

    let ((foreign, broker), queue) = (Foreign::connect().await, "resumed-keyed");
    let other = windlass::open(&foreign.node.uri()).await.unwrap();
    other.create_keyed_queue(queue, 1).await.unwrap();
    other.publish(queue, windlass::Message::new("a").with_key("a")).await.unwrap();
    let mut calls = Vec::new();
    for broker in [&broker, &other, &broker] {
        if calls.len() < 3 {
            calls.extend(run_release(broker, queue, 1).await.into_iter().map(|call| call.1));
        }
    }
    assert_eq!(calls, [1, 2, 3]);

    publish_two_keys(&other, queue).await;
    run_release(&broker, queue, 1).await;
    assert!(foreign.raw.count("resumed-keyed.wait.attempts").await.is_some());
    broker.delete_queue(queue).await.unwrap();
    assert_eq!(foreign.raw.count("resumed-keyed.wait.attempts").await, None);
}
