//! The records, copies, names and commits of [format 3](crate::support::stored).

use std::time::{Duration, UNIX_EPOCH};

use windlass::Message;
use windlass::clock::{Clock, SystemClock};
use windlass::dead_letters::DeadLetters;
use windlass::kafka::{KEY, Record, TOMBSTONE};
use windlass::source::Nack;

use crate::java::{self, Raw};
use crate::steps::{ack_all, bodies, nack_all};
use crate::support::kafka::Kafka;
use crate::support::stored::{AT, BODY, LAST_ERROR, assert_dead_letter, assert_order, cause, order, recent};
use crate::support::{receive, until};

const COPY: &str = "windlass:7d444840-9dc0-41d1-b245-5ffdce74fad2";

fn stored_order(key: impl AsRef<[u8]>) -> Raw {
    Raw::new(BODY)
        .key(key)
        .header("content-encoding", "lz4")
        .header("content-type", "image/png")
        .header("tenant", "acme")
        .header("windlass-correlation-id", "request-3")
        .header("windlass-id", "order-7")
}

fn copy(key: &str, owner: &str, origin: &str) -> Raw {
    stored_order(key)
        .header("windlass-key", "customer-7")
        .header("windlass-owner", owner)
        .header("windlass-origin", origin)
}

fn retry(copy: Raw, due: u64) -> Raw {
    copy.header("windlass-attempt", "2").header("windlass-due", due.to_string())
}

