//! Messages that expire.

use std::time::Duration;

use serde_json::json;
use windlass::Message;
use windlass::source::Nack;
use windlass::transfer::Transfer;

use crate::foreign::Foreign;
use crate::support::rabbit::{Raw, Series};
use crate::support::{receive, until_some};
use crate::{broker_with, until_ready};

async fn next_expiration(raw: &Raw, queue: &str) -> Option<String> {
    let message = until_some("a message arrives", || raw.get(queue)).await;
    message.properties.expiration().as_ref().map(ToString::to_string)
}

#[tokio::test]
async fn the_broker_gets_whole_milliseconds_and_discards_an_expired_message() {
    let (node, broker) = broker_with("quotes").await;
    let raw = Raw::connect(&node.uri()).await;
    for (micros, expected) in [(600_000_001, "600001"), (315_360_000_000_000, "315360000000")] {
        broker
            .publish("quotes", Message::new("").with_expiration(Duration::from_micros(micros)))
            .await
            .unwrap();
        assert_eq!(next_expiration(&raw, "quotes").await.as_deref(), Some(expected));
    }
    broker.publish("quotes", Message::new("").with_expiration(Duration::from_millis(1))).await.unwrap();
    broker.publish("quotes", "lasting").await.unwrap();
    until_ready(&broker, "quotes", 1).await;
    assert_eq!(next_expiration(&raw, "quotes").await, None);
}

#[tokio::test]
async fn retries_dead_letters_and_forwarded_copies_do_not_expire() {
    let (node, broker) = broker_with("quotes").await;
    let raw = Raw::connect(&node.uri()).await;
    let source = broker.source("quotes").await.unwrap();
    let retry = Nack::retry_after(Duration::from_secs(3_600), "test");
    let end_of_wait = (node.series() < Series(4, 3)).then_some("3600000");
    for (nack, queue, expiration) in
        [(retry, "quotes.wait.3600000", end_of_wait), (Nack::dead_letter("test"), "quotes.dlq", None)]
    {
        broker.publish("quotes", Message::new("").with_expiration(Duration::from_secs(600))).await.unwrap();
        let delivery = receive(&source).await;
        source.nack(delivery.receipt, nack).await.unwrap();
        until_ready(&broker, queue, 1).await;
        assert_eq!(next_expiration(&raw, queue).await.as_deref(), expiration);
        broker.publish(queue, delivery.message).await.unwrap();
        assert_eq!(next_expiration(&raw, queue).await, None);
    }
}

/// The wait queue stays as the broker has it for a moment during its creation: without a TTL.
#[tokio::test]
async fn delayed_messages_return_from_a_wait_queue_that_has_no_ttl_yet() {
    let (node, broker) = broker_with("early").await;
    if node.series() >= Series(4, 3) {
        return crate::support::skip("a queue has its TTL from the start");
    }
    let arguments =
        json!({"x-queue-type": "quorum", "x-dead-letter-exchange": "", "x-dead-letter-routing-key": "early"});
    let delay = Duration::from_millis(100);
    Foreign::on(node, "early.wait.100", arguments).await;
    let source = broker.source("early").await.unwrap();
    broker.publish("early", Message::new("").with_id("retried")).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry_after(delay, "test")).await.unwrap();
    broker.publish_after("early", Message::new("").with_id("delayed"), delay).await.unwrap();
    for id in ["retried", "delayed"] {
        assert_eq!(receive(&source).await.message.id(), id);
    }
}

#[tokio::test]
async fn a_message_that_is_moved_out_of_a_wait_queue_does_not_expire() {
    let (node, broker) = broker_with("hurried").await;
    broker.publish_after("hurried", "", Duration::from_secs(3_600)).await.unwrap();
    let transfer = Transfer::new(&broker, "hurried.wait.3600000", &broker, "hurried");
    assert_eq!(transfer.run().await.unwrap().moved, 1);
    assert_eq!(next_expiration(&Raw::connect(&node.uri()).await, "hurried").await, None);
}
