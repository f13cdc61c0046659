//! The streams, consumers and headers of [formats 3 and 4](crate::support::stored).
//!
//! A waiting retry has no separate data, because the server delays the next delivery of its message.

use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use serde_json::{Value, json};
use windlass::Message;
use windlass::broker::Once;
use windlass::clock::{Clock, SystemClock};
use windlass::dead_letters::DeadLetters;
use windlass::message::Route;
use windlass::source::Nack;

use crate::steps::{ack_next, group, nack_next, with_queue, with_stream};
use crate::support::stored::{
    AT, BODY, assert_dead_letter, assert_order, cause, dead_lettered_at, order, recent,
};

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

const REDRIVEN: &str = "Nats-Expected-Stream: ORDERS@billing\r\n\
    windlass-stream: ORDERS\r\n\
    windlass-subject: orders.paid\r\n\
    windlass-id: order-7\r\n\
    tenant: acme\r\n\
    windlass-properties: {\"content_encoding\":\"lz4\",\"content_type\":\"image/png\",\"correlation_id\":\"request-3\"}\r\n";

/// The lines that a delayed message has before those of [`ORDER`].
const SCHEDULE: &str = "Nats-Schedule: @at TIME\r\nNats-Schedule-Target: windlass.orders\r\n";

/// Returns the lines of a stored block. Some servers remove the first header.
fn lines(block: &[u8]) -> String {
    let lines = str::from_utf8(block).unwrap().split_inclusive('\n');
    lines.filter(|line| line.contains(':') && !line.starts_with("Nats-Expected-Stream")).collect()
}

