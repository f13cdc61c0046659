//! Messages of other programs, with properties and headers that harm a client or the broker.

use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable, ShortString};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use windlass::rabbitmq::Properties;
use windlass::source::{Cause, DeadLetter, Delivery, Nack};
use windlass::{Broker, ErrorKind, Message, MessageSource};

use crate::support::rabbit::{Node, QueueType, Raw};
use crate::support::{Logs, bounded, log_to, receive, until, until_some};
use crate::{broker_with, until_ready};

const SOON: Duration = Duration::from_millis(10);

/// Creates a queue of each type and publishes a message with these headers to it.
async fn publish_with_headers(name: &str, headers: &[(&str, AMQPValue)]) -> (Raw, Broker, [String; 2]) {
    let node = Node::shared().await;
    let (raw, broker) = (Raw::connect(&node.uri()).await, windlass::open(&node.uri()).await.unwrap());
    let queues = [QueueType::Classic, QueueType::Quorum].map(|kind| (format!("{name}-{kind}"), kind));
    for (queue, kind) in &queues {
        raw.declare(queue, *kind, FieldTable::default()).await;
        broker.create_queue(queue).await.unwrap();
        let headers = headers.iter().map(|(name, value)| (ShortString::from(*name), value.clone()));
        let headers = FieldTable::from(headers.collect::<std::collections::BTreeMap<_, _>>());
        let properties = BasicProperties::default().with_message_id("a".into()).with_headers(headers);
        assert!(raw.publish_with(queue, b"{}", properties).await);
    }
    (raw, broker, queues.map(|(queue, _)| queue))
}

async fn retry(source: &Arc<dyn MessageSource>) -> Message {
    let delivery = receive(source).await;
    source.nack(delivery.receipt, Nack::retry_after(SOON, "test")).await.unwrap();
    delivery.message
}

/// Retries the only message of a queue, dead-letters it, and returns the dead letter.
async fn retry_and_dead_letter(broker: &Broker, queue: &str) -> Message {
    let source = broker.source(queue).await.unwrap();
    let first = retry(&source).await;
    let second = receive(&source).await;
    assert_eq!((second.message.id(), second.message.attempt()), (first.id(), 2));
    source.nack(second.receipt, Nack::dead_letter("test")).await.unwrap();
    source.close().await.unwrap();
    assert_eq!(broker.stats(queue).await.unwrap().ready, 0);
    let mut letters = broker.browse(&format!("{queue}.dlq"), 10).await.unwrap();
    assert_eq!((letters.len(), letters[0].id()), (1, first.id()));
    letters.remove(0)
}

/// The broker reads this header when it dead-letters a message itself, and some values crash the queue.
#[tokio::test]
async fn an_invalid_x_death_header_does_not_crash_the_queue() {
    let text = |text: &str| AMQPValue::LongString(text.into());
    let mut record = FieldTable::default();
    record.insert("count".into(), text("5"));
    let list = |value| AMQPValue::FieldArray(vec![value].into());
    for (index, deaths) in
        [text("5"), AMQPValue::Void, list(text("rejected")), list(AMQPValue::FieldTable(record))]
            .into_iter()
            .enumerate()
    {
        let (_, broker, queues) =
            publish_with_headers(&format!("deaths-{index}"), &[("x-death", deaths)]).await;
        for queue in queues {
            retry_and_dead_letter(&broker, &queue).await;
        }
    }
}

#[tokio::test]
async fn a_retry_is_not_sent_to_the_cc_queues_again() {
    let node = Node::shared().await;
    let raw = Raw::connect(&node.uri()).await;
    let recipients = ["copy-cc", "copy-bcc"];
    for queue in recipients {
        raw.declare(queue, QueueType::Classic, FieldTable::default()).await;
    }
    let keys =
        recipients.map(|queue| AMQPValue::FieldArray(vec![AMQPValue::LongString(queue.into())].into()));
    let [cc, bcc] = keys;
    let (_, broker, queues) = publish_with_headers("copy", &[("CC", cc), ("BCC", bcc)]).await;
    for queue in queues {
        retry_and_dead_letter(&broker, &queue).await;
    }
    for queue in recipients {
        assert_eq!(raw.count(queue).await, Some((2, 0)), "{queue} has the two originals");
    }
}

