//! Records from and for the Java client.

use std::collections::HashSet;

use bytes::Bytes;
use futures::future::try_join_all;
use windlass::codec::{self, ContentType, Json};
use windlass::dead_letters::DeadLetters;
use windlass::handler::Forward;
use windlass::kafka::{KEY, Record, TOMBSTONE};
use windlass::memory::MemoryBroker;
use windlass::message::HeaderValue;
use windlass::source::{DeadLetter, Nack};
use windlass::{Broker, Context, HandlerError, Message, QueueConsumer};

use crate::ack_next;
use crate::java::{self, Raw};
use crate::steps::{COMPACT_SOON, ack_all, bodies, compact, nack_all};
use crate::support::kafka::Kafka;
use crate::support::{receive, until};

fn odd_records() -> Vec<Raw> {
    vec![
        Raw::new("no key"),
        Raw::new("empty key").key(""),
        Raw::new(b"\x00\xff").key(b"\xff\x00"),
        Raw::new("").key("empty value"),
        Raw::tombstone("null value"),
        Raw::default(),
        Raw::new("repeated").header("via", "b").header("at", "1").header("via", "a").header("via", "b"),
        Raw::new("odd").header("binary", b"\xff\x00").header("empty", "").null_header("null").header("", "x"),
        Raw::new("typed").header("content-type", "text/csv").header("content-encoding", "gzip"),
        Raw::new("badly typed").header("content-type", b"\xff").null_header("content-encoding"),
        Raw::new("not a copy").key("windlass:354afe16-939a-4ea8-8e17-8bb0840b6886"),
    ]
}

fn record(message: &Message) -> &Record {
    message.metadata().unwrap()
}

/// Rebuilds a record from the parts that a handler sees.
fn raw(message: &Message) -> Raw {
    let key = message.headers().get(KEY).map(|key| match key {
        HeaderValue::Bytes(bytes) => bytes.clone(),
        text => text.as_str().unwrap().to_owned().into(),
    });
    let value = message.headers().get(TOMBSTONE).is_none().then(|| message.body().clone());
    Raw { key, value, headers: record(message).headers.clone() }
}

