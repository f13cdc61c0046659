//! The message that the modules `stored` write and read.
//!
//! These modules have the literal data of four formats. Format 1 is that of commit a2f3bb0, for RabbitMQ only. Format 2
//! is that of 0.1.0, commit 64a41b3. Format 3 is that of 0.1.1, commit c85670a, and adds Kafka, NATS, BullMQ and JSON
//! Lines. Format 4 is that of 0.1.2, commit ee5cb53, and adds SQLite, the inbox, the outbox and PostgreSQL's schema 3.
//!
//! Queues outlive upgrades, and old and new processes share them. So never change a literal to make a test pass.

use std::time::{Duration, SystemTime};

use windlass::clock::{Clock, SystemClock};
use windlass::memory::MemoryBroker;
use windlass::source::{Cause, DeadLetter, Nack};
use windlass::{Broker, Message};

use super::wait::receive;

pub const BODY: &[u8] = b"\x00\xff";

/// The properties of [`order`] on PostgreSQL, Redis and SQS.
pub const PROPERTIES: &str = concat!(
    r#"{"content_encoding":"lz4","content_type":"image/png","correlation_id":"request-3","#,
    r#""headers":{"tenant":"acme"}}"#,
);

/// The header that a retry has since then, in addition to its format. Earlier versions take it for one of the publisher.
pub const LAST_ERROR: &str = "windlass-last-error";

/// The time of the literal dead letters, in seconds since the Unix epoch.
pub const AT: u64 = 1_700_000_000;

/// The key of [`order`] from the queue `orders` in the inbox `billing`.
pub const INBOX_KEY: &str = "7165800ce5ac5c8d96027294e9b0e90d";

/// The properties of outbox rows for the queue `parcels` and for the topic `news`.
pub const OUTBOX_ROWS: [&str; 2] = [
    r#"{"headers":{"windlass-order-key":"7","windlass-to-queue":"parcels"}}"#,
    r#"{"headers":{"windlass-to-topic":"news"}}"#,
];

pub fn order() -> Message {
    Message::new(BODY)
        .with_id("order-7")
        .with_content_type("image/png")
        .with_content_encoding("lz4")
        .with_correlation_id("request-3")
        .with_header("tenant", "acme")
}

pub fn cause() -> Cause {
    Cause::new("terminal").with_detail("declined")
}

/// Returns [`PROPERTIES`] with the one addition of a retry that has the cause `test`.
pub fn retry_properties() -> String {
    PROPERTIES.replace("}}", &format!(r#","{LAST_ERROR}":"test"}}}}"#))
}

/// Returns the properties of the dead-lettered [`order`] on PostgreSQL, Redis and SQS.
pub fn dead_letter_properties(queue: &str, attempts: u32, at: u64) -> String {
    let properties = concat!(
        r#"{"content_encoding":"lz4","content_type":"image/png","correlation_id":"request-3","#,
        r#""headers":{"tenant":"acme","windlass-attempts":ATTEMPTS,"windlass-cause":"terminal","#,
        r#""windlass-cause-detail":"declined","windlass-dead-lettered-at":{"$timestamp":TIME},"#,
        r#""windlass-origin-queue":"QUEUE"}}"#,
    );
    properties
        .replace("ATTEMPTS", &attempts.to_string())
        .replace("TIME", &at.to_string())
        .replace("QUEUE", queue)
}

/// Checks that `message` is [`order`], with this attempt and this number of unsettled deliveries.
#[track_caller]
pub fn assert_order(message: &Message, counts: (u32, u32)) {
    assert_eq!((message.id(), &message.body()[..], message.correlation_id()), ("order-7", BODY, "request-3"));
    assert_eq!((message.content_type(), message.content_encoding()), (Some("image/png"), Some("lz4")));
    assert_eq!(message.headers().get("tenant"), Some(&"acme".into()));
    assert_eq!((message.attempt(), message.unsettled_deliveries()), counts);
}

/// Checks that `message` was dead-lettered at [`AT`], after 3 attempts.
#[track_caller]
pub fn assert_dead_letter(message: &Message, queue: &str) {
    let letter = DeadLetter::of(message).unwrap();
    let at = SystemTime::UNIX_EPOCH + Duration::from_secs(AT);
    assert_eq!((letter.cause, letter.attempts, &*letter.queue, letter.at), (cause(), 3, queue, at));
}

/// Checks that a stored time is recent and in seconds, and returns it.
#[track_caller]
pub fn recent(seconds: u64) -> u64 {
    let now = SystemClock.wall().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_secs();
    assert!(now.abs_diff(seconds) < 600, "{seconds} is far from {now}");
    seconds
}

/// Returns the time in the properties of a new dead letter.
#[track_caller]
pub fn dead_lettered_at(properties: &str) -> u64 {
    let properties: serde_json::Value = serde_json::from_str(properties).unwrap();
    recent(properties["headers"]["windlass-dead-lettered-at"]["$timestamp"].as_u64().unwrap())
}

/// Receives a message, nacks it, and closes the source. Returns the message.
pub async fn nack_next(broker: &Broker, queue: &str, nack: Nack) -> Message {
    let source = broker.source(queue).await.unwrap();
    let delivery = receive(&source).await;
    // Otherwise the source could prefetch the next attempt.
    source.release().await.unwrap();
    source.nack(delivery.receipt, nack).await.unwrap();
    source.close().await.unwrap();
    delivery.message
}

/// Checks that the [`OUTBOX_ROWS`] in the queue `orders` reach their destinations, with [`BODY`].
pub async fn assert_relayed(database: &Broker) {
    let remote = MemoryBroker::new();
    let broker = remote.broker();
    let destinations = [remote.queue("parcels").source(), broker.subscribe("news").await.unwrap()];
    let relay =
        windlass::outbox::relay(database.source("orders").await.unwrap(), broker.clone()).start().unwrap();
    for destination in &destinations {
        assert_eq!(receive(destination).await.message.body(), BODY);
    }
    assert_eq!(relay.stop().await.stats.acked, 2);
}