/// The broker refuses a copy with the user of the original, and drops one with its expiration.
#[tokio::test]
async fn a_retry_loses_the_user_and_the_expiration() {
    let (node, broker) = broker_with("properties").await;
    let producer = Raw::connect(&node.uri_of("producer", [".*"; 3]).await).await;
    let properties = BasicProperties::default()
        .with_user_id("producer".into())
        .with_expiration("60000".into())
        .with_type("order".into())
        .with_reply_to("answers".into());
    producer.publish_with("properties", b"{}", properties).await;
    retry_and_dead_letter(&broker, "properties").await;
    let letter = producer.get("properties.dlq").await.unwrap().properties;
    assert_eq!((letter.user_id(), letter.expiration()), (&None, &None));
    assert_eq!((letter.kind(), letter.reply_to()), (&Some("order".into()), &Some("answers".into())));
}

/// The number of the attempt no longer fits into the frame.
#[tokio::test]
async fn a_message_whose_headers_fill_a_frame_is_dead_lettered_without_the_largest() {
    let large = AMQPValue::LongString("x".repeat(131_072 - 60).into());
    let headers = [("large", large), ("small", AMQPValue::Boolean(true))];
    let (_, broker, queues) = publish_with_headers("large", &headers).await;
    for queue in queues {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let source = broker.source(&queue).await.unwrap();
        retry(&source).await;
        let letters = broker.browse(&format!("{queue}.dlq"), 10).await.unwrap();
        assert_eq!(letters.len(), 1);
        assert_eq!(DeadLetter::of(&letters[0]).unwrap().cause.code(), "not_retryable");
        let [warning] = &logs.dead_letters()[..] else { panic!("{}", logs.text()) };
        assert!(warning.contains("attempt=1 cause=not_retryable: "), "{warning}");
        assert!(letters[0].headers().get("large").is_none() && letters[0].headers().get("small").is_some());
    }
}

#[tokio::test]
async fn thousands_of_headers_survive_a_retry_and_a_dead_letter() {
    let names: Vec<_> = (0..3_000).map(|number| format!("header-{number}")).collect();
    let headers: Vec<_> = names.iter().map(|name| (name.as_str(), AMQPValue::LongLongInt(7))).collect();
    let (_, broker, queues) = publish_with_headers("thousands", &headers).await;
    for queue in queues {
        let letter = retry_and_dead_letter(&broker, &queue).await;
        assert!(names.iter().all(|name| letter.headers().get(name).is_some()));
    }
}

/// Publishes a message whose routing key, and the start of its properties, are these bytes. lapin can only send valid
/// ones.
async fn publish_bytes(node: &Node, exchange: &str, key: &[u8], properties: &[u8]) {
    let short = |text: &[u8]| [&[text.len() as u8], text].concat();
    let long = |bytes: &[u8]| [&(bytes.len() as u32).to_be_bytes(), bytes].concat();
    let frame = |kind: u8, channel: u8, payload: &[&[u8]]| {
        [&[kind, 0, channel][..], &long(&payload.concat()), &[0xCE]].concat()
    };
    let login = [&[0; 4][..], &short(b"PLAIN"), &long(b"\0guest\0guest"), &short(b"en_US")].concat();
    let sent = [
        b"AMQP\0\0\x09\x01".to_vec(),
        frame(1, 0, &[&[0, 10, 0, 11], &login]),
        frame(1, 0, &[&[0, 10, 0, 31, 0, 9, 0, 2, 0, 0, 0, 0]]),
        frame(1, 0, &[&[0, 10, 0, 40], &short(node.vhost().as_bytes()), &[0, 0]]),
        frame(1, 1, &[&[0, 20, 0, 10, 0]]),
        frame(1, 1, &[&[0, 60, 0, 40, 0, 0], &short(exchange.as_bytes()), &short(key), &[0]]),
        frame(2, 1, &[&[0, 60, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2], properties]),
        frame(3, 1, &[b"{}"]),
        frame(1, 0, &[&[0, 10, 0, 50, 0, 200, 0, 0, 0, 0, 0]]),
    ];
    let mut stream = TcpStream::connect(("127.0.0.1", node.amqp_port())).await.unwrap();
    stream.write_all(&sent.concat()).await.unwrap();
    let mut answers = Vec::new();
    while !answers.ends_with(&[0, 10, 0, 51, 0xCE]) {
        let read = bounded("the broker confirms the close", stream.read_buf(&mut answers)).await;
        assert_ne!(read.unwrap(), 0, "{answers:?}");
    }
}

