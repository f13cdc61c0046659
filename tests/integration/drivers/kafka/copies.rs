//! Copies, with librdkafka on both ends.

use std::time::{Duration, UNIX_EPOCH};

use rdkafka::consumer::{BaseConsumer, Consumer};
use rdkafka::message::{Header, Headers, OwnedHeaders, OwnedMessage};
use rdkafka::producer::{FutureProducer, FutureRecord};
use rdkafka::{Message as _, Offset, TopicPartitionList};
use windlass::Broker;
use windlass::clock::{Clock, SystemClock};
use windlass::transfer::Transfer;

use crate::support::copy_cases::{Peer, Seen, Way, copy_tests};
use crate::support::kafka::Kafka;
use crate::support::until;

copy_tests! { Client::new(); }

const GROUP: &str = "copies";
const PARTITIONS: i32 = 3;

struct Client {
    kafka: &'static Kafka,
    broker: Broker,
    /// An hour ago, in milliseconds.
    time: i64,
}

impl Client {
    async fn new() -> Self {
        let (kafka, now) = (Kafka::shared().await, SystemClock.wall().duration_since(UNIX_EPOCH).unwrap());
        Self { kafka, broker: kafka.open(GROUP).await, time: now.as_millis() as i64 - 3_600_000 }
    }

    async fn read(&self, topic: &str, partitions: i32, count: usize) -> Vec<OwnedMessage> {
        let consumer: BaseConsumer = self.kafka.config().set("group.id", "plain").create().unwrap();
        let all = (0..partitions).map(|partition| (topic.to_owned(), partition, Offset::Beginning));
        consumer.assign(&TopicPartitionList::from_iter(all)).unwrap();
        let mut records = Vec::new();
        while records.len() < count {
            let polled = crate::support::until_some("a record arrives", async || {
                consumer.poll(Duration::from_millis(100)).map(|record| record.unwrap().detach())
            });
            records.push(polled.await);
        }
        records
    }
}

fn header(record: &OwnedMessage, name: &str) -> Option<Vec<u8>> {
    Some(record.headers()?.iter().find(|header| header.key == name)?.value?.to_vec())
}

/// Takes the key and the place of a retry or a dead letter from its headers.
fn see(record: &OwnedMessage) -> Seen {
    let (key, partition, time) = match header(record, "windlass-origin") {
        Some(origin) => {
            let origin =
                Vec::from_iter(str::from_utf8(&origin).unwrap().split(':').map(|part| part.parse().unwrap()));
            (header(record, "windlass-key"), origin[0], origin[2])
        }
        None => {
            (record.key().map(Vec::from), record.partition().into(), record.timestamp().to_millis().unwrap())
        }
    };
    let headers =
        record.headers().into_iter().flat_map(Headers::iter).filter(|it| !it.key.starts_with("windlass-"));
    let value = record.payload().filter(|_| header(record, "windlass-tombstone").is_none());
    (Seen::new(value).ordered_by(format!("{partition}")))
        .with("key", key)
        .with("partition", partition)
        .with("timestamp", time)
        .with("headers", Vec::from_iter(headers))
}

impl Peer for Client {
    fn broker(&self) -> &Broker {
        &self.broker
    }

    async fn create(&self, name: &str) -> String {
        self.kafka.create_topic(name, PARTITIONS, &[]).await;
        self.broker.create_queue(name).await.unwrap();
        name.to_owned()
    }

    async fn send(&self, queue: &str) -> usize {
        let producer: FutureProducer = self.kafka.config().set("partitioner", "murmur2").create().unwrap();
        for number in 0..30_u8 {
            let (key, value) = ([0xff, number % 4], [number]);
            let mut record = FutureRecord::<[u8], [u8]>::to(queue).timestamp(self.time + i64::from(number));
            record = if number % 2 == 0 {
                record.key(&key)
            } else {
                record.partition(i32::from(number) % PARTITIONS)
            };
            record.payload = (number > 0).then_some(&value);
            let headers = [
                ("via", Some(&b"b"[..])),
                ("content-type", Some(b"text/csv")),
                ("null", None),
                ("via", Some(b"\xff")),
            ];
            let headers = headers.into_iter().take(usize::from(number) % 5);
            record.headers = Some(
                headers.fold(OwnedHeaders::new(), |all, (key, value)| all.insert(Header { key, value })),
            );
            producer.send_result(record).unwrap().await.unwrap().unwrap();
        }
        30
    }

    async fn take(&self, queue: &str, way: Way, count: usize) -> Vec<Seen> {
        let copies = |suffix| format!("{queue}.{GROUP}.{suffix}");
        let records = match way {
            Way::Direct => self.read(queue, PARTITIONS, count).await,
            Way::Retry => self.read(&copies("retry"), 8, count).await,
            Way::DeadLetter => self.read(&copies("dlq"), 1, count).await,
            Way::Redrive => self.read(&copies("retry"), 1, 2 * count).await.split_off(count),
            Way::Export | Way::Move => self.read(queue, PARTITIONS, 2 * count).await,
        };
        let is_wanted =
            |record: &&OwnedMessage| way == Way::Direct || header(record, "windlass-id").is_some();
        records.iter().filter(is_wanted).map(see).collect()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_moved_record_has_its_timestamp_in_a_header_if_the_topic_cannot_keep_it() {
    let client = Client::new().await;
    let (from, broker) = (client.create("copy-old").await, &client.broker);
    for (to, setting) in [
        ("copy-brief", ("retention.ms", "3600000")),
        ("copy-stamped", ("message.timestamp.type", "LogAppendTime")),
    ] {
        client.kafka.create_topic(to, 1, &[setting]).await;
        let count = client.send(&from).await;
        until("all are counted", async || broker.stats(&from).await.unwrap().ready == count as u64).await;
        Transfer::new(broker, &from, broker, to).run().await.unwrap();
        for record in client.read(to, 1, count).await {
            let first = String::from_utf8(header(&record, "windlass-timestamp").unwrap()).unwrap();
            assert!((client.time..client.time + 30).contains(&first.parse().unwrap()));
            assert!(record.timestamp().to_millis().unwrap() >= client.time + 3_600_000);
        }
    }
}