#[tokio::test]
async fn a_queue_has_the_streams_and_the_consumers_of_format_3() {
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
async fn special_characters_in_a_name_are_escaped_as_in_format_3() {
    let (nats, broker) = with_queue().await;
    broker.create_queue("a.b c/~=%ä").await.unwrap();
    assert_eq!(nats.plain().await.count("a~b=20c=2F=7E=3D=25ä").await, 0);
}

#[tokio::test]
async fn a_message_is_written_and_read_as_in_format_3() {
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
async fn a_dead_letter_is_written_as_in_format_3() {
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
async fn a_dead_letter_of_format_3_is_read_whole_and_in_parts() {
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
    let listed = letters.list().await.unwrap();
    assert_eq!(listed.len(), 2);
    listed.iter().for_each(|letter| assert_dead_letter(letter, "ORDERS"));
    assert_eq!(letters.redrive().await.unwrap().done, 2);
    for _ in 0..2 {
        let message = ack_next(&source).await;
        assert_order(&message, (1, 0));
        assert_eq!(message.route(), Some(&Route::new("ORDERS", "orders.paid")));
    }
}

#[tokio::test]
async fn the_parts_of_a_large_dead_letter_are_written_as_in_format_3() {
    let (_nats, plain, broker) = with_stream().await;
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    plain.edit_stream("ORDERS@billing~dlq", json!({ "max_msg_size": 5_000 })).await;
    let body = vec![b'a'; 5_000];
    broker.publish_to("ORDERS", "orders.paid", order().with_body(body.clone())).await.unwrap();
    for nack in [Nack::retry("test"), Nack::retry("test"), Nack::dead_letter(cause())] {
        nack_next(&source, nack).await;
    }
    let (block, rest) = plain.last("ORDERS@billing~dlq", "windlass.ORDERS@billing~dlq").await;
    assert!(rest.is_empty());
    let (head, mut whole) = (lines(&block), Vec::new());
    for sequence in head.strip_prefix("windlass-parts: ").unwrap().trim_end().split(',') {
        let request = json!({ "seq": sequence.parse::<u64>().unwrap() });
        let part = plain.call("STREAM.MSG.GET.ORDERS@billing~dlq", request).await["message"].take();
        assert_eq!(part["subject"], "windlass.ORDERS@billing~dlq.parts");
        whole.extend(STANDARD.decode(part["data"].as_str().unwrap()).unwrap());
    }
    let whole = String::from_utf8(whole).unwrap();
    let at =
        dead_lettered_at(whole.lines().find_map(|line| line.strip_prefix("windlass-properties:")).unwrap());
    let headers = DEAD_LETTER.replace("TIME", &at.to_string());
    assert_eq!(whole, format!("NATS/1.0\r\n{headers}\r\n{}", "a".repeat(body.len())));
}

#[tokio::test]
async fn a_redriven_message_is_written_and_read_as_in_format_3() {
    let (nats, plain, broker) = with_stream().await;
    broker.source_with("ORDERS", &group("billing")).await.unwrap().close().await.unwrap();
    let letter = DEAD_LETTER.replace("TIME", &AT.to_string());
    nats.publish_raw(b"windlass.ORDERS@billing~dlq", letter.as_bytes(), BODY).await;
    DeadLetters::new(&broker, "ORDERS").options(group("billing")).redrive().await.unwrap();
    let (block, body) = plain.last("ORDERS@billing", "windlass.ORDERS@billing").await;
    assert_eq!((lines(&block), &*body), (lines(REDRIVEN.as_bytes()), BODY));
    nats.publish_raw(b"windlass.ORDERS@billing", REDRIVEN.as_bytes(), BODY).await;
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    for _ in 0..2 {
        let message = ack_next(&source).await;
        assert_order(&message, (1, 0));
        assert_eq!(message.route(), Some(&Route::new("ORDERS", "orders.paid")));
    }
}

#[tokio::test]
async fn a_delayed_message_is_written_and_read_as_in_format_3() {
    let (nats, broker) = with_queue().await;
    let plain = nats.plain().await;
    if !plain.has_schedules() {
        return crate::support::skip("the server cannot delay messages");
    }
    broker.publish_after("orders", order(), Duration::from_secs(3_600)).await.unwrap();
    let (block, body) = plain.last("orders", "windlass.orders.delayed.*").await;
    // The server adds this header.
    let found = lines(&block).replace("Nats-Rollup: sub\r\n", "");
    let due = found.lines().find_map(|line| line.strip_prefix("Nats-Schedule: @at ")).unwrap();
    recent(humantime::parse_rfc3339(due).unwrap().duration_since(UNIX_EPOCH).unwrap().as_secs() - 3_600);
    assert_eq!((&*found, &*body), (&*lines((SCHEDULE.replace("TIME", due) + ORDER).as_bytes()), BODY));

    let soon = humantime::format_rfc3339_nanos(SystemClock.wall() + Duration::from_secs(1));
    let headers = SCHEDULE.replace("TIME", &soon.to_string()) + ORDER;
    nats.publish_raw(b"windlass.orders.delayed.7d4448409dc041d1b2455ffdce74fad2", headers.as_bytes(), BODY)
        .await;
    let message = ack_next(&broker.source("orders").await.unwrap()).await;
    assert_order(&message, (1, 0));
    assert_eq!(message.headers(), order().headers());
}

#[tokio::test]
async fn an_id_and_headers_that_are_not_plain_are_written_and_read_as_in_format_3() {
    const ESCAPED: &str = "windlass-id: a%20b%25%C3%A4\r\n\
        windlass-properties: {\"headers\":{\"Nats-Rollup\":\"all\",\"note\":\"a\\nb\",\"shard\":3}}\r\n";
    let (nats, broker) = with_queue().await;
    let sent = Message::new("").with_id("a b%ä").with_header("Nats-Rollup", "all");
    let sent = sent.with_header("note", "a\nb").with_header("shard", 3_i64);
    broker.publish("orders", sent.clone()).await.unwrap();
    assert_eq!(lines(&nats.plain().await.last("orders", "windlass.orders").await.0), ESCAPED);
    nats.publish_raw(b"windlass.orders", ESCAPED.as_bytes(), b"").await;
    let source = broker.source("orders").await.unwrap();
    for _ in 0..2 {
        let message = ack_next(&source).await;
        assert_eq!((message.id(), message.headers()), (sent.id(), sent.headers()));
    }
}

#[tokio::test]
async fn the_key_of_a_message_is_written_and_read_as_in_format_4() {
    const KEY: &str = "Nats-Msg-Id: first\r\nwindlass-once: 1\r\n";
    let (nats, broker) = with_queue().await;
    broker.publish_once("orders", order(), Once::new("first", Duration::from_secs(120))).await.unwrap();
    let (block, _) = nats.plain().await.last("orders", "windlass.orders").await;
    assert_eq!(lines(&block), lines([KEY, ORDER].concat().as_bytes()));
    nats.publish_raw(b"windlass.orders", (KEY.replace("first", "second") + ORDER).as_bytes(), BODY).await;
    let source = broker.source("orders").await.unwrap();
    for _ in 0..2 {
        assert_eq!(ack_next(&source).await.headers(), order().headers());
    }
}

#[tokio::test]
async fn a_claim_names_its_owner_as_in_format_4() {
    let (nats, broker) = with_queue().await;
    let _owner = broker.claim("mine").await.unwrap();
    let plain = nats.plain().await;
    let consumer = plain.consumer("mine", "windlass-claim").await;
    let stream = plain.call("STREAM.INFO.mine", Value::Null).await;
    let metadata = &stream["config"]["metadata"];
    assert_eq!(
        metadata["windlass_owner"],
        consumer["config"]["metadata"]["windlass_owner"].as_str().unwrap()
    );
    assert_eq!(metadata["windlass_first_sequence"], stream["config"]["first_seq"].to_string());
}