#[tokio::test]
async fn an_id_that_is_not_text_is_retried_and_dead_lettered() {
    let (node, broker) = broker_with("binary").await;
    // Only the message id is set.
    publish_bytes(node, "", b"binary", &[0x00, 0x80, 4, 0xFF, 0xFE, b'a', 0x80]).await;
    until_ready(&broker, "binary", 1).await;
    assert_eq!(retry_and_dead_letter(&broker, "binary").await.id(), "??a?");
}

#[tokio::test]
async fn a_routing_key_that_is_not_text_is_retried_and_dead_lettered() {
    let (node, broker) = broker_with("binary-key").await;
    let channel = Raw::connect(&node.uri()).await.channel().await;
    let bound = channel.queue_bind(
        "binary-key".into(),
        "amq.fanout".into(),
        "".into(),
        Default::default(),
        FieldTable::default(),
    );
    bounded("bind", bound).await.unwrap();
    publish_bytes(node, "amq.fanout", b"\xFF\xFE", &[0x00, 0x80, 1, b'a']).await;
    until_ready(&broker, "binary-key", 1).await;
    retry_and_dead_letter(&broker, "binary-key").await;
}

#[tokio::test]
async fn tables_nested_a_thousand_deep_are_retried_and_dead_lettered() {
    let (node, broker) = broker_with("deep").await;
    let table = (0..1_000).fold(Vec::new(), |inner: Vec<u8>, _| {
        [&b"\x01tF"[..], &(inner.len() as u32).to_be_bytes(), &inner].concat()
    });
    // The headers and `reply_to`.
    let size = (table.len() as u32).to_be_bytes();
    let properties = [&[0x22, 0x00][..], &size, &table, b"\x07answers"].concat();
    publish_bytes(node, "", b"deep", &properties).await;
    until_ready(&broker, "deep", 1).await;
    // Without an id, the client makes one for each delivery.
    let source = broker.source("deep").await.unwrap();
    retry(&source).await;
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    let letter = broker.browse("deep.dlq", 10).await.unwrap().remove(0);
    assert!(letter.headers().get("t").is_some());
    assert_eq!(letter.metadata::<Properties>().unwrap().reply_to.as_deref(), Some("answers"));
}

/// RabbitMQ before 4.3 counts each requeue as a failed delivery. 4.0 deletes a message after 20 by default.
#[tokio::test]
async fn browsing_and_releasing_do_not_count_as_failed_deliveries() {
    let node = Node::shared().await;
    let raw = Raw::connect(&node.uri()).await;
    raw.declare("looked-at", QueueType::Quorum, FieldTable::default()).await;
    let (_, broker) = broker_with("looked-at").await;
    let ids = ["a", "b", "c"];
    for id in ids {
        broker.publish("looked-at", Message::new("{}").with_id(id)).await.unwrap();
    }
    for _ in 0..25 {
        let found = broker.browse("looked-at", 10).await.unwrap();
        assert_eq!(found.iter().map(Message::id).collect::<Vec<_>>(), ids);
    }
    let source = broker.source("looked-at").await.unwrap();
    for _ in 0..25 {
        let delivery = receive(&source).await;
        let unsettled = delivery.message.unsettled_deliveries();
        assert!(unsettled < 10, "{unsettled} unsettled deliveries");
        source.nack(delivery.receipt, Nack::requeue_now("test")).await.unwrap();
        // Releases the next message, which the broker has pushed already.
        until_ready(&broker, "looked-at", 2).await;
        source.release().await.unwrap();
    }
    until_ready(&broker, "looked-at", 3).await;
}

