//! windlass on Kafka, compared with rdkafka's `StreamConsumer`. Starts the broker in `KAFKA_SERVER`.
//!
//! Run it with `cargo bench --features kafka --bench kafka`, or add some of `rate`, `keys` and `memory`. Each time runs
//! from the start of the first handler to the end of the last one, so it lacks the join.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout, missing_docs)]

#[path = "support/meter.rs"]
mod meter;
#[path = "../tests/support/mod.rs"]
mod support;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use rdkafka::Message as _;
use rdkafka::consumer::{Consumer, StreamConsumer};
use rdkafka::producer::{FutureProducer, FutureRecord};
use tokio::sync::watch;
use uuid::Uuid;
use windlass::clock::{Clock, SystemClock, within};
use windlass::codec::Raw;
use windlass::source::Nack;
use windlass::{Context, HandlerError, QueueConsumer, kafka};

use meter::{Meter, peak_megabytes, print};
use support::kafka::Kafka;

/// With the default, the client pauses for a second whenever its buffer is full.
const TUNED: [(&str, &str); 1] = [("fetch.queue.backoff.ms", "10")];

/// A topic with records of 200 bytes.
#[derive(Clone, Copy)]
struct Load {
    topic: &'static str,
    partitions: i32,
    records: usize,
    keys: Option<u64>,
    /// The longest time of a handler. The first byte of a body has its own time.
    milliseconds: u8,
    compression: &'static str,
}

const PLAIN: Load = Load {
    topic: "plain",
    partitions: 4,
    records: 1_000_000,
    keys: None,
    milliseconds: 0,
    compression: "none",
};
const KEYED: Load = Load { topic: "keyed", keys: Some(1_000), ..PLAIN };
const ORDERED: Load =
    Load { topic: "ordered", partitions: 1, records: 10_000, keys: Some(20), milliseconds: 5, ..PLAIN };
const BACKLOG: Load = Load { topic: "backlog", partitions: 12, records: 5_000_000, ..KEYED };
const COMPRESSED: Load = Load { topic: "compressed", compression: "zstd", ..BACKLOG };

async fn fill(kafka: &Kafka, load: Load) {
    kafka.create_topic(load.topic, load.partitions, &[]).await;
    let mut config = kafka.config();
    let producer: FutureProducer = config.set("compression.type", load.compression).create().unwrap();
    let send = |number: u64| {
        let random =
            number.wrapping_mul(0x9e37_79b9_7f4a_7c15).swap_bytes().wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let body = [((random >> 16) % (u64::from(load.milliseconds) + 1)) as u8; 200];
        let key = load.keys.map(|keys| ((random >> 40) % keys).to_string());
        producer
            .send_result(FutureRecord { key: key.as_ref(), ..FutureRecord::to(load.topic).payload(&body) })
            .unwrap()
    };
    let mut sent = stream::iter(0..load.records as u64).map(send).buffered(50_000);
    while let Some(result) = sent.next().await {
        result.unwrap().unwrap();
    }
}

/// The handler of both consumers, which measures them.
struct Work {
    records: usize,
    started: std::sync::Once,
    handled: AtomicUsize,
    meter: Mutex<Option<Meter>>,
    result: watch::Sender<Option<(f64, f64)>>,
}

impl Work {
    /// The value is never freed, so that handlers need no count of references.
    fn new(records: usize) -> &'static Self {
        let (started, meter, result) = (std::sync::Once::new(), Mutex::default(), watch::Sender::default());
        Box::leak(Box::new(Self { records, started, handled: 0.into(), meter, result }))
    }

    async fn handle(&self, milliseconds: u8) -> Result<(), HandlerError> {
        self.started.call_once(|| *self.meter.lock().unwrap() = Some(Meter::start()));
        if milliseconds > 0 {
            SystemClock.sleep(Duration::from_millis(milliseconds.into())).await;
        }
        if self.handled.fetch_add(1, Ordering::Relaxed) + 1 == self.records {
            self.result.send_replace(self.meter.lock().unwrap().take().map(|meter| meter.stop(self.records)));
        }
        Ok(())
    }

    async fn result(&self) -> (f64, f64) {
        self.result.subscribe().wait_for(Option::is_some).await.unwrap().unwrap()
    }
}

