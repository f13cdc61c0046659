//! Messages that expire.

use std::future::ready;
use std::time::Duration;

use lapin::BasicProperties;
use serde_json::json;
use windlass::clock::{Clock, SystemClock};
use windlass::dead_letters::DeadLetters;
use windlass::source::{DeadLetter, Nack};
use windlass::transfer::Transfer;
use windlass::{Context, ErrorKind, HandlerError, Message, QueueConsumer};

use crate::foreign::Foreign;
use crate::support::rabbit::Raw;
use crate::support::{receive, until, until_some};
use crate::{broker_with, until_ready};

async fn next_expiration(raw: &Raw, queue: &str) -> Option<String> {
    let message = until_some("a message arrives", || raw.get(queue)).await;
    message.properties.expiration().as_ref().map(ToString::to_string)
}

#[tokio::test]
async fn the_broker_gets_whole_milliseconds_and_removes_an_expired_message() {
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
async fn the_broker_removes_no_retry_dead_letter_or_forwarded_copy() {
    let (node, broker) = broker_with("quotes").await;
    let raw = Raw::connect(&node.uri()).await;
    let source = broker.source("quotes").await.unwrap();
    let retry = Nack::retry_after(Duration::from_secs(3_600), "test");
    for (nack, queue) in [(retry, "quotes.wait.v2.3600s"), (Nack::dead_letter("test"), "quotes.dlq")] {
        broker.publish("quotes", Message::new("").with_expiration(Duration::from_secs(600))).await.unwrap();
        let delivery = receive(&source).await;
        source.nack(delivery.receipt, nack).await.unwrap();
        until_ready(&broker, queue, 1).await;
        assert_eq!(next_expiration(&raw, queue).await, None);
        broker.publish(queue, delivery.message).await.unwrap();
        assert_eq!(next_expiration(&raw, queue).await, None);
    }
}

/// Before RabbitMQ 4.3, version 0.1.4 gives the first messages of a wait queue an expiration.
#[tokio::test]
async fn a_message_that_is_moved_out_of_a_wait_queue_does_not_expire() {
    let (node, broker) = broker_with("hurried").await;
    let wait = Foreign::on(node, "hurried.wait.3600000", json!({})).await;
    assert!(
        wait.raw
            .publish_with(&wait.name, b"", BasicProperties::default().with_expiration("3600000".into()))
            .await
    );
    let transfer = Transfer::new(&broker, "hurried.wait.3600000", &broker, "hurried");
    assert_eq!(transfer.run().await.unwrap().moved, 1);
    assert_eq!(next_expiration(&wait.raw, "hurried").await, None);
}

#[tokio::test]
async fn a_request_is_not_handled_after_its_caller_has_given_up() {
    let (_, broker) = broker_with("late-squares").await;
    let (timeout, start) = (Duration::from_secs(2), SystemClock.now());
    let square = move |_: u64, _: Context| {
        let is_down = SystemClock.now() - start < Duration::from_secs(4);
        ready(if is_down { Err(HandlerError::failed("the database is down")) } else { Ok(()) })
    };
    let worker = QueueConsumer::new(broker.source("late-squares").await.unwrap(), square).start().unwrap();
    let request = Message::json(&7).unwrap().with_expiration(timeout);
    assert_eq!(
        broker.request("late-squares", request, timeout).await.unwrap_err().kind(),
        ErrorKind::Timeout
    );

    let letters = DeadLetters::new(&broker, "late-squares");
    until("the request ends", async || worker.stats().acked + letters.count().await.unwrap() > 0).await;
    assert_eq!(worker.stats().acked, 0);
    assert_eq!(DeadLetter::of(&letters.list().await.unwrap()[0]).unwrap().cause.code(), "expired");
    assert_eq!(letters.redrive().await.unwrap().done, 0);
}