/// After many unsettled deliveries, a message is requeued as a copy, which this user may not publish.
#[tokio::test]
async fn a_user_who_may_only_read_can_requeue() {
    let unsettled = [("windlass-unsettled-deliveries", AMQPValue::LongInt(5))];
    let (_raw, _, queues) = publish_with_headers("read-only", &unsettled).await;
    let node = Node::shared().await;
    let spectator = windlass::open(&node.uri_of("spectator", ["", "", ".*"]).await).await.unwrap();
    for queue in queues {
        let source = spectator.source(&queue).await.unwrap();
        for _ in 0..2 {
            let delivery = receive(&source).await;
            assert!(delivery.message.unsettled_deliveries() >= 5);
            source.nack(delivery.receipt, Nack::requeue_now("test")).await.unwrap();
        }
    }
}

#[tokio::test]
async fn a_deleted_wait_queue_is_created_again() {
    let (_, broker) = broker_with("waits").await;
    broker.publish("waits", "{}").await.unwrap();
    let source = broker.source("waits").await.unwrap();
    for attempt in 1..=4 {
        let delivery = receive(&source).await;
        assert_eq!(delivery.message.attempt(), attempt);
        // The message has left this queue.
        broker.delete_queue("waits.wait.v2.10ms").await.unwrap();
        source.nack(delivery.receipt, Nack::retry_after(SOON, "test")).await.unwrap();
        // Without it, the retry would wait in the process, and arrive all the same.
        until("the wait queue exists", async || broker.stats("waits.wait.v2.10ms").await.is_ok()).await;
    }
}

/// The wait queue does not exist yet when all these retries start.
#[tokio::test]
async fn thousands_of_retries_at_once_can_create_the_wait_queue() {
    let (_, broker) = broker_with("crowd").await;
    try_join_all((0..3_000).map(|_| broker.publish("crowd", "{}"))).await.unwrap();
    let source = broker.source("crowd").await.unwrap();
    let deliveries = join_all((0..3_000).map(|_| receive(&source))).await;
    let nack = |delivery: Delivery| source.nack(delivery.receipt, Nack::retry_after(SOON, "test"));
    let retried = join_all(deliveries.into_iter().map(nack)).await;
    let failed: Vec<_> = retried.into_iter().filter_map(Result::err).collect();
    assert!(failed.is_empty(), "{} failed: {}", failed.len(), failed[0]);
    until("the wait queue exists", async || broker.stats("crowd.wait.v2.10ms").await.is_ok()).await;
}

#[tokio::test]
async fn a_message_is_kept_while_its_wait_queue_cannot_be_created() {
    let (node, _) = broker_with("restricted").await;
    let management = node.management();
    let worker = windlass::open(&node.uri_of("worker", ["", ".*", ".*"]).await).await.unwrap();
    worker.publish("restricted", Message::new("{}").with_id("a")).await.unwrap();
    let source = worker.source("restricted").await.unwrap();
    assert_eq!(retry(&source).await.attempt(), 1);
    management.put_permissions(node.vhost(), "worker", [".*"; 3]).await;
    let again = retry(&source).await;
    assert_eq!((again.id(), again.attempt()), ("a", 2));
    until_some("retries wait in the broker", async || {
        retry(&source).await;
        worker.stats("restricted.wait.v2.10ms").await.ok()
    })
    .await;
}

