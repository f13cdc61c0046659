//! A broker that is short of memory, or has reached a limit.

use std::time::Duration;

use lapin::types::FieldTable;
use windlass::ErrorKind;
use windlass::clock::{Clock, SystemClock};
use windlass::source::Nack;

use crate::connection::observed;
use crate::foreign::{Foreign, assert_fails, text};
use crate::support::rabbit::{Node, Options, QueueType, Raw};
use crate::support::{receive, until, until_some};
use crate::url;

const MINUTE: Duration = Duration::from_secs(60);

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn failing_messages_hold_up_no_others_during_an_alarm() {
    let node = Node::start(Options::new()).await;
    let (raw, (broker, count)) = (Raw::connect(&node.uri()).await, observed(url(&node.uri())).await);
    // The dead letters of this queue are copies.
    raw.declare("backlog", QueueType::Quorum, FieldTable::default()).await;
    raw.declare("backlog.dlq", QueueType::Classic, FieldTable::default()).await;
    for id in 0..30 {
        assert!(raw.publish("backlog", &id.to_string(), b"{}").await);
    }
    let source = broker.source("backlog").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    // Only a connection that publishes learns of the alarm, and an idle one closes after 20 s.
    broker.publish("backlog.dlq", "{}").await.unwrap();
    node.memory_alarm(true).await;
    until("the alarm is reported", async || count("the broker has blocked publishing") == 1).await;

    for id in 1..30 {
        let delivery = receive(&source).await;
        assert_eq!(delivery.message.id(), id.to_string());
        match id % 10 {
            3 => source.nack(delivery.receipt, Nack::retry_after(MINUTE, "test")).await.unwrap(),
            7 => {
                let refused = source.nack(delivery.receipt, Nack::dead_letter("test")).await;
                assert!(assert_fails(refused, ErrorKind::Refused, "short of memory").is_transient());
            }
            _ => source.ack(delivery.receipt).await.unwrap(),
        }
    }

    // This source cannot know that its queue would ignore the delay.
    let classic = broker.source("backlog.dlq").await.unwrap();
    let (receipt, start) = (receive(&classic).await.receipt, SystemClock.now());
    classic.nack(receipt, Nack::retry_after(MINUTE / 100, "test")).await.unwrap();
    assert_eq!(receive(&classic).await.message.attempt(), 2);
    assert!(SystemClock.now() - start >= MINUTE / 100);

    let refused = broker.publish("backlog.dlq", "{}").await;
    assert!(assert_fails(refused, ErrorKind::Refused, "alarm").is_transient());
    node.memory_alarm(false).await;
    until("its end is reported", async || count("the broker has unblocked publishing") == 1).await;
    broker.publish("backlog.dlq", "{}").await.unwrap();
}

#[tokio::test]
async fn a_full_queue_refuses_new_messages_and_accepts_retries() {
    let (foreign, broker) = Foreign::connect().await;
    foreign.quorum("bounded", &[("x-max-length", 1.into()), ("x-overflow", text("reject-publish"))]).await;
    let refused = until_some("the queue is full", async || broker.publish("bounded", "{}").await.err()).await;
    assert!(assert_fails::<()>(Err(refused), ErrorKind::Refused, "is full").is_transient());
    let source = broker.source("bounded").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry("test")).await.unwrap();
    source.close().await.unwrap();
    let source = broker.source("bounded").await.unwrap();
    until("the retry arrives", async || receive(&source).await.message.attempt() == 2).await;
}

#[tokio::test]
async fn a_retry_needs_no_new_queue() {
    let node = Node::shared().await;
    node.add_vhost("few-queues").await;
    let broker =
        windlass::open(&format!("amqp10://127.0.0.1:{}/few-queues", node.amqp_port())).await.unwrap();
    broker.create_queue("only").await.unwrap();
    broker.publish("only", "{}").await.unwrap();
    node.ctl(&["set_vhost_limits", "-p", "few-queues", r#"{"max-queues": 2}"#]).await;
    let source = broker.source("only").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry_after(MINUTE / 100, "test")).await.unwrap();
    source.close().await.unwrap();
    assert_eq!(receive(&broker.source("only").await.unwrap()).await.message.attempt(), 2);
}
