//! The marker through which the next process continues the retries that wait in a consumer.

use std::time::Duration;

use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};
use serde_json::json;
use windlass::clock::{Clock, SystemClock};
use windlass::consumer::RetryPolicy;
use windlass::{Context, HandlerError, Message, QueueConsumer};

use crate::foreign::{ALL, Foreign, NO_CONFIGURE};
use crate::support::rabbit::{Node, Raw};
use crate::support::restart_cases::{
    check_attempts_continue, check_processes_continue, consume_as_child, publish_two_keys, run_release,
};
use crate::support::{Logs, log_to, until};

#[tokio::test]
async fn messages_without_ids_continue_their_attempts_with_the_documented_permissions() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let node = Node::shared().await;
    let permissions = [r"^resumed($|\.)", r"^(amq\.default|resumed|resumed\.wait\..*)$", r"^resumed($|\.)"];
    let broker = windlass::open(&node.uri_of("resumed", permissions).await).await.unwrap();
    broker.create_keyed_queue("resumed", 1).await.unwrap();
    let raw = Raw::connect(&node.uri()).await;
    for key in ["a", "a", "b"] {
        let mut headers = FieldTable::default();
        headers.insert("windlass-key".into(), AMQPValue::LongString(key.into()));
        assert!(
            raw.publish_with("resumed", key.as_bytes(), BasicProperties::default().with_headers(headers))
                .await
        );
    }
    check_attempts_continue(&broker, "resumed").await;
    assert_eq!(raw.count("resumed.wait.attempts").await, None);
    assert_eq!(logs.count("cannot be stored"), 0, "{}", logs.text());
}

#[tokio::test]
async fn ordered_consumers_of_other_queues_continue_their_attempts() {
    for (name, arguments) in [
        ("resumed-classic", json!({"x-queue-type": "classic"})),
        ("resumed-quorum", json!({"x-queue-type": "quorum", "x-delivery-limit": 1_000})),
        (
            "resumed-single",
            json!({"x-queue-type": "quorum", "x-delivery-limit": 1_000, "x-single-active-consumer": true}),
        ),
    ] {
        let broker = Foreign::new(name, arguments).await.connect(ALL).await;
        publish_two_keys(&broker, name).await;
        check_attempts_continue(&broker, name).await;
    }
}

#[tokio::test]
async fn a_new_queue_with_the_same_name_inherits_no_failure() {
    let (node, queue) = (Node::shared().await, "reborn");
    let (broker, raw) = (windlass::open(&node.uri()).await.unwrap(), Raw::connect(&node.uri()).await);
    let first_attempt = async || {
        broker.create_keyed_queue(queue, 1).await.unwrap();
        let mut headers = FieldTable::default();
        headers.insert("windlass-key".into(), AMQPValue::LongString("a".into()));
        let properties = BasicProperties::default().with_message_id("7".into()).with_headers(headers);
        assert!(raw.publish_with(queue, b"a", properties).await);
        run_release(&broker, queue, 1).await[0].1
    };
    assert_eq!(first_attempt().await, 1);
    raw.channel().await.queue_delete(queue.into(), Default::default()).await.unwrap();
    assert_eq!(first_attempt().await, 1);
    broker.delete_queue(queue).await.unwrap();
    assert_eq!(raw.count("reborn.wait.attempts").await, None);
}

#[tokio::test]
async fn the_marker_is_read_as_in_format_8() {
    let (node, queue) = (Node::shared().await, "stored-attempts");
    let (broker, raw) = (windlass::open(&node.uri()).await.unwrap(), Raw::connect(&node.uri()).await);
    broker.create_keyed_queue(queue, 1).await.unwrap();
    let properties = windlass::rabbitmq::Properties::default().with_timestamp(1_800_000_000);
    broker
        .publish(queue, Message::new("a").with_id("7").with_key("k").with_metadata(properties))
        .await
        .unwrap();
    run_release(&broker, queue, 1).await;
    let text = String::from_utf8(raw.get("stored-attempts.wait.attempts").await.unwrap().body).unwrap();
    let (name, _) = text.split_once(' ').unwrap();
    assert_eq!(name, "571613c7336f5e79aae2bc6ddabe1631");
    let now = SystemClock.wall().duration_since(std::time::UNIX_EPOCH).unwrap().as_millis();
    assert!(raw.publish("stored-attempts.wait.attempts", "", format!("{name} 7 {now}\n").as_bytes()).await);
    assert_eq!(run_release(&broker, queue, 1).await[0].1, 7);
}

#[tokio::test]
async fn a_user_who_may_not_declare_the_marker_retries_in_the_process_and_is_warned_once() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (node, queue) = (Node::shared().await, "unstored");
    let owner = windlass::open(&node.uri()).await.unwrap();
    owner.create_keyed_queue(queue, 1).await.unwrap();
    publish_two_keys(&owner, queue).await;
    let broker = windlass::open(&node.uri_of("unstored", NO_CONFIGURE).await).await.unwrap();
    let handle = async |_: bytes::Bytes, _: Context| Err::<(), _>(HandlerError::failed("down"));
    let consumer =
        QueueConsumer::with_codec(broker.source(queue).await.unwrap(), windlass::codec::Raw, handle);
    let consumer =
        consumer.retry_policy(RetryPolicy::delays([Duration::from_millis(50); 3])).start().unwrap();
    let is_done = async || consumer.stats().dead_lettered == 3 && logs.count("cannot be stored") > 0;
    until("all are dead letters, and the user is warned", is_done).await;
    assert!(consumer.stop().await.error.is_none());
    assert_ne!(logs.count("grant the user configure and read on"), 0, "{}", logs.text());
    assert_eq!(logs.count("cannot be stored"), 1, "{}", logs.text());
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn a_bad_message_ends_although_a_process_ends_every_four_seconds() {
    let url = Node::shared().await.uri();
    let broker = windlass::open(&url).await.unwrap();
    broker.create_keyed_queue("deployed", 1).await.unwrap();
    check_processes_continue(&broker, &url, "deployed", "restarts::child_that_fails").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "another test runs it in a child process"]
async fn child_that_fails() {
    consume_as_child().await;
}
