//! The queues and headers of [formats 1, 2, 4, 5, 7 and 8](crate::support::stored).

use std::time::Duration;

use futures::TryStreamExt;
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};
use serde_json::{Value, json};
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;

use crate::broker_with;
use crate::support::rabbit::creation::own_objects;
use crate::support::rabbit::stored::{
    ATTEMPT_2, assert_published, assert_reads_both_formats, assert_stored, dead_letter, store, take,
};
use crate::support::rabbit::{Node, QueueType, Raw};
use crate::support::stored::{assert_order, cause, nack_next, order, recent};
use crate::support::{bounded, receive, until};

/// The headers with which format 7 delays a message for an hour. Earlier releases only pass them on.
const DIRECTIONS: &[u8] = b"\x0dwindlass-waitS\0\0\0\x053600s\
    \x13windlass-wait-3600sS\0\0\0\x04back\
    \x12windlass-wait-fromS\0\0\0\0";

/// Returns the arguments of a wait queue in format 1.
fn wait_arguments(queue: &str, milliseconds: i64) -> FieldTable {
    let mut arguments = FieldTable::default();
    arguments.insert("x-message-ttl".into(), AMQPValue::LongLongInt(milliseconds));
    for (name, text) in [
        ("x-dead-letter-exchange", ""),
        ("x-dead-letter-routing-key", queue),
        ("x-dead-letter-strategy", "at-least-once"),
        ("x-overflow", "reject-publish"),
    ] {
        arguments.insert(name.into(), AMQPValue::LongString(text.into()));
    }
    arguments
}

/// Adds the argument that all quorum queues have in format 2.
fn with_delivery_limit(mut arguments: FieldTable) -> FieldTable {
    arguments.insert("x-delivery-limit".into(), AMQPValue::LongLongInt(1_000_000));
    arguments
}

#[tokio::test]
async fn the_queues_of_format_1_keep_working() {
    let raw = Raw::connect(&Node::shared().await.uri()).await;
    for kind in [QueueType::Classic, QueueType::Quorum] {
        let queue = format!("format-1-{kind}");
        let wait = format!("{queue}.wait.100");
        raw.declare(&queue, kind, FieldTable::default()).await;
        raw.declare(&format!("{queue}.dlq"), kind, FieldTable::default()).await;
        raw.declare(&wait, QueueType::Quorum, wait_arguments(&queue, 100)).await;
        store(&raw, &wait, ATTEMPT_2).await;

        let (_, broker) = broker_with(&queue).await;
        let retry = Nack::retry_after(Duration::from_millis(100), "test");
        assert_order(&nack_next(&broker, &queue, retry).await, (2, 0));
        assert_order(&nack_next(&broker, &queue, Nack::dead_letter(cause())).await, (3, 0));
        let letter = take(&raw, &format!("{queue}.dlq")).await;
        let at = letter.header("windlass-dead-lettered-at").unwrap().as_timestamp().unwrap();
        assert_stored(&letter, &dead_letter(&queue, recent(at)));
    }
}

#[tokio::test]
async fn the_headers_of_both_formats_are_read() {
    let (node, broker) = broker_with("stored-read").await;
    assert_reads_both_formats(&broker, &Raw::connect(&node.uri()).await, "stored-read").await;
}

#[tokio::test]
async fn messages_and_retries_are_written_as_in_both_formats() {
    let (node, broker) = broker_with("stored").await;
    let raw = Raw::connect(&node.uri()).await;
    broker.publish("stored", order()).await.unwrap();
    assert_published(&take(&raw, "stored").await);

    store(&raw, "stored", b"").await;
    nack_next(&broker, "stored", Nack::retry_after(Duration::from_secs(3_600), "test")).await;
    let mut retry = take(&raw, "stored.wait.v2.3600s").await;
    // Format 8 adds these two.
    let mut headers = retry.properties.headers().as_ref().unwrap().inner().clone();
    assert_eq!(headers.remove("windlass-wait-for"), Some(AMQPValue::LongLongInt(3_600_000)));
    recent(headers.remove("windlass-wait-since").unwrap().as_long_long_int().unwrap() as u64 / 1_000);
    retry.properties = retry.properties.with_headers(headers.into());
    assert_stored(&retry, &[ATTEMPT_2, DIRECTIONS].concat());
    assert_eq!(retry.header("windlass-counted-for"), Some(&AMQPValue::LongString("2 0 stored".into())));
}