/// Retries, dead-letters and redrives all records of a topic with one partition, and checks each delivery.
async fn assert_round_trip(broker: &Broker, queue: &str, records: &[Raw]) {
    let (source, count) = (broker.source(queue).await.unwrap(), records.len());
    let first = nack_all(&source, count, Nack::retry("test")).await;
    let retried = nack_all(&source, count, Nack::dead_letter("test")).await;
    assert_eq!(DeadLetters::new(broker, queue).redrive().await.unwrap().done, count as u64);
    let redriven = ack_all(&source, count).await;
    for (attempt, mut messages) in [(1, first.clone()), (2, retried), (1, redriven)] {
        messages.sort_by_key(|message| record(message).offset);
        for (offset, (message, first)) in messages.iter().zip(&first).enumerate() {
            assert!(raw(message) == records[offset], "{message:?} has changed");
            assert_eq!((message.id(), message.attempt()), (&*format!("{queue}-0-{offset}"), attempt));
            assert_eq!((message.headers(), record(message)), (first.headers(), record(first)));
        }
    }
    source.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_values_and_headers_survive_a_retry_and_a_redrive() {
    let broker = Kafka::shared().await.queue("odd", 1).await;
    java::send("odd", &odd_records()).await;
    let seen = broker.browse("odd", 100).await.unwrap();
    assert_eq!(seen[6].headers().get("via"), Some(&"b".into()));
    assert_eq!(seen[7].headers().get("null"), Some(&HeaderValue::Null));
    assert_eq!((seen[8].content_type(), seen[8].content_encoding()), (Some("text/csv"), Some("gzip")));
    assert_round_trip(&broker, "odd", &odd_records()).await;
    assert_eq!(java::read("odd").await, odd_records());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forwarded_record_reaches_java_unchanged_and_a_new_one_inherits_its_key() {
    let kafka = Kafka::shared().await;
    let broker = kafka.queue("relay", 1).await;
    kafka.create_topic("relay-out", 1, &[]).await;
    java::send("relay", &odd_records()).await;
    let relay = Forward::with(broker.clone(), async |_: Bytes, context: Context| {
        let same = Forward::new().publish("relay-out", context.message().clone());
        Ok::<_, HandlerError>(same.publish("relay-out", ""))
    });
    let consumer = QueueConsumer::with_codec(broker.source("relay").await.unwrap(), codec::Raw, relay);
    let consumer = consumer.max_concurrent(1).start().unwrap();
    until("all are forwarded", async || consumer.stats().acked == odd_records().len() as u64).await;
    consumer.stop().await;
    let mut found = java::read("relay-out").await;
    for record in &mut found {
        let ours = ["windlass-id", "windlass-id-origin", "windlass-for-topic", "windlass-correlation-id"];
        record.headers.retain(|(name, _)| !ours.contains(&&**name));
    }
    let with_new_one = |same: Raw| [same.clone(), Raw { key: same.key, ..Raw::new("") }];
    assert_eq!(found, Vec::from_iter(odd_records().into_iter().flat_map(with_new_one)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tombstone_is_none_for_a_handler_that_takes_an_option() {
    let broker = Kafka::shared().await.queue("optional", 1).await;
    java::send("optional", &[Raw::new("7").header("content-type", "text/json"), Raw::tombstone("a")]).await;
    let (sender, seen) = std::sync::mpsc::channel();
    let note = move |number: Option<u32>, _: Context| {
        std::future::ready(sender.send(number).map_err(HandlerError::failed))
    };
    let (source, codec) = (broker.source("optional").await.unwrap(), ContentType::new("text/json", Json));
    let consumer = QueueConsumer::with_codec(source, codec, note).max_concurrent(1).start().unwrap();
    until("both are settled", async || consumer.stats().acked + consumer.stats().dead_lettered == 2).await;
    consumer.stop().await;
    assert_eq!(Vec::from_iter(seen.try_iter()), [Some(7), None]);
}

#[test]
fn a_tombstone_needs_no_compression() {
    use windlass::codec::{Codec, Lz4};
    let tombstone = Message::new("").with_header(TOMBSTONE, true);
    assert_eq!(Codec::<Option<u32>>::decode(&Lz4::new(Json).always(), &tombstone).unwrap(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_undecodable_record_is_dead_lettered_with_its_bytes() {
    let broker = Kafka::shared().await.queue("undecodable", 1).await;
    let invalid = [
        (Raw::new(b"\x00\x00\x00\x00\x07\xff").key("avro"), "Schema Registry"),
        (Raw::new(""), "empty"),
        (Raw::tombstone("a"), "`Option`"),
        (Raw::new(b"\x1f\x8b").header("content-encoding", "gzip"), "gzip"),
    ];
    java::send("undecodable", &invalid.clone().map(|(record, _)| record)).await;
    let labelled = Raw::new("7").header("content-type", "text/plain").header("content-encoding", "UTF-8");
    java::send("undecodable", &[labelled]).await;
    let accept = async |_: u32, _: Context| Ok::<_, HandlerError>(());
    let consumer = QueueConsumer::new(broker.source("undecodable").await.unwrap(), accept).start().unwrap();
    until("all are settled", async || (consumer.stats().acked, consumer.stats().dead_lettered) == (1, 4))
        .await;
    consumer.stop().await;
    let letters = DeadLetters::new(&broker, "undecodable").cause("validation:input").list().await.unwrap();
    assert_eq!(letters.len(), 4);
    for letter in &letters {
        let ((sent, detail), found) = (&invalid[record(letter).offset as usize], raw(letter));
        assert_eq!((&found.key, &found.value), (&sent.key, &sent.value));
        let cause = DeadLetter::of(letter).unwrap().cause.to_string();
        assert!(cause.contains(detail) && found.headers.starts_with(&sent.headers), "{cause}: {found:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_hundred_retries_change_no_byte_and_pile_up_no_headers() {
    let broker = Kafka::shared().await.queue("hundred", 1).await;
    let sent = [Raw::new(b"\xff\x00").key(b"\xfe").header("via", "a").header("via", "b")];
    java::send("hundred", &sent).await;
    let source = broker.source("hundred").await.unwrap();
    for attempt in 1..=100 {
        let message = nack_all(&source, 1, Nack::retry("test")).await.remove(0);
        assert_eq!((message.attempt(), &raw(&message)), (attempt, &sent[0]));
    }
    source.close().await.unwrap();
    let copies = java::read("hundred.hundred.retry").await;
    assert_eq!(Vec::from_iter(copies.iter().map(|copy| copy.headers.len())), [9; 100]);
}

#[tokio::test(flavor = "multi_thread")]
async fn each_compression_works_in_both_directions() {
    let kafka = Kafka::shared().await;
    let (broker, mut all) = (kafka.queue("packed", 1).await, Vec::new());
    kafka.create_topic("packed-out", 1, &[("max.message.bytes", "20000")]).await;
    for compression in ["gzip", "snappy", "lz4", "zstd"] {
        let records = [10, 100, 20_000].map(|times| Raw::new(compression.repeat(times)));
        java::run(&format!("send packed {compression}"), &records).await;
        let publisher = kafka.open(&format!("packed&compression.type={compression}")).await;
        for record in &records {
            publisher.publish("packed-out", record.value.clone().unwrap()).await.unwrap();
        }
        all.extend(records);
    }
    assert_round_trip(&broker, "packed", &all).await;
    let value = |record: Raw| record.value;
    assert!(java::read("packed-out").await.into_iter().map(value).eq(all.into_iter().map(value)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_key_goes_to_the_same_partition_as_with_java() {
    let kafka = Kafka::shared().await;
    kafka.create_topic("hashed", 10, &[]).await;
    let mut keys = vec![b"354afe16-939a-4ea8-8e17-8bb0840b6886".to_vec(), "größe".into()];
    keys.extend((0..300).map(noise));
    let expected = java::send("hashed", &Vec::from_iter(keys.iter().map(Raw::tombstone))).await;
    let broker = kafka.open("hashed").await;
    let published = keys.into_iter().zip(&expected).map(|(key, partition)| {
        broker.publish("hashed", Message::new(partition.to_string()).with_header(KEY, Bytes::from(key)))
    });
    try_join_all(published).await.unwrap();
    let mut ours = broker.browse("hashed", 1_000).await.unwrap();
    ours.retain(|message| !message.body().is_empty());
    assert_eq!((expected[0], ours.len()), (4, 302));
    for message in &ours {
        assert_eq!(*message.body(), record(message).partition.to_string(), "{:?}", raw(message));
    }
}

async fn until_committed(queue: &str, offset: i64) {
    let (kafka, expected) = (Kafka::shared().await, Some((offset, String::new())));
    until("the commit reaches the end", async || kafka.committed(queue, queue, 0).await == expected).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_committed_transactions_are_delivered() {
    let broker = Kafka::shared().await.queue("atomic", 1).await;
    let source = broker.source("atomic").await.unwrap();
    for (value, end) in [("a", "commit"), ("b", "abort"), ("c", "commit"), ("d", "abort")] {
        java::run("begin atomic", &[Raw::new(value), Raw::new(value)]).await;
        java::run(&format!("{end} atomic"), &[]).await;
    }
    java::run("begin atomic", &[Raw::new("open")]).await;
    broker.publish("atomic", "behind").await.unwrap();
    assert_eq!(bodies(&broker.browse("atomic", 100).await.unwrap()), ["a", "a", "c", "c"]);
    assert_eq!(bodies(&ack_all(&source, 4).await), ["a", "a", "c", "c"]);
    until_committed("atomic", 12).await;
    assert_eq!(broker.stats("atomic").await.unwrap().ready, 2);
    source.close().await.unwrap();

    let source = broker.source("atomic").await.unwrap();
    java::run("commit atomic", &[]).await;
    assert_eq!(bodies(&ack_all(&source, 2).await), ["behind", "open"]);
    until_committed("atomic", 15).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commit_passes_the_gaps_of_a_compacted_topic() {
    let kafka = Kafka::shared().await;
    kafka.create_topic("gaps", 1, COMPACT_SOON).await;
    let broker = kafka.open("gaps").await;
    broker.create_queue("gaps").await.unwrap();
    let error = broker.publish("gaps", "no key").await.unwrap_err();
    assert!(error.to_string().contains("kafka::KEY"), "{error}");
    java::send(
        "gaps",
        &["a1", "b1", "a2", "c1", "a3", "c2", "c3"].map(|value| Raw::new(value).key(&value[..1])),
    )
    .await;
    compact("gaps", |records| records.len() == 3).await;
    java::send("gaps", &[Raw::new("d1").key("d")]).await;

    let source = broker.source("gaps").await.unwrap();
    let slow = receive(&source).await.message;
    let rest = ack_all(&source, 3).await;
    assert_eq!((slow.id(), bodies(&rest)), ("gaps-0-1", vec!["a3", "c3", "d1"]));
    source.close().await.unwrap();
    let source = broker.source("gaps").await.unwrap();
    assert_eq!(ack_next(&source).await.body(), "b1");
    until_committed("gaps", record(&rest[2]).offset + 1).await;
}

/// Returns bytes that no compression shrinks. They differ for each length.
pub(crate) fn noise(length: usize) -> Vec<u8> {
    let next = |state: &u64| Some(state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1));
    std::iter::successors(next(&(length as u64)), next)
        .map(|state| (state >> 56) as u8)
        .take(length)
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn many_records_at_the_size_limit_are_retried_and_redriven_at_once() {
    let broker = Kafka::shared().await.queue("brim", 1).await;
    let random = Vec::from_iter((0..10).map(|less| Raw::new(noise(1_048_516 - less))));
    let compressible = [3_000_000, 9_000_000].map(|length| Raw::new("a".repeat(length)));
    java::send("brim", &random).await;
    java::run("send brim gzip", &compressible).await;
    // The header with the id is enough to exceed the limit.
    let error = broker.publish("brim", random[0].value.clone().unwrap()).await.unwrap_err();
    assert!(error.to_string().contains("max.message.bytes"), "{error}");
    assert_round_trip(&broker, "brim", &[&random[..], &compressible].concat()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn copies_have_room_for_the_records_of_a_topic_with_a_raised_limit() {
    let kafka = Kafka::shared().await;
    kafka.create_topic("raised", 1, &[("max.message.bytes", "9000100")]).await;
    let (broker, records) = (kafka.open("raised").await, [Raw::new(noise(9_000_000))]);
    broker.create_queue("raised.dlq").await.unwrap();
    broker.create_queue("raised").await.unwrap();
    java::send("raised", &records).await;
    assert_round_trip(&broker, "raised", &records).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn the_largest_copy_that_can_be_written_can_be_read() {
    let broker = Kafka::shared().await.queue("vast", 1).await;
    let body = Bytes::from("a".repeat(99_000_000));
    broker.publish("vast.dlq", body.clone()).await.unwrap();
    assert!(*broker.browse("vast.dlq", 1).await.unwrap()[0].body() == body);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_whose_copies_do_not_fit_is_retried_in_memory_and_stays_in_its_queue() {
    let kafka = Kafka::shared().await;
    for topic in ["cramped.cramped.retry", "cramped.cramped.dlq"] {
        kafka.create_topic(topic, 1, &[("max.message.bytes", "2000")]).await;
    }
    let broker = kafka.queue("cramped", 1).await;
    java::send("cramped", &[Raw::new(noise(5_000)), Raw::new("small")]).await;
    let source = broker.source("cramped").await.unwrap();
    nack_all(&source, 2, Nack::retry("test")).await;
    let mut retries = [receive(&source).await, receive(&source).await];
    retries.sort_by_key(|retry| retry.message.body().len());
    assert!(retries.iter().all(|retry| retry.message.attempt() == 2));
    let [small, large] = retries.map(|retry| source.nack(retry.receipt, Nack::dead_letter("test")));
    small.await.unwrap();
    // Closing fails, too, if it meets the next try.
    for error in [large.await.unwrap_err()].into_iter().chain(source.close().await.err()) {
        assert!(error.to_string().contains("`max.message.bytes` on the topic \"cramped.cramped."), "{error}");
    }
    assert_eq!(bodies(&broker.browse("cramped.dlq", 9).await.unwrap()), ["small"]);
    assert!(broker.browse("cramped", 9).await.unwrap().iter().map(raw).eq([Raw::new(noise(5_000))]));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_groups_of_two_urls_forward_messages_with_different_ids() {
    let (kafka, memory) = (Kafka::shared().await, MemoryBroker::new());
    let mails = memory.queue("mails");
    kafka.create_topic("mailed-orders", 1, &[]).await;
    kafka.fill("mailed-orders", 0..10, 1).await;
    let mail = async |_: u32, _: Context| Ok::<_, windlass::Error>(Forward::new().publish("mails", "thanks"));
    for group in ["billing", "shipping"] {
        let broker = kafka.open(group).await;
        broker.create_queue("mailed-orders").await.unwrap();
        let source = broker.source("mailed-orders").await.unwrap();
        let consumer = QueueConsumer::new(source, Forward::with(memory.broker(), mail)).start().unwrap();
        until("all are forwarded", async || consumer.stats().acked == 10).await;
        consumer.stop().await;
    }
    assert_eq!(HashSet::<_>::from_iter(mails.messages().iter().map(Message::id)).len(), 20);
}
