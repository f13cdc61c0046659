//! Brokers that refuse commits, freeze, restart and lose records.

use std::collections::BTreeSet;
use std::fs::File;
use std::time::Duration;

use rdkafka::types::{RDKafkaApiKey, RDKafkaRespErr};
use windlass::clock::{SystemClock, within};
use windlass::source::Health;

use crate::steps::bodies;
use crate::support::kafka::{Kafka, mock_cluster};
use crate::support::{Logs, Ports, bounded, log_to, receive, until, until_some};
use crate::{ack_numbers, number};

/// Only the mock cluster of librdkafka can refuse a commit on request.
#[tokio::test(flavor = "multi_thread")]
async fn a_refused_commit_is_repeated_while_the_consumer_runs_on() {
    let cluster = mock_cluster(1);
    for topic in ["orders", "orders.billing.retry", "orders.billing.dlq"] {
        cluster.create_topic(topic, 1, 1).unwrap();
    }
    let broker =
        windlass::open(&format!("kafka://{}?group=billing", cluster.bootstrap_servers())).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let refusals = [RDKafkaRespErr::RD_KAFKA_RESP_ERR_REBALANCE_IN_PROGRESS; 1_000];
    cluster.request_errors(RDKafkaApiKey::OffsetCommit, &refusals);
    for number in 0..5 {
        broker.publish("orders", number.to_string()).await.unwrap();
        ack_numbers(&source, [number]).await;
    }
    assert_eq!((source.health(), broker.stats("orders").await.unwrap().ready), (Health::Ready, 5));
    cluster.clear_request_errors(RDKafkaApiKey::OffsetCommit);
    until("the commit arrives", async || broker.stats("orders").await.unwrap().ready == 0).await;
    broker.close().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn counting_follows_a_coordinator_that_has_moved() {
    let cluster = mock_cluster(1);
    cluster.create_topic("orders", 1, 1).unwrap();
    let broker =
        windlass::open(&format!("kafka://{}?group=billing", cluster.bootstrap_servers())).await.unwrap();
    broker.publish("orders", "0").await.unwrap();
    let moves = [
        RDKafkaRespErr::RD_KAFKA_RESP_ERR_NOT_COORDINATOR,
        RDKafkaRespErr::RD_KAFKA_RESP_ERR_COORDINATOR_NOT_AVAILABLE,
    ];
    cluster.request_errors(RDKafkaApiKey::OffsetFetch, &moves);
    assert_eq!(broker.stats("orders").await.unwrap().ready, 1);
}

/// The cases share a broker, because its start is slow. The runtime has one thread, so a blocking call would show.
#[tokio::test]
async fn a_broker_that_refuses_freezes_and_restarts_loses_nothing() {
    let kafka = Kafka::start(Ports::claim().unwrap(), &["offset.metadata.max.bytes=20"]).await;
    refused_metadata_is_shortened(&kafka).await;

    let mut sources = Vec::new();
    for queue in ["frozen", "killed", "surviving"] {
        let broker = kafka.queue(queue, 1).await;
        kafka.fill(queue, 0..1, 1).await;
        let source = broker.source(queue).await.unwrap();
        sources.push((receive(&source).await.receipt, source, broker));
    }
    let (receipt, survivor, _broker) = sources.pop().unwrap();
    let faults: [&dyn Fn(); 2] = [&|| kafka.server.freeze(), &|| kafka.server.kill()];
    for ((receipt, source, broker), fault) in sources.into_iter().zip(faults) {
        fault();
        source.ack(receipt).await.unwrap();
        let mut closing = Box::pin(broker.close());
        // This runtime has one thread, so the timer comes first only if closing does not block it.
        assert!(within(&SystemClock, Duration::from_secs(1), &mut closing).await.is_none());
        assert!(bounded("closing gives up", closing).await.is_err(), "the ack was not committed");
    }

    let error = until_some("the outage is reported", async || survivor.receive().await.err()).await;
    assert!(error.is_transient() && survivor.health() != Health::Ready, "{error}");
    drop(survivor.ack(receipt));
    kafka.server.restart().await;
    kafka.fill("surviving", 1..2, 1).await;
    let is_new = async || survivor.receive().await.is_ok_and(|delivery| number(&delivery.message) == 1);
    until("the source receives again", is_new).await;
}

/// Publishes `kept` records, and then 5 more. Returns the step that removes these 5 from the log.
async fn fill_to_cut(kafka: &Kafka, queue: &str, kept: u64) -> impl FnOnce() {
    kafka.queue(queue, 1).await;
    kafka.fill(queue, 0..kept, 1).await;
    let path = kafka.server.data().join(format!("log/{queue}-0/00000000000000000000.log"));
    let log = File::options().write(true).open(path).unwrap();
    let length = log.metadata().unwrap().len();
    kafka.fill(queue, kept..kept + 5, 1).await;
    move || log.set_len(length).unwrap()
}

/// A broker loses the end of a log if its machine fails, or if a replica that is behind becomes the leader.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow; see `tests/run long`"]
async fn a_log_that_loses_its_end_keeps_the_unfinished_records_before_it() {
    let (kafka, logs) = (Kafka::start(Ports::claim().unwrap(), &[]).await, Logs::default());
    let _logging = log_to(logs.clone());
    // One source has passed the cut. In the other one, only the buffer of the client has.
    let (mut sources, mut cuts) = (Vec::new(), Vec::new());
    for (queue, kept, finished) in [("passed", 5, 10), ("behind", 15_000, 1)] {
        cuts.push(fill_to_cut(&kafka, queue, kept).await);
        let broker = kafka.open(queue).await;
        let source = broker.source(queue).await.unwrap();
        let _slow = receive(&source).await;
        ack_numbers(&source, 1..finished).await;
        source.release().await.unwrap();
        sources.push((queue, broker, source, finished..kept));
    }
    kafka.server.kill();
    cuts.into_iter().for_each(|cut| cut());
    kafka.server.restart().await;

    for (queue, broker, source, unread) in sources {
        kafka.fill(queue, 20_000..20_003, 1).await;
        let is_noticed = |line: &str| line.contains("was truncated") && line.contains(queue);
        until("the cut is noticed", async || logs.text().lines().any(is_noticed)).await;
        let mut missing: BTreeSet<_> = unread.chain(20_000..20_003).collect();
        while let Some(&next) = missing.first() {
            let delivery = until_some("a record arrives", async || source.receive().await.ok()).await;
            // The first record stays unfinished. An ack is stale if the source has not started again yet.
            if number(&delivery.message) != 0 && source.ack(delivery.receipt).await.is_ok() {
                assert!(number(&delivery.message) <= next, "{queue}: {next} was skipped");
                missing.remove(&number(&delivery.message));
            }
        }
        source.close().await.unwrap();
        assert_eq!(bodies(&broker.browse(queue, 10).await.unwrap()), ["0"]);
    }
}

async fn refused_metadata_is_shortened(kafka: &Kafka) {
    let (queue, mut unfinished) = ("short-metadata", Vec::new());
    let broker = kafka.queue(queue, 2).await;
    kafka.fill(queue, 0..200, 200).await;
    let source = broker.source(queue).await.unwrap();
    for _ in 0..200 {
        let delivery = receive(&source).await;
        let record = delivery.message.metadata::<windlass::kafka::Record>().unwrap();
        // The commit of partition 1 succeeds, and must not hide the error of partition 0.
        if record.partition == 0 && record.offset >= 10 && record.offset % 2 == 0 {
            unfinished.push(number(&delivery.message));
        } else {
            source.ack(delivery.receipt).await.unwrap();
        }
    }
    source.close().await.unwrap();
    assert_eq!(kafka.committed(queue, queue, 0).await.unwrap().0, 10);
    let source = broker.source(queue).await.unwrap();
    while !unfinished.is_empty() {
        let arrived = number(&receive(&source).await.message);
        unfinished.retain(|number| *number != arrived);
    }
    broker.close().await.unwrap();
}
