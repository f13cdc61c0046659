//! The message that the modules `stored` write and read.
//!
//! These modules have the literal data of each format. Format 1 is that of commit a2f3bb0, for RabbitMQ only. Format 2
//! is that of 0.1.0, commit 64a41b3. Format 3 is that of 0.1.1, commit c85670a, and adds Kafka, NATS, BullMQ and JSON
//! Lines. Format 4 is that of 0.1.2, commit ee5cb53, and adds SQLite, the inbox, the outbox and PostgreSQL's schema 3.
//! Format 5 is that of 0.1.3, commit e8970726, and adds keyed queues, shared limits, throughput counters and PostgreSQL's
//! schema 4. Format 6 is that of 0.1.4, commit ce6b7667. Format 7 is that of 0.2.0, commit b33f4a29. It adds priorities,
//! schedules and PostgreSQL's schema 6, and replaces RabbitMQ's wait queues. Format 8 replaces those again, and adds
//! deadlines and the attempts of retries in place.
//!
//! Queues outlive upgrades, and old and new processes share them. So never change a literal to make a test pass.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::TryStreamExt;
use windlass::broker::{Once, Published};
use windlass::clock::{Clock, SystemClock};
use windlass::memory::MemoryBroker;
use windlass::outbox::Outbox;
use windlass::source::{Cause, DeadLetter, Nack};
use windlass::{Broker, Context, Message, MessageSource, Schedule};

use super::wait::{bounded, receive};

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

/// The properties of a message with the key `a`.
pub const KEY_A: &str = r#"{"headers":{"windlass-key":"a"}}"#;

/// The properties of a message with the key `b`.
pub const KEY_B: &str = r#"{"headers":{"windlass-key":"b"}}"#;

/// The properties of an outbox row for the queue `parcels`, with the key `a`.
pub const KEYED_OUTBOX_ROW: &str =
    r#"{"headers":{"windlass-group-by-key":true,"windlass-key":"a","windlass-to-queue":"parcels"}}"#;

/// The properties of a message without headers, after a stream has dropped it.
pub const DROPPED: &str = r#"{"headers":{"windlass-last-error":"dropped"}}"#;

/// The properties of a message with the priority 9.
pub const PRIORITY_9: &str = r#"{"headers":{"windlass-priority":9}}"#;

/// The deduplication key under which the schedule `report` records its first start.
pub const SCHEDULE_KEY: &str = "windlass-schedule-cf2d32ad-1920-5ada-ba6b-a2226404989b";

/// The expiry of that key, in milliseconds, after a first start at [`AT`] with the times `0 * * * *`.
pub const SCHEDULE_EXPIRY: i64 = 4_853_600_000_114;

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
    let context = Context::new(message.clone(), Default::default());
    assert_eq!((message.id(), &message.body()[..], context.correlation_id()), ("order-7", BODY, "request-3"));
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

/// Returns an empty message whose key is the first letter of its id.
pub fn keyed(id: &str) -> Message {
    Message::new("").with_id(id).with_key(&id[..1])
}

/// Publishes `a1`, `a2`, `a3` with a delay of an hour, the [`KEYED_OUTBOX_ROW`], and a message whose key is 600 times `k`.
pub async fn publish_keyed_backlog(broker: &Broker, queue: &str) {
    broker.publish(queue, keyed("a1")).await.unwrap();
    broker.publish(queue, keyed("a2")).await.unwrap();
    broker.publish_after(queue, keyed("a3"), Duration::from_secs(3_600)).await.unwrap();
    let row = Outbox::new("outbox").row("parcels", Message::new("").with_id("row").with_key("a")).unwrap();
    broker.publish(queue, row.message().clone()).await.unwrap();
    broker.publish(queue, Message::new("").with_id("long").with_key("k".repeat(600))).await.unwrap();
}

