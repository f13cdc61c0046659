//! The offsets that a source commits, and those from which it starts.

use std::time::Duration;

use rdkafka::admin::{AdminOptions, NewPartitions};
use rdkafka::producer::{FutureProducer, FutureRecord, Producer};
use rdkafka::{Offset, TopicPartitionList};
use windlass::Broker;

use crate::support::kafka::Kafka;
use crate::support::{Logs, log_to, receive, until, until_some};
use crate::{ack_next, ack_numbers, number};

async fn until_committed(kafka: &Kafka, queue: &str, offset: i64, metadata: &str) {
    let expected = Some((offset, metadata.to_owned()));
    until("the commit arrives", async || kafka.committed(queue, queue, 0).await == expected).await;
}

/// Publishes `count` records, and finishes all except the one with the offset 2.
async fn with_one_unfinished(kafka: &Kafka, queue: &str, count: u64) -> Broker {
    let broker = kafka.queue(queue, 1).await;
    kafka.fill(queue, 0..count, 1).await;
    let source = broker.source(queue).await.unwrap();
    ack_numbers(&source, 0..2).await;
    let _slow = receive(&source).await;
    ack_numbers(&source, 3..count).await;
    source.close().await.unwrap();
    broker
}

#[tokio::test(flavor = "multi_thread")]
async fn one_slow_record_holds_the_commit_and_repeats_no_other() {
    let (kafka, queue) = (Kafka::shared().await, "one-slow");
    let broker = with_one_unfinished(kafka, queue, 5_000).await;
    assert_eq!(kafka.committed(queue, queue, 0).await.unwrap().0, 2);
    assert_eq!(broker.stats(queue).await.unwrap().ready, 1);

    kafka.fill(queue, 5_000..5_001, 1).await;
    let source = broker.source(queue).await.unwrap();
    ack_numbers(&source, [2, 5_000]).await;
    until_committed(kafka, queue, 5_001, "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_restart_exactly_the_next_record_arrives() {
    let (kafka, queue) = (Kafka::shared().await, "restarted");
    let broker = kafka.queue(queue, 1).await;
    for number in 0..3 {
        let source = broker.source(queue).await.unwrap();
        broker.publish(queue, number.to_string()).await.unwrap();
        ack_numbers(&source, [number]).await;
        source.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_metadata_of_another_library_skips_nothing() {
    let (kafka, queue) = (Kafka::shared().await, "other-metadata");
    let broker = kafka.queue(queue, 1).await;
    kafka.fill(queue, 0..10, 1).await;
    // The last one is from a tool that has changed the offset, and kept the metadata.
    for metadata in ["bAAAAAQO", r#"{"done": "ü"}"#, "windlass1:5:aD"] {
        kafka.commit(queue, queue, 3, metadata);
        let source = broker.source(queue).await.unwrap();
        ack_numbers(&source, 3..10).await;
        source.close().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rewind_replays_finished_records_too() {
    let (kafka, queue) = (Kafka::shared().await, "rewound");
    let broker = with_one_unfinished(kafka, queue, 10).await;
    kafka.commit(queue, queue, 0, "");
    ack_numbers(&broker.source(queue).await.unwrap(), 0..10).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn commits_advance_after_retention_has_passed_them() {
    let (kafka, queue, logs) = (Kafka::shared().await, "expired", Logs::default());
    with_one_unfinished(kafka, queue, 10).await;
    kafka.fill(queue, 10..20, 1).await;
    let before = TopicPartitionList::from_iter([(queue.to_owned(), 0, Offset::Offset(15))]);
    kafka.admin().delete_records(&before, &AdminOptions::new()).await.unwrap();

    let _logging = log_to(logs.clone());
    let broker = windlass::open(&format!("{}&auto.offset.reset=latest", kafka.url(queue))).await.unwrap();
    let source = broker.source(queue).await.unwrap();
    ack_numbers(&source, 15..20).await;
    until_committed(kafka, queue, 20, "").await;
    assert!(logs.text().contains("WARN message=Kafka has probably deleted records"), "{}", logs.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_commit_beyond_the_end_of_a_truncated_log_skips_nothing() {
    let (kafka, queue) = (Kafka::shared().await, "truncated");
    let broker = kafka.queue(queue, 1).await;
    kafka.fill(queue, 0..5, 1).await;
    kafka.commit(queue, queue, 100, "windlass1:100:aD");
    let source = broker.source(queue).await.unwrap();
    ack_numbers(&source, 0..5).await;
    until_committed(kafka, queue, 5, "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_commit_passes_the_markers_of_transactions() {
    let (kafka, queue, limit) = (Kafka::shared().await, "markers", Duration::from_secs(120));
    let broker = kafka.queue(queue, 1).await;
    let producer: FutureProducer = kafka.config().set("transactional.id", queue).create().unwrap();
    producer.init_transactions(limit).unwrap();
    for (offsets, commits) in
        [(["0", "1"], true), (["3", "4"], false), (["6", "7"], true), (["9", "10"], false)]
    {
        producer.begin_transaction().unwrap();
        for offset in offsets {
            producer.send(FutureRecord::to(queue).key("").payload(offset), limit).await.unwrap();
        }
        if commits { producer.commit_transaction(limit) } else { producer.abort_transaction(limit) }.unwrap();
    }
    let source = broker.source(queue).await.unwrap();
    let first = receive(&source).await;
    ack_numbers(&source, [1, 6, 7]).await;
    until_committed(kafka, queue, 0, "windlass1:0:bL").await;
    source.ack(first.receipt).await.unwrap();
    until_committed(kafka, queue, 12, "").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_starts_at_the_end_commits_it_without_a_record() {
    let (kafka, queue) = (Kafka::shared().await, "from-latest");
    kafka.queue(queue, 1).await;
    kafka.fill(queue, 0..5, 1).await;
    let broker = windlass::open(&format!("{}&auto.offset.reset=latest", kafka.url(queue))).await.unwrap();
    let source = broker.source(queue).await.unwrap();
    until_committed(kafka, queue, 5, "").await;
    source.close().await.unwrap();
    kafka.fill(queue, 5..6, 1).await;
    assert_eq!(number(&ack_next(&broker.source(queue).await.unwrap()).await), 5);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_that_starts_at_the_end_reads_added_partitions_from_their_start() {
    let (kafka, queue) = (Kafka::shared().await, "grown");
    kafka.queue(queue, 1).await;
    kafka.fill(queue, 0..5, 1).await;
    let add_partition = async |id: i32| {
        let partitions = NewPartitions::new(queue, id as usize + 1);
        let admin = kafka.admin();
        admin.create_partitions([&partitions], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
        // The controller confirms a partition before the broker knows it.
        let metadata = || admin.inner().fetch_metadata(Some(queue), Duration::from_secs(60)).unwrap();
        until("the partition exists", async || metadata().topics()[0].partitions().len() > id as usize).await;
        let (producer, text): (FutureProducer, _) = (kafka.config().create().unwrap(), id.to_string());
        let record = FutureRecord::to(queue).partition(id).key("").payload(&text);
        producer.send(record, Duration::ZERO).await.unwrap();
    };
    let settings = "auto.offset.reset=latest&topic.metadata.refresh.interval.ms=3000";
    let broker = windlass::open(&format!("{}&{settings}", kafka.url(queue))).await.unwrap();
    let source = broker.source(queue).await.unwrap();
    add_partition(1).await;
    ack_numbers(&source, [1]).await;
    source.close().await.unwrap();

    add_partition(2).await;
    assert_eq!(broker.stats(queue).await.unwrap().ready, 1);
    ack_numbers(&broker.source(queue).await.unwrap(), [2]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_partition_with_too_many_gaps_waits_instead_of_forgetting_finished_records() {
    let (kafka, queue) = (Kafka::shared().await, "many-gaps");
    let broker = kafka.queue(queue, 1).await;
    kafka.fill(queue, 0..10_000, 1).await;
    let (source, mut end) = (broker.source(queue).await.unwrap(), 0);
    let is_full = until("the list is full", async || {
        kafka.committed(queue, queue, 0).await.is_some_and(|(_, text)| text.len() >= 2_950)
    });
    let finish_odd_ones = async {
        loop {
            let delivery = receive(&source).await;
            end += 1;
            if number(&delivery.message) % 2 == 1 {
                drop(source.ack(delivery.receipt));
            }
        }
    };
    tokio::select! { biased; () = finish_odd_ones => {}, () = is_full => {} }
    source.close().await.unwrap();
    let unfinished = (0..end).step_by(2).chain(end..10_000);
    ack_numbers(&broker.source(queue).await.unwrap(), unfinished).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_that_is_created_again_at_once_is_read_from_its_start() {
    let (kafka, queue) = (Kafka::shared().await, "replaced");
    kafka.queue(queue, 1).await;
    // So the client neither misses the topic, nor finds it shorter than before.
    let settings = "topic.metadata.propagation.max.ms=60000&fetch.error.backoff.ms=3000";
    let url = format!("{}&{settings}&auto.offset.reset=latest", kafka.url(queue));
    let broker = windlass::open(&url).await.unwrap();
    let source = broker.source(queue).await.unwrap();
    kafka.fill(queue, 0..5, 1).await;
    ack_numbers(&source, 0..5).await;
    source.release().await.unwrap();
    kafka.admin().delete_topics(&[queue], &AdminOptions::new()).await.unwrap();
    kafka.create_topic(queue, 1, &[]).await;
    kafka.fill(queue, 100..110, 1).await;
    let first = until_some("a record arrives", async || source.receive().await.ok()).await;
    assert_eq!(number(&first.message), 100);
}
