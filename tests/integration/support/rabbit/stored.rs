//! The properties of the [stored message](super::super::stored) on the wire of AMQP 0-9-1.

use lapin::BasicProperties;
use lapin::protocol::basic::{gen_properties, parse_properties};
use lapin::types::FieldTable;
use windlass::Broker;
use windlass::dead_letters::DeadLetters;

use super::super::stored::{AT, BODY, assert_dead_letter, assert_order, recent};
use super::Raw;
use super::raw::RawMessage;
use super::wait::{receive, until, until_some};

/// Both formats.
pub const ATTEMPT_2: &[u8] = b"\x10windlass-attempti\0\0\0\x02";

/// Format 2.
const UNSETTLED_4: &[u8] = b"\x1dwindlass-unsettled-deliveriesi\0\0\0\x04";

/// Format 2, after a retry over AMQP 1.0.
pub const ANNOTATED_ATTEMPT_2: &[u8] = b"\x1dx-opt-header-windlass-attemptl\0\0\0\0\0\0\0\x02\
    \x2ax-opt-header-windlass-unsettled-deliveriesl\0\0\0\0\0\0\0\0";

/// Returns the headers of a dead letter in both formats.
pub fn dead_letter(queue: &str, at: u64) -> Vec<u8> {
    let start = b"\x11windlass-attemptsi\0\0\0\x03\
        \x0ewindlass-causeS\0\0\0\x08terminal\
        \x15windlass-cause-detailS\0\0\0\x08declined\
        \x19windlass-dead-lettered-atT";
    [&start[..], &at.to_be_bytes(), b"\x15windlass-origin-queueS", &sized(queue.as_bytes())].concat()
}

/// Returns the headers of a message that format 2 has dead-lettered over AMQP 1.0.
pub fn annotated_dead_letter(queue: &str, at: u64) -> Vec<u8> {
    let start = b"\x1dx-opt-header-windlass-attemptS\0\0\0\0\
        \x1ex-opt-header-windlass-attemptsl\0\0\0\0\0\0\0\x03\
        \x1bx-opt-header-windlass-causeS\0\0\0\x08terminal\
        \x22x-opt-header-windlass-cause-detailS\0\0\0\x08declined\
        \x29x-opt-header-windlass-dead-letter-pendingS\0\0\0\0\
        \x26x-opt-header-windlass-dead-lettered-atl";
    let end = b"\x2ax-opt-header-windlass-unsettled-deliveriesl\0\0\0\0\0\0\0\0";
    let queue = sized(queue.as_bytes());
    [&start[..], &at.to_be_bytes(), b"\x22x-opt-header-windlass-origin-queueS", &queue, end].concat()
}

fn sized(bytes: &[u8]) -> Vec<u8> {
    [&(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

/// Returns the flags, the content type and encoding, the headers, the delivery mode, the correlation id and the id.
fn properties(headers: &[u8]) -> Vec<u8> {
    let headers = sized(&[b"\x06tenantS\0\0\0\x04acme", headers].concat());
    [b"\xf4\x80\x09image/png\x03lz4", &headers[..], b"\x02\x09request-3\x07order-7"].concat()
}

/// Publishes the message with these additional headers.
pub async fn store(raw: &Raw, queue: &str, headers: &[u8]) {
    let properties: BasicProperties = parse_properties(&properties(headers)[..]).unwrap().1;
    assert!(raw.publish_with(queue, BODY, properties).await);
}

pub async fn take(raw: &Raw, queue: &str) -> RawMessage {
    until_some("a message arrives", || raw.get(queue)).await
}

/// Checks that the message has exactly these additional headers, apart from those of the broker, and from
/// `windlass-counted-for`, which released processes only pass on.
#[track_caller]
pub fn assert_stored(message: &RawMessage, headers: &[u8]) {
    assert_properties(message, &properties(headers));
}

/// Like [`assert_stored`], for a new message. It also has its time, which all releases read as that of another producer.
#[track_caller]
pub fn assert_published(message: &RawMessage) {
    const HAS_TIMESTAMP: u8 = 0x40;
    let mut expected = properties(b"");
    expected[1] |= HAS_TIMESTAMP;
    expected.extend(recent(message.properties.timestamp().unwrap()).to_be_bytes());
    assert_properties(message, &expected);
}

#[track_caller]
fn assert_properties(message: &RawMessage, expected: &[u8]) {
    let mut own = message.properties.headers().as_ref().unwrap().inner().clone();
    own.retain(|name, _| !name.as_str().starts_with("x-") || name.as_str().starts_with("x-opt-header-"));
    own.retain(|name, _| !name.as_str().ends_with("windlass-counted-for"));
    let found = message.properties.clone().with_headers(FieldTable::from(own));
    let found: Vec<u8> = gen_properties(&found)(Vec::new().into()).unwrap().into_inner().0;
    assert_eq!(found.escape_ascii().to_string(), expected.escape_ascii().to_string());
    assert_eq!(message.body, BODY);
}

/// Checks that `broker` reads the counts of both formats, and lists and redrives their dead letters.
pub async fn assert_reads_both_formats(broker: &Broker, raw: &Raw, queue: &str) {
    for (headers, counts) in
        [(&[][..], (1, 0)), (ATTEMPT_2, (2, 0)), (UNSETTLED_4, (1, 4)), (ANNOTATED_ATTEMPT_2, (2, 0))]
    {
        store(raw, queue, headers).await;
        // An open source can requeue a message when its prefetch changes, which counts before RabbitMQ 4.3.
        let source = broker.source(queue).await.unwrap();
        let delivery = receive(&source).await;
        assert_order(&delivery.message, counts);
        source.ack(delivery.receipt).await.unwrap();
        source.close().await.unwrap();
    }
    let source = broker.source(queue).await.unwrap();
    let letters = DeadLetters::new(broker, queue);
    let until_count = async |count| {
        until("the dead letters are counted", async || letters.count().await.unwrap() == count).await;
    };
    for headers in [dead_letter(queue, AT), annotated_dead_letter(queue, AT)] {
        store(raw, &format!("{queue}.dlq"), &headers).await;
        until_count(1).await;
        assert_dead_letter(&letters.list().await.unwrap()[0], queue);
        assert_eq!(letters.redrive().await.unwrap().done, 1);
        let delivery = receive(&source).await;
        assert_eq!((delivery.message.id(), delivery.message.attempt()), ("order-7", 1));
        source.ack(delivery.receipt).await.unwrap();
        until_count(0).await;
    }
}
