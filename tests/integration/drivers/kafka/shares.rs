//! A busy key fills only the part of the prefetch that its partition may have.

use std::time::Duration;

use bytes::Bytes;
use rdkafka::producer::{FutureProducer, FutureRecord};
use windlass::codec::Raw;
use windlass::{BatchConsumer, BatchContext, Context, HandlerError, QueueConsumer, kafka};

use crate::support::kafka::Kafka;
use crate::support::{until, until_at_most};

const SLOW: &str = "slow";
const LIMIT: Duration = Duration::from_secs(40);

async fn fill(topic: &str, partition: i32, key: &str, body: &str, count: usize) {
    let producer: FutureProducer = Kafka::shared().await.config().create().unwrap();
    let records = (0..count).map(|_| FutureRecord::to(topic).partition(partition).key(key).payload(body));
    for confirmed in Vec::from_iter(records.map(|record| producer.send_result(record).unwrap())) {
        confirmed.await.unwrap().unwrap();
    }
}

async fn hang_if_slow(_: Bytes, context: Context) -> Result<(), HandlerError> {
    if kafka::record_key(context.message()).unwrap() == SLOW {
        context.cancellation().cancelled().await;
    }
    Ok(())
}

/// The backlog of a hung key is in partition 0 of `busy`. The records of `other` arrive after it.
async fn expect_progress(busy: &str, other: (&str, i32), body_size: usize) {
    fill(busy, 0, SLOW, &"0".repeat(body_size), 3_000).await;
    let broker = Kafka::shared().await.open(busy).await;
    let source = broker.source(&format!("{busy},{}", other.0)).await.unwrap();
    let consumer = QueueConsumer::with_codec(source, Raw, hang_if_slow).max_concurrent(16);
    let consumer = consumer.max_prefetch_bytes(1_000_000).ordered_by(kafka::record_key).start().unwrap();
    let most = (500_000 / body_size).min(1_500);
    until("the consumer reads past the key", async || consumer.in_flight() >= most).await;
    for round in 1..=3 {
        fill(other.0, other.1, "quick", "0", 100).await;
        let done = until_at_most(LIMIT, async || (consumer.stats().acked == round * 100).then_some(())).await;
        assert!(done.is_some(), "{:?}", consumer.stats());
    }
    assert!(consumer.in_flight() <= 2_016);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_key_holds_up_no_other_partition() {
    Kafka::shared().await.queue("busy-key", 2).await;
    expect_progress("busy-key", ("busy-key", 1), 1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_busy_key_with_large_records_holds_up_no_other_topic() {
    let broker = Kafka::shared().await.queue("busy-bytes", 1).await;
    broker.create_queue("busy-other").await.unwrap();
    expect_progress("busy-bytes", ("busy-other", 0), 2_000).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_does_not_wait_for_records_beyond_the_share_of_their_partition() {
    let broker = Kafka::shared().await.queue("busy-batch", 2).await;
    fill("busy-batch", 0, "only", "0", 500).await;
    let source = broker.source("busy-batch").await.unwrap();
    let consumer =
        BatchConsumer::new(source, |_: Vec<u64>, _: BatchContext| async { Ok::<_, HandlerError>(()) })
            .max_batch_size(10)
            .max_batch_wait(Duration::from_secs(600))
            .max_prefetch(200)
            .ordered_by(kafka::record_key)
            .start()
            .unwrap();
    until("batches start", async || consumer.stats().acked >= 200).await;
}
