//! The form of a priority in a queue, and the queues that refuse one, for both drivers.

use futures::future::try_join_all;
use lapin::BasicProperties;
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};
use windlass::json_lines::{self, Import};
use windlass::rabbitmq::Properties;
use windlass::{Broker, ErrorKind, Message};

use super::open;
use crate::support::rabbit::{Node, QueueType, Raw, RawMessage, Series};
use crate::support::{Logs, log_to, receive, until_some};

const HEADER: &str = "windlass-priority";

fn urgent(priority: u8) -> Message {
    Message::new("{}").with_priority(priority)
}

fn table(name: &str, value: AMQPValue) -> FieldTable {
    let mut table = FieldTable::default();
    table.insert(name.into(), value);
    table
}

async fn connect() -> (&'static Node, Raw, Broker) {
    let node = Node::shared().await;
    (node, Raw::connect(&node.uri()).await, open(&node.uri()).await)
}

async fn declare_sorted(raw: &Raw, queue: &str) {
    raw.declare(queue, QueueType::Classic, table("x-max-priority", AMQPValue::LongInt(5))).await;
}

async fn take(raw: &Raw, queue: &str) -> RawMessage {
    until_some("a message is ready", async || raw.get(queue).await).await
}

async fn assert_refused(broker: &Broker, queue: &str, message: Message, kind: ErrorKind, fix: &str) {
    let error = broker.publish(queue, message).await.unwrap_err();
    assert!(error.kind() == kind && !error.is_transient() && error.to_string().contains(fix), "{error}");
}

#[tokio::test]
async fn concurrent_messages_keep_their_order_and_have_only_the_native_priority() {
    let (_, raw, broker) = connect().await;
    declare_sorted(&raw, "sorted").await;
    let by_property = Message::new("").with_metadata(Properties::default().with_priority(3));
    let publish = |id: usize| broker.publish("sorted", urgent(5).with_id(id.to_string()));
    try_join_all((0..200).map(publish)).await.unwrap();
    broker.publish("sorted", by_property).await.unwrap();
    for id in 0..200 {
        let message = take(&raw, "sorted").await;
        assert_eq!(message.id(), id.to_string());
        assert_eq!((*message.properties.priority(), message.header(HEADER)), (Some(5), None));
    }
    assert_eq!(*take(&raw, "sorted").await.properties.priority(), Some(3));
}

#[tokio::test]
async fn a_copied_header_counts_only_without_a_native_priority() {
    let (_, raw, broker) = connect().await;
    raw.declare("copied", QueueType::Quorum, FieldTable::default()).await;
    for native in [Some(2), Some(0), None] {
        let copied =
            BasicProperties::default().with_headers(table(HEADER, AMQPValue::LongString("9".into())));
        assert!(
            raw.publish_with("copied", b"", native.into_iter().fold(copied, BasicProperties::with_priority))
                .await
        );
    }
    let source = broker.source("copied").await.unwrap();
    let mut priorities = Vec::new();
    for _ in 0..3 {
        let message = receive(&source).await.message;
        assert_eq!(message.headers().get(HEADER), None);
        priorities.push((message.priority(), message.as_sent().priority()));
    }
    priorities.sort_unstable();
    assert_eq!(priorities, [(Some(0), None), (Some(2), Some(2)), (Some(9), Some(9))]);
}

#[tokio::test]
async fn a_queue_refuses_the_priorities_that_it_would_ignore() {
    let (node, raw, broker) = connect().await;
    raw.declare("plain", QueueType::Classic, FieldTable::default()).await;
    raw.declare("quorum", QueueType::Quorum, FieldTable::default()).await;
    declare_sorted(&raw, "sorted").await;
    let durable = QueueDeclareOptions { durable: true, ..QueueDeclareOptions::default() };
    let stream = table("x-queue-type", AMQPValue::LongString("stream".into()));
    raw.channel().await.queue_declare("stream".into(), durable, stream).await.unwrap();
    let of_quorum_queue = match node.series() {
        Series(..4, _) => (9, "before RabbitMQ 4.0"),
        Series(4, ..3) => (4, "give urgent messages 5"),
        _ => (32, "use at most 31"),
    };
    for (queue, (priority, fix)) in [
        ("plain", (1, "without `x-max-priority`")),
        ("sorted", (6, "use at most 5")),
        ("stream", (1, "is a stream")),
        ("quorum", of_quorum_queue),
    ] {
        assert_refused(&broker, queue, urgent(priority), ErrorKind::Unsupported, fix).await;
        broker.publish(queue, urgent(0).with_key("a")).await.unwrap();
        let copy = json_lines::write(&urgent(priority));
        assert_eq!(Import::new(&broker, queue).run(copy.as_bytes()).await.unwrap().published, 1);
    }
    assert_eq!(raw.count("plain").await, Some((2, 0)));
    assert_eq!(broker.publish("missing", urgent(5)).await.unwrap_err().kind(), ErrorKind::Unroutable);
}