#[tokio::test]
async fn a_source_recovers_when_its_user_gets_the_permission_to_read() {
    let (node, broker) = broker_with("unread").await;
    broker.publish("unread", "{}").await.unwrap();
    let management = node.management();
    let reader = windlass::open(&node.uri_of("reader", ["", "", ".*"]).await).await.unwrap();
    let source = reader.source("unread").await.unwrap();
    management.put_permissions(node.vhost(), "reader", ["", "", ""]).await;
    let error = bounded("receive", source.receive()).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Refused, "{error}");
    management.put_permissions(node.vhost(), "reader", ["", "", ".*"]).await;
    let delivery = until_some("the message comes", async || source.receive().await.ok()).await;
    source.ack(delivery.receipt).await.unwrap();
}

/// lapin reads NUL, and refuses to send it.
#[tokio::test]
async fn an_id_with_nul_is_retried_and_dead_lettered() {
    let (node, broker) = broker_with("nul").await;
    publish_bytes(node, "", b"nul", &[0x00, 0x80, 3, b'a', 0, b'b']).await;
    until_ready(&broker, "nul", 1).await;
    assert_eq!(retry_and_dead_letter(&broker, "nul").await.id(), "a?b");
}

/// The limit of a frame applies only to publishers over AMQP 0-9-1. The broker sends all headers in one frame.
#[tokio::test]
async fn headers_above_the_limit_of_a_frame_do_not_end_the_connection() {
    let (node, broker) = broker_with("oversized").await;
    let headers = serde_json::json!({"large": "x".repeat(200_000), "small": "y"});
    let message = serde_json::json!({
        "properties": {"message_id": "a", "headers": headers},
        "routing_key": "oversized",
        "payload": "{}",
        "payload_encoding": "string",
    });
    let path = &(node.api_path("exchanges", "amq.default") + "/publish");
    let (status, answer) = node.management().request("POST", path, Some(&message)).await;
    assert!(status == 200 && answer["routed"] == true, "{status} {answer}");
    until_ready(&broker, "oversized", 1).await;
    let received = retry(&broker.source("oversized").await.unwrap()).await;
    assert_eq!(received.headers().get("large").and_then(|value| value.as_str()).map(str::len), Some(200_000));
    // No copy can have all headers.
    let letter =
        until_some("it is dead-lettered", async || broker.browse("oversized.dlq", 1).await.unwrap().pop());
    let letter = letter.await;
    assert_eq!(DeadLetter::of(&letter).unwrap().cause.code(), "not_retryable");
    let kept =
        ["small", "large", "windlass-headers-dropped"].map(|name| letter.headers().get(name).is_some());
    assert_eq!(kept, [true, false, true]);
}

#[tokio::test]
async fn a_dead_letter_drops_the_detail_of_its_cause_before_a_header_of_the_producer() {
    let (_, broker) = broker_with("nearly-full").await;
    broker
        .publish("nearly-full", Message::new("{}").with_header("large", "x".repeat(130_200)))
        .await
        .unwrap();
    let source = broker.source("nearly-full").await.unwrap();
    let nack = Nack::dead_letter(Cause::new("test").with_detail("y".repeat(2_000)));
    source.nack(receive(&source).await.receipt, nack).await.unwrap();
    let letter = async || broker.browse("nearly-full.dlq", 1).await.unwrap().pop();
    let letter = until_some("it is dead-lettered", letter).await;
    assert!(letter.headers().get("large").is_some());
    assert_eq!(DeadLetter::of(&letter).unwrap().cause, Cause::new("test"));
}

#[tokio::test]
async fn a_message_is_transient_only_on_request_and_its_dead_letter_is_persistent() {
    let (node, broker) = broker_with("modes").await;
    let raw = Raw::connect(&node.uri()).await;
    raw.declare("volatile", QueueType::Classic, FieldTable::default()).await;
    let mode_in = async |queue| *until_some(queue, || raw.get(queue)).await.properties.delivery_mode();
    for (message, mode) in [(Message::new(""), 2), (Message::new("").transient(), 1)] {
        broker.publish("volatile", message).await.unwrap();
        assert_eq!(mode_in("volatile").await, Some(mode));
    }

    broker.publish("modes", Message::new("").transient()).await.unwrap();
    let source = broker.source("modes").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!(mode_in("modes.dlq").await, Some(2));
}