/// The broker refuses a declaration with other arguments. Since format 2, `create_queue` accepts such a queue if the
/// refusal has the word `inequivalent`.
#[tokio::test]
async fn format_2_accepts_a_new_queue_and_its_dead_letter_queue() {
    let (node, _) = broker_with("format-2").await;
    let raw = Raw::connect(&node.uri()).await;
    let mut arguments = with_delivery_limit(FieldTable::default());
    arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
    let durable = lapin::options::QueueDeclareOptions { durable: true, ..Default::default() };
    for (queue, argument) in [("format-2", "x-dead-letter-exchange"), ("format-2.dlq", "x-overflow")] {
        let channel = raw.channel().await;
        let refusal = channel.queue_declare(queue.into(), durable, arguments.clone()).await.unwrap_err();
        assert!(refusal.to_string().contains(&format!("inequivalent arg '{argument}'")), "{refusal}");
    }
}

#[tokio::test]
async fn a_wait_queue_of_format_2_keeps_working() {
    let (node, broker) = broker_with("limited-wait").await;
    let raw = Raw::connect(&node.uri()).await;
    let arguments = with_delivery_limit(wait_arguments("limited-wait", 100));
    raw.declare("limited-wait.wait.100", QueueType::Quorum, arguments).await;
    store(&raw, "limited-wait.wait.100", ATTEMPT_2).await;
    assert_order(&nack_next(&broker, "limited-wait", Nack::dead_letter(cause())).await, (2, 0));
}

/// Declares the wait queue of format 7 for 100 ms, with its exchanges.
async fn declare_wait_queue_of_format_7(node: &Node, queue: &str) {
    let (management, name) = (node.management(), |label: &str| format!("{queue}.wait.{label}"));
    let (wait, back) = (name("100ms"), name("back"));
    for (exchange, alternate) in [(&name("in"), &name("in")), (&wait, &back)] {
        let arguments = json!({"alternate-exchange": alternate});
        let settings =
            json!({"type": "headers", "durable": true, "auto_delete": true, "arguments": arguments});
        management.request("PUT", &node.api_path("exchanges", exchange), Some(&settings)).await;
    }
    let (raw, mut arguments) = (Raw::connect(&node.uri()).await, wait_arguments(queue, 100).inner().clone());
    arguments.remove("x-dead-letter-routing-key");
    arguments.insert("x-dead-letter-exchange".into(), AMQPValue::LongString(wait.as_str().into()));
    raw.declare(&wait, QueueType::Quorum, arguments.into()).await;
    for (exchange, header) in [(name("in"), "windlass-wait"), (wait.clone(), "windlass-wait-100ms")] {
        let binding = json!({"arguments": {"x-match": "all", header: "100ms"}});
        let path = format!("{}/{exchange}/q/{wait}", node.api_path("bindings", "e"));
        management.request("POST", &path, Some(&binding)).await;
    }
}

#[tokio::test]
async fn the_wait_queues_of_format_7_reach_the_next_claim_and_are_deleted_with_it() {
    let (node, broker) = broker_with("any").await;
    declare_wait_queue_of_format_7(node, "slot").await;
    let source = broker.claim("slot").await.unwrap();
    store(&Raw::connect(&node.uri()).await, "slot.wait.100ms", ATTEMPT_2).await;
    assert_order(&receive(&source).await.message, (2, 0));

    broker.delete_queue("slot").await.unwrap();
    for kind in ["queues", "exchanges"] {
        assert_eq!(own_objects(node, kind).await, [""; 0]);
    }
}

/// The broker refuses a process that declares one of these with other settings.
#[tokio::test]
async fn a_way_is_declared_as_in_format_8() {
    let (node, broker) = broker_with("way").await;
    broker.publish_after("way", order(), Duration::from_secs(33)).await.unwrap();
    let management = node.management();
    for (name, kind, internal, alternate) in [
        ("way.wait.v2.in", "headers", false, "way.wait.v2.in"),
        ("way.wait.v2.32s", "headers", true, "way.wait.v2.back"),
        ("way.wait.v2.back", "fanout", false, "way.wait.v2.back"),
    ] {
        let found = management.try_get(&node.api_path("exchanges", name)).await.unwrap();
        let settings = Value::from_iter(
            ["type", "durable", "auto_delete", "internal", "arguments"].map(|key| found[key].clone()),
        );
        assert_eq!(settings, json!([kind, true, false, internal, {"alternate-exchange": alternate}]));
    }
    let queue = management.try_get(&node.api_path("queues", "way.wait.v2.32s")).await.unwrap();
    let arguments = json!({
        "x-queue-type": "quorum",
        "x-message-ttl": 32_000,
        "x-dead-letter-exchange": "way.wait.v2.32s",
        "x-dead-letter-strategy": "at-least-once",
        "x-overflow": "reject-publish",
    });
    assert_eq!(queue["arguments"], arguments);
    let bindings =
        management.try_get(&(node.api_path("queues", "way.wait.v2.1s") + "/bindings")).await.unwrap();
    let link =
        bindings.as_array().unwrap().iter().find(|binding| binding["source"] == "way.wait.v2.32s").unwrap();
    assert_eq!(link["arguments"], json!({"x-match": "all", "windlass-wait-32s": "1s"}));
}

