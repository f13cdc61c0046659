//! Delayed messages and delayed retries.

use std::time::Duration;

use windlass::clock::{Clock, SystemClock};
use windlass::source::Nack;
use windlass::{ErrorKind, Message};

use crate::steps::{ack_next, assert_error, fill, subject, with_queue, with_stream};
use crate::support::broker_cases::a_message_is_published_after_its_delay;
use crate::support::nats::Nats;
use crate::support::{receive, until};

const HOUR: Duration = Duration::from_secs(3_600);

/// nats-io/nats.go#968.
#[tokio::test]
async fn many_waiting_retries_do_not_hold_up_a_new_message() {
    let (_nats, broker) = with_queue().await;
    fill(&broker, "orders", 1_500).await;
    let (source, mut nacks) = (broker.source("orders").await.unwrap(), Vec::new());
    for _ in 0..1_500 {
        nacks.push(source.nack(receive(&source).await.receipt, Nack::retry_after(HOUR, "test")));
    }
    futures::future::try_join_all(nacks).await.unwrap();
    broker.publish("orders", "new").await.unwrap();
    assert_eq!(ack_next(&source).await.body(), "new");
    assert_eq!(broker.stats("orders").await.unwrap().in_flight, Some(1_500));
}

#[tokio::test]
async fn a_message_is_delayed_if_the_server_can_do_it() {
    let (nats, broker) = with_queue().await;
    let plain = nats.plain().await;
    if plain.has_schedules() {
        a_message_is_published_after_its_delay(&broker).await;
        for _ in 0..2 {
            broker.publish_after("orders", "", Duration::MAX).await.unwrap();
        }
        assert_eq!(broker.stats("orders").await.unwrap().delayed, Some(2));
    } else {
        assert_error(broker.publish_after("orders", "", HOUR).await, ErrorKind::Unsupported, "NATS 2.12");
        assert_eq!(plain.count("orders").await, 0);
    }
}

#[tokio::test]
async fn the_stream_of_another_program_delays_no_message() {
    let (_nats, plain, broker) = with_stream().await;
    assert_error(broker.publish_after("ORDERS", "", HOUR).await, ErrorKind::Unsupported, "`create_queue`");
    assert_eq!(plain.count("ORDERS").await, 0);
}

/// nats-io/nats-server#8423.
#[tokio::test]
async fn delayed_messages_arrive_on_time_if_the_last_one_is_due_first() {
    let (nats, broker) = with_queue().await;
    let plain = nats.plain().await;
    if !plain.has_schedules() {
        return crate::support::skip("the server cannot delay messages");
    }
    let (source, mut sent) = (broker.source("orders").await.unwrap(), Vec::new());
    for seconds in [2, 3, 4, 1] {
        let (delay, message) = (Duration::from_secs(seconds), Message::new("").with_header("tenant", "acme"));
        sent.push((SystemClock.wall() + delay, message.clone()));
        broker.publish_after("orders", message, delay).await.unwrap();
    }
    while !sent.is_empty() {
        let message = ack_next(&source).await;
        let (due, original) =
            sent.remove(sent.iter().position(|(_, sent)| sent.id() == message.id()).unwrap());
        assert_eq!((message.headers(), subject(&message)), (original.headers(), "windlass.orders"));
        let late = message.received_at().duration_since(due).expect("it is not early");
        println!("{late:?} late");
        // The limit suits a busy machine.
        assert!(late < Duration::from_secs(10), "{late:?}");
    }
    until("the stream is empty", async || plain.count("orders").await == 0).await;
}

#[tokio::test]
async fn waiting_messages_outlive_a_killed_server() {
    let nats = Nats::start().await;
    // If the server has not saved the retry yet, the message returns when its lease ends.
    let broker = windlass::open(&format!("{}?lease_ms=5000", nats.url())).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    let (mut expected, delay) = (vec!["retried"], Duration::from_secs(2));
    broker.publish("orders", "retried").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry_after(delay, "test")).await.unwrap();
    source.close().await.unwrap();
    if nats.plain().await.has_schedules() {
        broker.publish_after("orders", "delayed", delay).await.unwrap();
        expected.push("delayed");
    }
    nats.server.kill();
    nats.server.restart().await;
    let source = nats.broker().await.source("orders").await.unwrap();
    while !expected.is_empty() {
        let message = ack_next(&source).await;
        expected.retain(|body| message.body() != body);
    }
}
