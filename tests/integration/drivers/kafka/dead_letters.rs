//! Counting, listing, redriving and purging dead letters.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use windlass::Broker;
use windlass::dead_letters::{DeadLetters, Summary};
use windlass::source::{DeadLetter, Nack, SourceOptions};

use crate::ack_next;
use crate::java::{self, Raw};
use crate::steps::{COMPACT_SOON, ack_all, bodies, compact, fail, nack_all};
use crate::support::kafka::Kafka;
use crate::support::{bounded, receive};

/// Creates a queue whose records, the numbers from 0 on, are dead-lettered with these causes.
async fn failed(queue: &str, causes: &[(&'static str, usize)]) -> (Broker, DeadLetters) {
    let kafka = Kafka::shared().await;
    let broker = kafka.queue(queue, 1).await;
    kafka.fill(queue, 0..causes.iter().map(|(_, count)| *count as u64).sum(), 1).await;
    fail(&broker, queue, &SourceOptions::default(), causes).await;
    (broker.clone(), DeadLetters::new(&broker, queue))
}

/// Returns `done`, `kept` and `foreign` of a complete run.
#[track_caller]
fn counts(summary: windlass::Result<Summary>) -> [u64; 3] {
    let summary = summary.unwrap();
    assert!(!summary.ended_early, "{summary:?}");
    [summary.done, summary.kept, summary.foreign]
}

async fn assert_left(letters: &DeadLetters, expected: &[&str]) {
    assert_eq!(bodies(&letters.list().await.unwrap()), expected);
    assert_eq!(letters.count().await.unwrap(), expected.len() as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn filters_redrive_and_purge_exactly_the_selected_dead_letters() {
    let (broker, letters) = failed("sieve", &[("a", 1), ("b", 2), ("a", 2), ("b", 1)]).await;
    assert_eq!(counts(letters.clone().cause("b").redrive().await), [3, 3, 0]);
    assert_left(&letters, &["0", "3", "4"]).await;
    assert_eq!(counts(letters.clone().id("sieve-0-3").purge().await), [1, 2, 0]);
    assert_eq!(counts(letters.clone().limit(1).redrive().await), [1, 0, 0]);
    assert_left(&letters, &["4"]).await;
    assert_eq!(counts(letters.clone().all().purge().await), [1, 0, 0]);
    assert_left(&letters, &[]).await;
    assert_eq!(bodies(&broker.browse("sieve", 10).await.unwrap()), ["0", "1", "2", "5"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_filter_reaches_past_thousands_of_dead_letters_that_stay() {
    let (broker, letters) =
        failed("haystack", &[("hay", 1_200), ("needle", 1), ("hay", 1_200), ("needle", 1)]).await;
    assert_eq!(counts(letters.clone().cause("needle").redrive().await), [2, 2_400, 0]);
    assert_eq!(bodies(&broker.browse("haystack", 10).await.unwrap()), ["1200", "2401"]);
    let left = letters.clone().cause("hay").list().await.unwrap();
    assert_eq!((BTreeSet::from_iter(bodies(&left)).len(), letters.count().await.unwrap()), (2_400, 2_400));
}

#[tokio::test(flavor = "multi_thread")]
async fn compaction_neither_drops_dead_letters_nor_restores_deleted_ones() {
    const TOPIC: &str = "swept.swept.dlq";
    Kafka::shared().await.create_topic(TOPIC, 1, COMPACT_SOON).await;
    java::send(TOPIC, &[Raw::new("from Java").key("a")]).await;
    let (_, letters) = failed("swept", &[("a", 1), ("b", 2), ("a", 1), ("b", 1)]).await;
    assert_eq!(counts(letters.clone().limit(1).all().purge().await), [1, 0, 0]);
    assert_eq!(counts(letters.clone().cause("b").purge().await), [3, 2, 0]);
    compact(TOPIC, |records| records.iter().all(|record| record.value.is_some())).await;
    assert_left(&letters, &["0", "3"]).await;
    assert_eq!(counts(letters.redrive().await), [2, 0, 0]);
    assert_left(&letters, &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn two_redrives_at_once_repeat_no_dead_letter() {
    let (broker, letters) = failed("rivals", &[("stays", 1), ("goes", 200)]).await;
    // With this strategy, the second run would take the partition from the first.
    let eager = Kafka::shared().await.open("rivals&partition.assignment.strategy=range").await;
    let selected = DeadLetters::new(&eager, "rivals").cause("goes").rate(50);
    let (started, ended) = (CancellationToken::new(), CancellationToken::new());
    let first = async {
        let (started, _ends) = (started.clone(), ended.clone().drop_guard());
        selected.clone().on_progress(move |_| started.cancel()).redrive().await.unwrap()
    };
    let second = async {
        bounded("the first run starts", started.cancelled()).await;
        selected.clone().until(ended.clone().cancelled_owned()).redrive().await.unwrap()
    };
    let (first, second) = tokio::join!(first, second);
    assert_eq!((first.done, second.done), (200, 0));
    assert_eq!(broker.stats("rivals").await.unwrap().delayed, Some(200));
    assert_left(&letters, &["0"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_and_queues_can_share_a_topic_for_dead_letters() {
    let (kafka, options) = (Kafka::shared().await, SourceOptions::default().with_dead_letter_queue("pooled"));
    kafka.create_topic("pooled", 2, &[]).await;
    let (ours, theirs) = (kafka.open("pooled-ours").await, kafka.open("pooled-theirs").await);
    let letters = |broker, queue| DeadLetters::new(broker, queue).options(options.clone());
    for (broker, queue) in [(&ours, "pooled-a"), (&ours, "pooled-b"), (&theirs, "pooled-a")] {
        broker.create_queue(queue).await.unwrap();
        broker.publish(queue, queue).await.unwrap();
        fail(broker, queue, &options, &[("test", 1)]).await;
    }
    assert_eq!(bodies(&letters(&ours, "pooled-b").list().await.unwrap()), ["pooled-b"]);
    assert_eq!(counts(letters(&ours, "pooled-a").all().purge().await), [1, 0, 1]);
    assert_eq!(counts(letters(&ours, "pooled-b").redrive().await), [1, 0, 0]);
    assert_eq!(bodies(&ours.browse("pooled-b", 10).await.unwrap()), ["pooled-b"]);
    assert_left(&letters(&theirs, "pooled-a"), &["pooled-a"]).await;
    // Read as an ordinary queue, the topic has each dead letter that ever arrived, and no deletion.
    assert_eq!(bodies(&ours.browse("pooled", 10).await.unwrap()), ["pooled-a", "pooled-a", "pooled-b"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_of_java_in_several_partitions_are_deleted_only_by_id() {
    let (kafka, options) =
        (Kafka::shared().await, SourceOptions::default().with_dead_letter_queue("spring.dlq"));
    kafka.create_topic("spring.dlq", 3, &[]).await;
    let partitions = java::send("spring.dlq", &["a", "b", "c", "d"].map(|key| Raw::new(key).key(key))).await;
    assert!(partitions[0] != 0 && partitions[0] != partitions[1], "{partitions:?}");
    let broker = kafka.queue("spring", 1).await;
    broker.publish("spring", "ours").await.unwrap();
    fail(&broker, "spring", &options, &[("test", 1)]).await;
    let letters = DeadLetters::new(&broker, "spring").options(options);
    assert_left(&letters, &["a", "b", "c", "d", "ours"]).await;
    assert_eq!(counts(letters.clone().all().purge().await), [1, 0, 4]);
    assert_eq!(
        counts(letters.clone().id(format!("spring.dlq-{}-0", partitions[0])).purge().await),
        [1, 0, 3]
    );
    assert_left(&letters, &["b", "c", "d"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_of_dead_letters_deletes_delays_and_keeps_them() {
    let (broker, letters) = failed("morgue", &[("first", 1); 4]).await;
    let source = broker.source("morgue.dlq").await.unwrap();
    assert_eq!(receive(&source).await.message.body(), "0");
    assert_eq!(ack_next(&source).await.body(), "1");
    nack_all(&source, 1, Nack::retry_after(Duration::from_secs(3_600), "later")).await;
    nack_all(&source, 1, Nack::dead_letter("second")).await;
    let again = nack_all(&source, 1, Nack::retry_after(Duration::from_millis(10), "soon")).await;
    assert_eq!(DeadLetter::of(&again[0]).unwrap().cause.code(), "first");
    broker.publish("morgue.dlq", "new").await.unwrap();
    assert_eq!(bodies(&ack_all(&source, 2).await), ["3", "new"]);
    source.close().await.unwrap();

    assert_left(&letters, &["0"]).await;
    assert_eq!(counts(letters.redrive().await), [1, 0, 0]);
    assert_eq!(broker.stats("morgue.dlq").await.unwrap().delayed, Some(1));
}