#[tokio::test]
async fn properties_that_a_copy_cannot_have_are_written_and_read_as_in_format_4() {
    let (node, broker) = broker_with("withheld").await;
    let raw = Raw::connect(&node.uri()).await;
    let sent = BasicProperties::default().with_expiration("3600000".into()).with_user_id("guest".into());
    assert!(raw.publish_with("withheld", b"{}", sent.with_cluster_id("east".into())).await);
    nack_next(&broker, "withheld", Nack::dead_letter(cause())).await;
    let letter = take(&raw, "withheld.dlq").await;
    for (name, text) in
        [("windlass-expiration", "3600000"), ("windlass-user-id", "guest"), ("windlass-cluster-id", "east")]
    {
        assert_eq!(letter.header(name), Some(&AMQPValue::LongString(text.into())), "{name}");
    }

    assert!(raw.publish_with("withheld.dlq", b"{}", letter.properties).await);
    DeadLetters::new(&broker, "withheld").redrive().await.unwrap();
    let copy = take(&raw, "withheld").await;
    assert_eq!(copy.header("windlass-expiration"), Some(&AMQPValue::LongString("3600000".into())));
    assert_eq!(copy.properties.expiration(), &None);
}

#[tokio::test]
async fn the_counts_of_format_5_apply_only_in_their_queue() {
    const COUNTED_FOR: &[u8] = b"\x14windlass-counted-forS\0\0\0\x122 0 stored-counted";
    for (queue, attempt) in [("stored-counted", 2), ("stored-copied", 1)] {
        let (node, broker) = broker_with(queue).await;
        store(&Raw::connect(&node.uri()).await, queue, &[ATTEMPT_2, COUNTED_FOR].concat()).await;
        assert_order(&receive(&broker.source(queue).await.unwrap()).await.message, (attempt, 0));
    }
}

/// Declares a marker queue as in format 5. The broker refuses that if the queue exists with other arguments.
async fn declare_marker(raw: &Raw, name: &str, expiry_millis: i64) {
    let mut arguments = FieldTable::default();
    arguments.insert("x-expires".into(), AMQPValue::LongLongInt(expiry_millis));
    raw.declare(name, QueueType::Classic, arguments).await;
}

#[tokio::test]
async fn format_5_can_declare_the_marker_for_redeliveries_again() {
    const MARKER: &str = "stored-classic.wait.redelivered";
    let (node, broker) = broker_with("any").await;
    let raw = Raw::connect(&node.uri()).await;
    for queue in ["stored-classic", "stored-classic.dlq"] {
        raw.declare(queue, QueueType::Classic, FieldTable::default()).await;
    }
    store(&raw, "stored-classic", b"").await;
    nack_next(&broker, "stored-classic", Nack::requeue_now("test")).await;

    // Only consumers and streams count crashes.
    let mut deliveries = broker.source("stored-classic").await.unwrap().deliveries();
    let _redelivered = bounded("the message returns", deliveries.try_next()).await.unwrap().unwrap();
    until("the source consumes the marker", async || raw.count(MARKER).await == Some((0, 1))).await;
    declare_marker(&raw, MARKER, 3_600_000).await;
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn format_5_can_declare_the_marker_for_failures_again() {
    const MARKER: &str = "stored-failing.wait.failing";
    let (node, broker) = broker_with("stored-failing").await;
    let raw = Raw::connect(&node.uri()).await;
    store(&raw, "stored-failing", b"").await;
    let source = broker.source("stored-failing").await.unwrap();
    until("the source declares the marker", async || {
        let retry = Nack::retry_after(Duration::from_secs(1), "test");
        source.nack(receive(&source).await.receipt, retry).await.unwrap();
        raw.count(MARKER).await.is_some()
    })
    .await;
    declare_marker(&raw, MARKER, 150_000).await;
}

#[tokio::test]
async fn a_deadline_is_written_and_read_as_in_format_8() {
    let (node, broker) = broker_with("deadline").await;
    let raw = Raw::connect(&node.uri()).await;
    broker.publish("deadline", order().with_expiration(Duration::from_secs(3_600))).await.unwrap();
    let stored = take(&raw, "deadline").await;
    let millis = stored.header("windlass-expires-at").unwrap().as_long_long_int().unwrap() as u64;
    recent(millis / 1_000 - 3_600);

    assert!(raw.publish_with("deadline", b"{}", stored.properties).await);
    let message = receive(&broker.source("deadline").await.unwrap()).await.message;
    assert_eq!(message.expires_at(), Some(std::time::UNIX_EPOCH + Duration::from_millis(millis)));
}