#[tokio::test]
async fn a_quorum_queue_refuses_an_urgent_message_that_would_not_go_first() {
    let (node, raw, broker) = connect().await;
    if node.series() < Series(4, 3) {
        return;
    }
    broker.create_queue("low").await.unwrap();
    try_join_all((0..200).map(|_| broker.publish("low", "{}"))).await.unwrap();
    for priority in 1..=4 {
        assert_refused(&broker, "low", urgent(priority), ErrorKind::Unsupported, "give urgent messages 5")
            .await;
    }
    broker.publish("low", urgent(5).with_id("first")).await.unwrap();
    assert_eq!(take(&raw, "low").await.id(), "first");

    raw.purge("low").await;
    let native = Message::new("").with_metadata(Properties::default().with_priority(1));
    broker.publish("low", native).await.unwrap();
    let received = receive(&broker.source("low").await.unwrap()).await.message;
    broker.create_queue("next").await.unwrap();
    for passed_on in [received.as_sent(), received.clone()] {
        broker.publish("next", passed_on).await.unwrap();
        assert_eq!(*take(&raw, "next").await.properties.priority(), Some(1));
    }
    assert_refused(&broker, "next", received.with_priority(2), ErrorKind::Unsupported, "with `Properties`")
        .await;
}

#[tokio::test]
async fn a_replaced_queue_is_looked_at_again() {
    let (_, raw, broker) = connect().await;
    let refused =
        async || assert_refused(&broker, "jobs", urgent(5), ErrorKind::Unsupported, "classic").await;
    raw.declare("jobs", QueueType::Classic, FieldTable::default()).await;
    refused().await;

    raw.channel().await.queue_delete("jobs".into(), Default::default()).await.unwrap();
    declare_sorted(&raw, "jobs").await;
    broker.publish("jobs", urgent(5)).await.unwrap();

    broker.delete_queue("jobs").await.unwrap();
    raw.declare("jobs", QueueType::Classic, FieldTable::default()).await;
    refused().await;
}

#[tokio::test]
async fn no_priority_reorders_a_key_in_the_keyed_queue_of_another_process() {
    let (node, _, broker) = connect().await;
    windlass::open(&node.uri()).await.unwrap().create_keyed_queue("keyed", 1).await.unwrap();
    assert_refused(&broker, "keyed", urgent(9).with_key("a"), ErrorKind::Invalid, "is keyed").await;

    broker.publish("keyed", urgent(0).with_key("a").with_id("zero")).await.unwrap();
    broker.publish("keyed", Message::new("").with_key("a").with_id("none")).await.unwrap();
    let copy = json_lines::write(&urgent(9).with_key("a").with_id("copy"));
    Import::new(&broker, "keyed").run(copy.as_bytes()).await.unwrap();
    let source = broker.source("keyed").await.unwrap();
    for expected in [("zero", Some(0)), ("none", None), ("copy", Some(9))] {
        let message = receive(&source).await.message;
        assert_eq!((message.id(), message.priority()), expected);
    }
}

#[tokio::test]
async fn a_priority_is_passed_on_unchecked_if_the_queue_is_unknown() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (node, raw, broker) = connect().await;
    raw.declare("plain", QueueType::Classic, FieldTable::default()).await;
    let (channel, none) = (raw.channel().await, FieldTable::default());
    channel
        .queue_bind("plain".into(), "amq.direct".into(), "a".into(), Default::default(), none)
        .await
        .unwrap();
    broker.publish_to("amq.direct", "a", urgent(5)).await.unwrap();

    let publisher = open(&node.uri_of("priority-publisher", ["", r"^amq\.default$", ""]).await).await;
    for _ in 0..2 {
        publisher.publish("plain", urgent(5)).await.unwrap();
    }
    for _ in 0..3 {
        assert_eq!(*take(&raw, "plain").await.properties.priority(), Some(5));
    }
    assert_eq!(logs.count("publishing them unchecked"), 1);
}