/// Checks that a keyed queue delivers `a1` and `b1`, and then `a2`, `a3` and a new message of their key, one at a time.
///
/// `a1` must be in its second attempt, with one unsettled delivery.
pub async fn assert_keyed_backlog(broker: &Broker, queue: &str) {
    broker.publish(queue, keyed("a4")).await.unwrap();
    let source = broker.source(queue).await.unwrap();
    let mut heads = [receive(&source).await, receive(&source).await];
    heads.sort_by_key(|delivery| delivery.message.id().to_owned());
    let [mut current, other] = heads;
    assert_eq!([current.message.id(), other.message.id()], ["a1", "b1"]);
    assert_eq!((current.message.attempt(), current.message.unsettled_deliveries()), (2, 1));
    for id in ["a2", "a3", "a4"] {
        // A later message arrives first only if the key is still blocked.
        broker.publish(queue, keyed("z1")).await.unwrap();
        let later = receive(&source).await;
        assert_eq!(later.message.id(), "z1");
        source.ack(later.receipt).await.unwrap();

        source.ack(current.receipt).await.unwrap();
        current = receive(&source).await;
        assert_eq!((current.message.id(), current.message.key().as_deref()), (id, Some("a")));
    }
    source.close().await.unwrap();
}

/// Checks that the shared limit `payments` continues from its stored slot, in microseconds since the Unix epoch.
pub async fn assert_limit_continues(
    broker: &Broker,
    store: impl AsyncFnOnce(i64),
    load: impl AsyncFnOnce() -> i64,
) {
    let last = SystemClock.wall().duration_since(SystemTime::UNIX_EPOCH).unwrap().as_micros() as i64;
    store(last).await;
    let limit = broker.shared_limit("payments", 1, Duration::from_secs(1)).await.unwrap();
    bounded("the limit allows a call", limit.acquire()).await.unwrap();
    let next = load().await;
    assert!(next >= last + 1_000_000, "{next} is too soon after {last}");
    recent(next.unsigned_abs() / 1_000_000);
}

/// Checks that the schedule of [`SCHEDULE_KEY`] is no new one for the queue `orders`, so that it runs its missed tick.
pub async fn assert_schedule_continues(broker: &Broker) {
    let start = SystemClock.wall();
    let _schedule = Schedule::cron("report", "0 * * * *").start(broker, "orders", "{}").await.unwrap();
    let message = receive(&broker.source("orders").await.unwrap()).await.message;
    let tick = message.headers().get("windlass-tick").unwrap().as_str().unwrap();
    assert!(tick.ends_with(":00:00Z") && message.tick().unwrap() < start + Duration::from_secs(60), "{tick}");
    assert_eq!(message.id(), format!("report@{tick}"));
    // A replica of the release publishes the same tick with this key.
    let once = Once::new(format!("windlass-tick:report@{tick}"), Duration::from_secs(3_600));
    assert_eq!(broker.publish_once("orders", "{}", once).await.unwrap(), Published::Duplicate);
}

/// Publishes a message, retries it twice, and dead-letters it. Returns the source, which writes its counters while it is open.
pub async fn fail_three_times(broker: &Broker, queue: &str) -> Arc<dyn MessageSource> {
    broker.publish(queue, keyed("a1")).await.unwrap();
    let source = broker.source(queue).await.unwrap();
    for nack in [Nack::retry("test"), Nack::retry("test"), Nack::dead_letter(cause())] {
        source.nack(receive(&source).await.receipt, nack).await.unwrap();
    }
    source
}

/// Publishes a message to `orders`, and drops its delivery, which stores [`DROPPED`].
pub async fn drop_a_delivery(broker: &Broker) {
    broker.publish("orders", Message::new("").with_id("order-7")).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let mut deliveries = Arc::clone(&source).deliveries();
    let delivery = bounded("a message arrives", deliveries.try_next()).await.unwrap().unwrap();
    source.release().await.unwrap();
    drop(delivery);
    source.close().await.unwrap();
}
