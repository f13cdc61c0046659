//! The names of queues: lists, patterns, prefixes, and topics that look like dead-letter queues.

use std::collections::BTreeSet;
use std::time::Duration;

use windlass::ErrorKind::{Invalid, NotFound};
use windlass::dead_letters::DeadLetters;
use windlass::source::{DeadLetter, Nack, SourceOptions};

use crate::secured::assert_fails;
use crate::steps::{ack_all, bodies};
use crate::support::LIMIT;
use crate::support::broker_cases::logged_destination;
use crate::support::kafka::Kafka;
use crate::support::{Logs, log_to, receive, until};
use crate::{ack_next, ack_numbers};

fn topics_with(kafka: &Kafka, part: &str) -> BTreeSet<String> {
    let all = kafka.admin().inner().fetch_metadata(None, LIMIT).unwrap();
    all.topics().iter().map(|topic| topic.name().to_owned()).filter(|name| name.contains(part)).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_topic_of_a_list_has_its_own_retries_and_dead_letters() {
    let (broker, both) = (Kafka::shared().await.open("list").await, "list-a, list-b");
    broker.create_queue(both).await.unwrap();
    let source = broker.source(both).await.unwrap();
    for queue in ["list-a", "list-b"] {
        broker.publish(queue, queue).await.unwrap();
        for nack in [Nack::retry_after(Duration::ZERO, "test"), Nack::dead_letter("test")] {
            source.nack(receive(&source).await.receipt, nack).await.unwrap();
        }
        let letters = broker.browse(&format!("{queue}.dlq"), 9).await.unwrap();
        assert_eq!(
            Vec::from_iter(letters.iter().map(|letter| DeadLetter::of(letter).unwrap().queue)),
            [queue]
        );
        assert_eq!(DeadLetters::new(&broker, queue).redrive().await.unwrap().done, 1);
        assert_eq!(ack_next(&source).await.body(), queue);
    }
    source.close().await.unwrap();

    // Sources of single topics go on where the list has stopped.
    for queue in ["list-a", "list-b"] {
        broker.publish(queue, "1").await.unwrap();
    }
    assert_eq!(
        (broker.stats(both).await.unwrap().ready, broker.browse(both, 9).await.unwrap().len()),
        (2, 2)
    );
    ack_numbers(&broker.source("list-b").await.unwrap(), 1..2).await;

    assert_fails(broker.publish(both, "lamp").await, Invalid, "needs a single topic");
    assert_fails(broker.delete_queue(both).await, Invalid, "needs a single topic");
    assert_fails(broker.source("list-a.dlq,list-b").await, Invalid, "open it separately");
    assert_fails(broker.source("list-a,^list-b").await, Invalid, "contains a pattern");
    assert_fails(broker.source("list-a,").await, Invalid, "not a valid topic name");
    let error = assert_fails(broker.source("list-a,list-x,list-y").await, NotFound, "\"list-x\"");
    assert!(error.to_string().contains("\"list-y\""), "{error}");
}

#[tokio::test]
async fn a_pattern_follows_the_topics_and_matches_no_copies() {
    let (kafka, logs) = (Kafka::shared().await, Logs::default());
    let _guard = log_to(logs.clone());
    let broker = kafka.open("mall&topic.metadata.refresh.interval.ms=1000&auto.offset.reset=latest").await;
    assert_fails(broker.source("^mall(").await, Invalid, "the pattern `^mall(` is invalid");
    broker.create_queue("mall.orders").await.unwrap();
    let source = broker.source(r"^mall\..*").await.unwrap();
    broker.publish("mall.orders", "0").await.unwrap();
    for nack in [Nack::retry_after(Duration::ZERO, "test"), Nack::dead_letter("test")] {
        source.nack(receive(&source).await.receipt, nack).await.unwrap();
    }

    // A new topic waits until its dead letters have a place, and is then read from its start.
    kafka.create_topic("mall.refunds", 1, &[]).await;
    broker.publish("mall.refunds", "1").await.unwrap();
    let waiting = tokio::spawn({
        let source = source.clone();
        async move { ack_numbers(&source, 1..2).await }
    });
    until("the source names the topic", async || logs.count("mall.refunds.mall.dlq") > 0).await;
    broker.create_queue("mall.refunds").await.unwrap();
    waiting.await.unwrap();

    // A process that starts later also reads a new topic from its start, and does without one that lacks something.
    source.close().await.unwrap();
    broker.create_queue("mall.later").await.unwrap();
    broker.publish("mall.later", "7").await.unwrap();
    for topic in ["mall.bare", "mall.foreign.dlq"] {
        kafka.create_topic(topic, 1, &[]).await;
    }
    let source = broker.source(r"^mall\..*").await.unwrap();
    ack_numbers(&source, 7..8).await;
    assert_eq!(["mall.bare.mall.dlq", "ends with `.dlq`"].map(|words| logs.count(words)), [1, 1]);
    assert_eq!(logs.count("a separate source for \"mall.foreign.dlq:topic\""), 1);

    broker.delete_queue("mall.orders").await.unwrap();
    broker.publish("mall.refunds", "2").await.unwrap();
    ack_numbers(&source, 2..3).await;
    source.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_with_the_name_of_a_dead_letter_queue_has_an_escape_and_a_warning() {
    let (kafka, logs) = (Kafka::shared().await, Logs::default());
    let _guard = log_to(logs.clone());
    let broker = kafka.queue("pay", 1).await;
    kafka.create_topic("pay.dlq", 1, &[]).await;
    kafka.fill("pay.dlq", 0..1, 1).await;
    broker.create_queue("pay.dlq:topic").await.unwrap();
    broker.publish("pay.dlq:topic", "1").await.unwrap();
    let source = broker.source("pay.dlq:topic").await.unwrap();
    ack_numbers(&source, 0..1).await;
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!(DeadLetters::new(&broker, "pay.dlq:topic").redrive().await.unwrap().done, 1);
    ack_numbers(&source, 1..2).await;
    assert_eq!(logs.count("append the suffix `:topic`"), 0);

    broker.publish("pay.dlq", "2").await.unwrap();
    assert_eq!(broker.browse("pay.dlq", 9).await.unwrap().len(), 1);
    assert_eq!(logs.count("append the suffix `:topic`"), 1);
    assert_eq!(kafka.admin().inner().fetch_watermarks("pay.dlq", 0, LIMIT).unwrap(), (0, 2));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prefix_keeps_copies_out_of_the_patterns_of_other_groups() {
    let (kafka, logs) = (Kafka::shared().await, Logs::default());
    let _guard = log_to(logs.clone());
    let broker = kafka.open("stall&topic_prefix=own.").await;
    broker.create_queue("stall.orders").await.unwrap();
    let expected = ["own.stall.orders.stall.dlq", "own.stall.orders.stall.retry", "stall.orders"];
    assert_eq!(Vec::from_iter(topics_with(kafka, "stall.")), expected);
    let listed = broker.list_queues().await.unwrap();
    assert_eq!(listed.iter().filter(|queue| queue.name.contains("stall.")).count(), 1);

    let without = kafka.open("stall").await;
    without.create_queue("stall.orders").await.unwrap();
    for broker in [&without, &broker] {
        broker.publish("stall.orders", "0").await.unwrap();
        let source = broker.source("stall.orders").await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::retry_after(LIMIT, "test")).await.unwrap();
        source.close().await.unwrap();
        assert_eq!(broker.stats("stall.orders").await.unwrap().delayed, Some(1));
    }
    assert_eq!(logs.count("run one consumer without `topic_prefix`"), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_call_that_an_error_advises_creates_a_chosen_topic_for_dead_letters() {
    let kafka = Kafka::shared().await;
    let (broker, options) =
        (kafka.queue("advice", 1).await, SourceOptions::default().with_dead_letter_queue("grave"));
    assert_fails(broker.source_with("advice", &options).await, NotFound, r#"`create_queue("grave@advice")`"#);
    broker.create_queue("grave@advice").await.unwrap();
    assert_eq!(Vec::from_iter(topics_with(kafka, "grave")), ["grave"]);
    broker.publish("advice", "0").await.unwrap();
    let source = broker.source_with("advice", &options).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!(DeadLetters::new(&broker, "advice").options(options).count().await.unwrap(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pattern_tells_retries_from_other_records_by_their_headers() {
    let kafka = Kafka::shared().await;
    let broker = kafka.open("store").await;
    broker.create_queue("store.pay").await.unwrap();
    broker.publish("store.pay", "0").await.unwrap();
    for group in ["store-audit", "store-mail&retry_topic=store.again"] {
        let other = kafka.open(group).await;
        other.create_queue("store.pay").await.unwrap();
        let source = other.source("store.pay").await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::retry_after(LIMIT, "test")).await.unwrap();
        source.close().await.unwrap();
    }
    for (topic, body) in [("store.pay.retry", "1"), ("store.pay.eu.retry", "2")] {
        kafka.create_topic(topic, 1, &[]).await;
        broker.publish(topic, body).await.unwrap();
    }
    let pattern = r"^store\.";
    broker.create_queue(pattern).await.unwrap();
    let expected = ["store.pay.eu.retry.store.dlq", "store.pay.retry.store.dlq"];
    assert_eq!(Vec::from_iter(topics_with(kafka, ".retry.store.dlq")), expected);
    assert!(broker.list_queues().await.unwrap().iter().any(|queue| queue.name == "store.pay.retry"));

    let source = broker.source(pattern).await.unwrap();
    assert_eq!(bodies(&ack_all(&source, 3).await), ["0", "1", "2"]);
    until("the retry of the other group is passed", async || broker.stats(pattern).await.unwrap().ready == 0)
        .await;
}

#[tokio::test]
async fn the_log_names_the_dead_letter_topic_of_each_topic_in_a_list() {
    let (broker, both) = (Kafka::shared().await.open("named").await, "named-a, named-b");
    broker.create_queue(both).await.unwrap();
    let source = broker.source(both).await.unwrap();
    for queue in ["named-b", "named-a"] {
        broker.publish(queue, "1").await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::retry_after(Duration::ZERO, "test")).await.unwrap();
        assert_eq!(logged_destination(&source).await, format!(r#"dead_letter_queue="{queue}.named.dlq""#));
    }
    source.close().await.unwrap();
}
