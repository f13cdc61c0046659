//! Record batches that are damaged on the disk of the broker.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use rdkafka::producer::{FutureProducer, FutureRecord};
use windlass::{Broker, MessageSource};

use crate::ack_numbers;
use crate::support::kafka::Kafka;
use crate::support::{Logs, log_to, until};

/// Publishes ten numbers in one batch.
async fn send_batch(kafka: &Kafka, topic: &str, partition: i32, first: u64) {
    let producer: FutureProducer =
        kafka.config().set("linger.ms", "60000").set("batch.num.messages", "10").create().unwrap();
    let bodies = Vec::from_iter((first..first + 10).map(|number| number.to_string()));
    let records =
        bodies.iter().map(|body| FutureRecord::<(), _>::to(topic).partition(partition).payload(body));
    for confirmed in Vec::from_iter(records.map(|record| producer.send_result(record).unwrap())) {
        confirmed.await.unwrap().unwrap();
    }
}

fn overwrite(kafka: &Kafka, topic: &str, old: &[u8], new: &[u8]) {
    let path = kafka.server.data().join(format!("log/{topic}-0/00000000000000000000.log"));
    let place = std::fs::read(&path).unwrap().windows(old.len()).position(|bytes| bytes == old).unwrap();
    File::options().write(true).open(path).unwrap().write_all_at(new, place as u64).unwrap();
}

/// Returns a source that has stopped before the second of three batches in partition 0.
async fn stop_at_damage(kafka: &Kafka, queue: &str) -> (Broker, Arc<dyn MessageSource>) {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let broker = kafka.queue(queue, 2).await;
    for first in [7_000, 7_010, 7_020] {
        send_batch(kafka, queue, 0, first).await;
    }
    overwrite(kafka, queue, b"7012", b"5012");
    let source = broker.source(queue).await.unwrap();
    ack_numbers(&source, 7_000..7_010).await;
    let advice = format!("--topic {queue}:0 --to-offset 20");
    tokio::select! {
        received = source.receive() => panic!("{received:?}"),
        () = until("the log has the way to skip the batch", async || logs.count(&advice) > 0) => {}
    }
    assert!(logs.count("at offset 10") > 0, "{}", logs.text());
    assert_eq!(logs.count("deleted records") + logs.count("was truncated"), 0, "{}", logs.text());
    (broker, source)
}

#[tokio::test]
async fn a_corrupt_batch_stops_only_its_partition_until_an_operator_skips_it() {
    let kafka = Kafka::shared().await;
    let queue = "corrupt";
    let (broker, source) = stop_at_damage(kafka, queue).await;
    send_batch(kafka, queue, 1, 0).await;
    ack_numbers(&source, 0..10).await;
    source.close().await.unwrap();
    assert_eq!(kafka.committed(queue, queue, 0).await, Some((10, String::new())));
    let error = broker.browse(queue, 100).await.unwrap_err().to_string();
    assert!(error.contains("at offset 10"), "{error}");

    kafka.commit(queue, queue, 20, "");
    ack_numbers(&broker.source(queue).await.unwrap(), 7_020..7_030).await;
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn a_partition_resumes_when_its_corrupt_batch_is_repaired() {
    let kafka = Kafka::shared().await;
    let (_broker, source) = stop_at_damage(kafka, "repaired").await;
    overwrite(kafka, "repaired", b"5012", b"7012");
    ack_numbers(&source, 7_010..7_030).await;
}