async fn with_client(kafka: &Kafka, load: Load, settings: &[(&str, &str)]) -> (f64, f64) {
    let mut config = kafka.config();
    config.set("group.id", Uuid::new_v4()).set("auto.offset.reset", "earliest");
    config.extend(settings.iter().map(|(name, value)| (name.to_string(), value.to_string())));
    let (consumer, work): (StreamConsumer, _) = (config.create().unwrap(), Work::new(load.records));
    consumer.subscribe(&[load.topic]).unwrap();
    let mut records = consumer.stream().take(load.records);
    while let Some(record) = records.next().await {
        work.handle(record.unwrap().payload().unwrap()[0]).await.unwrap();
    }
    work.result().await
}

async fn open(url: &str, topic: &str) -> Arc<dyn windlass::MessageSource> {
    let broker = windlass::open(url).await.unwrap();
    broker.create_queue(topic).await.unwrap();
    broker.source(topic).await.unwrap()
}

fn new_group(kafka: &Kafka) -> String {
    kafka.url(&Uuid::new_v4().to_string())
}

async fn with_windlass(kafka: &Kafka, load: Load) -> (f64, f64) {
    let (source, work) = (open(&new_group(kafka), load.topic).await, Work::new(load.records));
    let mut consumer = QueueConsumer::with_codec(source, Raw, |body: Bytes, _: Context| work.handle(body[0]));
    if load.topic == ORDERED.topic {
        consumer = consumer.ordered_by(kafka::record_key).retry_in_place();
    }
    let consumer = consumer.max_concurrent(16).start().unwrap();
    let result = work.result().await;
    assert_eq!(consumer.stop().await.stats.acked, load.records as u64);
    result
}

async fn rate(kafka: &Kafka) {
    for load in [PLAIN, KEYED] {
        fill(kafka, load).await;
        let mut results = [const { Vec::new() }; 3];
        for _ in 0..5 {
            results[0].push(with_client(kafka, load, &[]).await);
            results[1].push(with_client(kafka, load, &TUNED).await);
            results[2].push(with_windlass(kafka, load).await);
        }
        for (name, results) in
            ["StreamConsumer", "StreamConsumer, tuned", "windlass"].into_iter().zip(results)
        {
            print(&format!("{}: {name}", load.topic), results);
        }
    }
}

async fn keys(kafka: &Kafka) {
    fill(kafka, ORDERED).await;
    print("20 keys: a serial loop", vec![with_client(kafka, ORDERED, &TUNED).await]);
    print("20 keys: windlass", stream::iter(0..3).then(|_| with_windlass(kafka, ORDERED)).collect().await);
}

async fn memory(kafka: &Kafka) {
    for load in [BACKLOG, COMPRESSED] {
        fill(kafka, load).await;
        for handler in ["empty", "slow", "failing"] {
            let mut child = tokio::process::Command::new(std::env::current_exe().unwrap());
            assert!(
                child
                    .args(["child", &new_group(kafka), load.topic, handler])
                    .status()
                    .await
                    .unwrap()
                    .success()
            );
        }
    }
}

/// Consumes a backlog for at most 30 s, in a separate process.
async fn child(url: &str, topic: &str, handler: &str) {
    let (work, milliseconds) = (Work::new(BACKLOG.records), if handler == "slow" { u8::MAX } else { 0 });
    let handle = move |_: Bytes, _: Context| work.handle(milliseconds);
    let mut consumer = QueueConsumer::with_codec(open(url, topic).await, Raw, handle);
    if handler == "failing" {
        consumer = consumer.on_result(|_, _| Nack::retry_after(Duration::from_secs(600), "bench").into());
    }
    let consumer = consumer.max_concurrent(16).start().unwrap();
    within(&SystemClock, Duration::from_secs(30), work.result()).await;
    let (megabytes, handled) = (peak_megabytes(), work.handled.load(Ordering::Relaxed));
    println!("{topic}, {handler} handler: {megabytes:.0} MB at most, for {handled} records");
    consumer.stop().await;
}

#[tokio::main]
async fn main() {
    let arguments: Vec<_> = std::env::args().skip(1).filter(|argument| argument != "--bench").collect();
    if let [_, url, topic, handler] = &arguments[..] {
        return child(url, topic, handler).await;
    }
    let is_chosen = |name| arguments.is_empty() || arguments.iter().any(|argument| argument == name);
    let kafka = Kafka::shared().await;
    if is_chosen("rate") {
        rate(kafka).await;
    }
    if is_chosen("keys") {
        keys(kafka).await;
    }
    if is_chosen("memory") {
        memory(kafka).await;
    }
}
