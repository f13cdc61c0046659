//! The stored format. Never change a literal: old and new processes share their queues.

use serde_json::{Value, json};
use windlass::dead_letters::DeadLetters;
use windlass::message::Route;
use windlass::source::Nack;

use crate::steps::{ack_next, group, nack_next, with_queue, with_stream};
use crate::support::stored::{AT, BODY, assert_dead_letter, assert_order, cause, dead_lettered_at, order};

const ORDER: &str = "Nats-Expected-Stream: orders\r\n\
    windlass-id: order-7\r\n\
    tenant: acme\r\n\
    windlass-properties: {\"content_encoding\":\"lz4\",\"content_type\":\"image/png\",\"correlation_id\":\"request-3\"}\r\n";

const DEAD_LETTER: &str = "Nats-Expected-Stream: ORDERS@billing~dlq\r\n\
    windlass-stream: ORDERS\r\n\
    windlass-subject: orders.paid\r\n\
    windlass-group: billing\r\n\
    windlass-id: order-7\r\n\
    tenant: acme\r\n\
    windlass-cause: terminal\r\n\
    windlass-cause-detail: declined\r\n\
    windlass-origin-queue: ORDERS\r\n\
    windlass-properties: {\"content_encoding\":\"lz4\",\"content_type\":\"image/png\",\"correlation_id\":\"request-3\",\
    \"headers\":{\"windlass-attempts\":3,\"windlass-dead-lettered-at\":{\"$timestamp\":TIME}}}\r\n";

/// Returns the lines of a stored block. Some servers remove the first header.
fn lines(block: &[u8]) -> String {
    let lines = str::from_utf8(block).unwrap().split_inclusive('\n');
    lines.filter(|line| line.contains(':') && !line.starts_with("Nats-Expected-Stream")).collect()
}

#[tokio::test]
async fn a_queue_has_its_streams_and_its_consumers() {
    let (nats, _broker) = with_queue().await;
    let plain = nats.plain().await;
    for name in ["orders", "orders~dlq"] {
        let (stream, subject) =
            (plain.call(&format!("STREAM.INFO.{name}"), Value::Null).await, format!("windlass.{name}"));
        let found = ["subjects", "retention", "storage", "max_age"].map(|field| &stream["config"][field]);
        assert_eq!(json!(found), json!([[subject, format!("{subject}.>")], "workqueue", "file", 0]));
        let consumer = plain.consumer(name, "windlass").await;
        let found = ["filter_subject", "ack_wait", "max_deliver", "max_ack_pending"]
            .map(|field| &consumer["config"][field]);
        assert_eq!(json!(found), json!([subject, 30_000_000_000_u64, -1, -1]));
    }
}

#[tokio::test]
async fn special_characters_in_a_name_are_escaped() {
    let (nats, broker) = with_queue().await;
    broker.create_queue("a.b c/~=%ä").await.unwrap();
    assert_eq!(nats.plain().await.count("a~b=20c=2F=7E=3D=25ä").await, 0);
}

#[tokio::test]
async fn a_message_is_written_and_read() {
    let (nats, broker) = with_queue().await;
    broker.publish("orders", order()).await.unwrap();
    let (block, body) = nats.plain().await.last("orders", "windlass.orders").await;
    assert_eq!((lines(&block), &*body), (lines(ORDER.as_bytes()), BODY));
    nats.publish_raw(b"windlass.orders", ORDER.as_bytes(), BODY).await;
    nats.plain().await.publish("windlass.orders", "plain").await;
    let source = broker.source("orders").await.unwrap();
    for _ in 0..2 {
        assert_order(&ack_next(&source).await, (1, 0));
    }
    assert_eq!(ack_next(&source).await.id(), "orders-3");
}

#[tokio::test]
async fn a_dead_letter_is_written() {
    let (_nats, plain, broker) = with_stream().await;
    broker.publish_to("ORDERS", "orders.paid", order()).await.unwrap();
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    for nack in [Nack::retry("test"), Nack::retry("test"), Nack::dead_letter(cause())] {
        nack_next(&source, nack).await;
    }
    let (block, body) = plain.last("ORDERS@billing~dlq", "windlass.ORDERS@billing~dlq").await;
    let at = dead_lettered_at(lines(&block).split_once("windlass-properties:").unwrap().1);
    assert_eq!(
        (lines(&block), &*body),
        (lines(DEAD_LETTER.replace("TIME", &at.to_string()).as_bytes()), BODY)
    );
}

#[tokio::test]
async fn a_dead_letter_is_read_whole_and_in_parts() {
    let (nats, plain, broker) = with_stream().await;
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    let headers = DEAD_LETTER.replace("TIME", &AT.to_string());
    let whole = [b"NATS/1.0\r\n", headers.as_bytes(), b"\r\n", BODY].concat();
    for part in [&whole[..100], &whole[100..]] {
        plain.publish("windlass.ORDERS@billing~dlq.parts", part.to_vec()).await;
    }
    nats.publish_raw(b"windlass.ORDERS@billing~dlq", b"windlass-parts: 1,2\r\n", b"").await;
    nats.publish_raw(b"windlass.ORDERS@billing~dlq", headers.as_bytes(), BODY).await;
    let letters = DeadLetters::new(&broker, "ORDERS").options(group("billing"));
    letters.list().await.unwrap().iter().for_each(|letter| assert_dead_letter(letter, "ORDERS"));
    assert_eq!(letters.redrive().await.unwrap().done, 2);
    for _ in 0..2 {
        let message = ack_next(&source).await;
        assert_order(&message, (1, 0));
        assert_eq!(message.route(), Some(&Route::new("ORDERS", "orders.paid")));
    }
}