fn dead_letter(copy: Raw, queue: &str, attempts: &str, at: u64) -> Raw {
    copy.header("windlass-attempt", "1")
        .header("windlass-attempts", attempts)
        .header("windlass-cause", "terminal")
        .header("windlass-cause-detail", "declined")
        .header("windlass-dead-lettered-at", format!(r#"{{"$timestamp":{at}}}"#))
        .header("windlass-json-headers", r#"["windlass-attempts","windlass-dead-lettered-at"]"#)
        .header("windlass-origin-queue", queue)
}

fn sorted(mut record: Raw) -> Raw {
    record.headers.sort();
    record
}

fn key_of(copy: &Raw) -> &str {
    let key = str::from_utf8(copy.key.as_ref().unwrap()).unwrap();
    assert!(key.starts_with("windlass:") && key.len() == COPY.len(), "{key}");
    key
}

fn number_in(record: &Raw, header: &str) -> u64 {
    let (_, value) = record.headers.iter().find(|(name, _)| name == header).unwrap();
    str::from_utf8(value.as_ref().unwrap())
        .unwrap()
        .trim_matches(|c: char| !c.is_ascii_digit())
        .parse()
        .unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn records_retries_and_dead_letters_of_format_3_are_read() {
    const ORIGIN: &str = "3:41:1700000000000";
    let broker = Kafka::shared().await.open("readers").await;
    broker.create_queue("old").await.unwrap();
    java::send("old", &[stored_order("customer-7")]).await;
    java::send("old.readers.retry", &[retry(copy(COPY, "old@readers", ORIGIN), AT * 1_000)]).await;
    java::send("old.readers.dlq", &[dead_letter(copy(COPY, "readers", ORIGIN), "old", "3", AT)]).await;
    let found = [broker.browse("old", 9).await.unwrap(), broker.browse("old.dlq", 9).await.unwrap()].concat();
    assert_dead_letter(&found[2], "old");
    for (message, attempt) in found.iter().zip([1, 2, 1]) {
        assert_order(message, (attempt, 0));
        assert_eq!(message.headers().get(KEY), Some(&"customer-7".into()));
    }
    let &Record { partition, offset, timestamp, .. } = found[1].metadata().unwrap();
    assert_eq!((partition, offset, timestamp), (3, 41, Some(UNIX_EPOCH + Duration::from_secs(AT))));

    let second = Raw::new("").key("windlass:00000000-0000-0000-0000-000000000001");
    java::send(
        "old.readers.dlq",
        &[Raw::new("deleted").key("a"), Raw::new("kept").key("b"), Raw::tombstone(COPY), second],
    )
    .await;
    assert_eq!(bodies(&broker.browse("old.dlq", 9).await.unwrap()), ["kept"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn records_retries_and_dead_letters_are_written_as_in_format_3() {
    let kafka = Kafka::shared().await;
    let broker = kafka.open("writers").await;
    broker.create_queue("new.v1").await.unwrap();
    broker.publish("new.v1", order().with_header(KEY, "customer-7")).await.unwrap();
    let source = broker.source("new.v1").await.unwrap();
    let first = nack_all(&source, 1, Nack::retry_after(Duration::from_millis(1), "test")).await;
    nack_all(&source, 1, Nack::dead_letter(cause())).await;
    source.close().await.unwrap();
    DeadLetters::new(&broker, "new.v1").all().purge().await.unwrap();

    assert_eq!(
        java::read("new.v1").await,
        [stored_order("customer-7").header("windlass-for-topic", "new.v1")]
    );
    let sent = first[0].metadata::<Record>().unwrap().timestamp.unwrap().duration_since(UNIX_EPOCH).unwrap();
    let origin = &format!("0:0:{}", sent.as_millis());
    let found = sorted(java::read("new.v1.writers.retry").await.remove(0));
    let due = number_in(&found, "windlass-due");
    recent(due / 1_000);
    assert_eq!(
        found,
        sorted(retry(copy(key_of(&found), "new.v1@writers", origin), due).header(LAST_ERROR, "test"))
    );
    assert_eq!(
        kafka.committed("writers.new_v1.retry", "new.v1.writers.retry", 0).await,
        Some((1, "".into()))
    );

    let found: Vec<_> = java::read("new.v1.writers.dlq").await.into_iter().map(sorted).collect();
    let (key, at) = (key_of(&found[0]), recent(number_in(&found[0], "windlass-dead-lettered-at")));
    assert_eq!(
        found,
        [sorted(dead_letter(copy(key, "writers", origin), "new.v1", "2", at)), Raw::tombstone(key)]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn tombstones_typed_headers_and_escaped_names_are_written_as_in_format_3() {
    let broker = Kafka::shared().await.open("my%20group:2").await;
    broker.create_queue("typed").await.unwrap();
    let message = Message::new("").with_id("m").with_header(TOMBSTONE, true).with_header("shard", 3_i32);
    broker.publish("typed", message.clone()).await.unwrap();
    broker.publish("typed.dlq", message).await.unwrap();
    let common = |record: Raw| record.header("shard", "3").header("windlass-id", "m");
    assert_eq!(
        java::read("typed").await,
        [common(Raw::default())
            .header("windlass-json-headers", r#"["shard"]"#)
            .header("windlass-for-topic", "typed")]
    );
    let found = java::read("typed.my-group-2-09430cff.dlq").await;
    let expected = common(Raw::new("").key(key_of(&found[0])))
        .header("windlass-json-headers", r#"["shard","windlass-tombstone"]"#)
        .header("windlass-tombstone", "true")
        .header("windlass-owner", "my group:2")
        .header("windlass-attempt", "1");
    assert_eq!(found, [expected]);
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_are_read_and_written_as_in_format_3() {
    let kafka = Kafka::shared().await;
    let broker = kafka.queue("marks", 1).await;
    kafka.fill("marks", 0..40, 1).await;
    kafka.commit("marks", "marks", 7, "windlass1:7:c1C2aC");
    let source = broker.source("marks").await.unwrap();
    let slow = receive(&source).await.message;
    assert_eq!((slow.id(), slow.unsettled_deliveries()), ("marks-0-7", 2));
    assert_eq!(bodies(&ack_all(&source, 2).await), ["36", "37"]);
    let commit = async || kafka.committed("marks", "marks", 0).await.unwrap();
    until("a crash would count", async || commit().await == (7, "windlass1:7:d1G".into())).await;
    source.close().await.unwrap();
    assert_eq!(commit().await, (7, "windlass1:7:c1G".into()));
}

#[tokio::test(flavor = "multi_thread")]
async fn tombstones_and_typed_headers_of_format_3_are_read() {
    let broker = Kafka::shared().await.open("my%20group:2").await;
    broker.create_queue("old-typed").await.unwrap();
    let common = |record: Raw| record.header("shard", "3").header("windlass-id", "m");
    let letter = common(Raw::new("").key(COPY))
        .header("windlass-json-headers", r#"["shard","windlass-tombstone"]"#)
        .header("windlass-tombstone", "true")
        .header("windlass-owner", "my group:2")
        .header("windlass-attempt", "1");
    java::send("old-typed", &[common(Raw::default()).header("windlass-json-headers", r#"["shard"]"#)]).await;
    java::send("old-typed.my-group-2-84a8ef5a.dlq", &[letter]).await;
    for queue in ["old-typed", "old-typed.dlq"] {
        let message = broker.browse(queue, 1).await.unwrap().remove(0);
        assert_eq!(message.headers().get("shard"), Some(&3_i64.into()), "{queue}");
        assert_eq!(message.headers().get(TOMBSTONE), Some(&true.into()), "{queue}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_retry_of_format_3_arrives_when_it_is_due() {
    const ORIGIN: &str = "3:41:1700000000000";
    let broker = Kafka::shared().await.queue("waits", 1).await;
    let source = broker.source("waits").await.unwrap();
    let due = SystemClock.wall().duration_since(UNIX_EPOCH).unwrap().as_secs() + 5;
    java::send("waits.waits.retry", &[retry(copy(COPY, "waits@waits", ORIGIN), due * 1_000)]).await;
    assert_order(&receive(&source).await.message, (2, 0));
    assert!(SystemClock.wall() >= UNIX_EPOCH + Duration::from_secs(due));
}

#[tokio::test(flavor = "multi_thread")]
async fn redrives_and_deletions_are_written_and_read_as_in_format_3() {
    const ORIGIN: &str = "3:41:1700000000000";
    let broker = Kafka::shared().await.queue("again", 1).await;
    let redriven = |key| copy(key, "again@again", ORIGIN).header("windlass-attempt", "1");
    java::send("again.again.dlq", &[dead_letter(copy(COPY, "again", ORIGIN), "again", "3", AT)]).await;
    assert_eq!(DeadLetters::new(&broker, "again").redrive().await.unwrap().done, 1);
    let found = sorted(java::read("again.again.retry").await.remove(0));
    assert_eq!(found, sorted(redriven(key_of(&found))));

    java::send("again.again.retry", &[redriven(COPY)]).await;
    let source = broker.source("again").await.unwrap();
    ack_all(&source, 2).await.iter().for_each(|message| assert_order(message, (1, 0)));

    // The offset identifies the record of another program.
    java::send("again.again.dlq", &[Raw::new("foreign").key("a")]).await;
    ack_all(&broker.source("again.dlq").await.unwrap(), 1).await;
    let deletion = Raw::new("").key("windlass:00000000-0000-0000-0000-000000000002");
    assert_eq!(
        java::read("again.again.dlq").await[1..],
        [Raw::tombstone(COPY), Raw::new("foreign").key("a"), deletion]
    );
}
