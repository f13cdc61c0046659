//! Compares a broker with its imitation by the memory broker. [`imitation_tests`] runs the comparison.

use std::fmt::Write;
use std::time::Duration;

use windlass::broker::Once;
use windlass::memory::MemoryBroker;
use windlass::message::HeaderValue;
use windlass::source::{Body, Nack, Prefetch, SourceOptions};
use windlass::{Broker, Message, Result};

use super::wait::receive;

/// Creates the test. Takes the name for `MemoryBroker::like`, and a future that returns the real broker.
#[macro_export]
macro_rules! imitation_tests {
    ($name:literal, $broker:expr) => {
        #[tokio::test]
        async fn the_imitation_refuses_and_counts_like_the_broker() {
            $crate::support::imitation_cases::compare($name, &$broker.await).await;
        }
    };
}
pub use imitation_tests;

const QUEUE: &str = "imitated";

pub async fn compare(name: &str, real: &Broker) {
    let imitation = MemoryBroker::new().like(name).unwrap().broker();
    let (expected, found) = (observe(name, real).await, observe(name, &imitation).await);
    let differences: Vec<_> = expected.lines().zip(found.lines()).filter(|(a, b)| a != b).collect();
    assert!(differences.is_empty(), "the broker, and then its imitation: {differences:#?}");
}

/// A line for each request, with the kind of its error.
#[derive(Default)]
struct Outcomes(String);

impl Outcomes {
    fn add<T>(&mut self, request: &str, result: Result<T>) -> Option<T> {
        writeln!(self.0, "{request}: {:?}", result.as_ref().err().map(|error| error.kind())).unwrap();
        result.ok()
    }
}

async fn observe(name: &str, broker: &Broker) -> String {
    let mut outcomes = Outcomes::default();
    broker.create_queues([QUEUE, "imitated_sink", "imitated_failed"]).await.unwrap();
    count_attempts(broker, &mut outcomes).await;
    carry_headers(broker, &mut outcomes).await;
    // A standard SQS queue has no order.
    if name != "sqs" {
        requeue(broker, &mut outcomes).await;
    }
    use_options(broker, &mut outcomes).await;
    route(broker, &mut outcomes).await;
    create_queues(broker, &mut outcomes).await;
    // On NATS, delays depend on the version of the server.
    for seconds in [900, 901].into_iter().filter(|_| name != "nats") {
        for queue in ["imitated_sink", "imitated.fifo"] {
            let published = broker.publish_after(queue, "{}", Duration::from_secs(seconds)).await;
            outcomes.add(&format!("delay of {seconds} s on {queue}"), published);
        }
    }
    for (seconds, delay) in [(120, 0), (300, 0), (300, 1)] {
        for queue in ["imitated_sink", "imitated.fifo"] {
            let once = Once::new("key", Duration::from_secs(seconds)).with_delay(Duration::from_secs(delay));
            let published = broker.publish_once(queue, "{}", once).await;
            let request = format!("window of {seconds} s, delay of {delay} s on {queue}");
            let published = outcomes.add(&request, published);
            writeln!(outcomes.0, "{request}: {published:?}").unwrap();
        }
    }
    // On these brokers, a setting of the server limits such sizes.
    if !["kafka", "nats"].contains(&name) {
        for (byte, size) in [(b'1', 900_000), (0xff, 900_000), (b'1', 1_100_000)] {
            let published = broker.publish("imitated_sink", vec![byte; size]).await;
            outcomes.add(&format!("{size} times the byte {byte}"), published);
        }
    }
    outcomes.add("publish to dead letters", broker.publish("imitated_sink.dlq", "{}").await);
    outcomes.add("list", broker.list_queues().await);
    outcomes.0
}

async fn count_attempts(broker: &Broker, outcomes: &mut Outcomes) {
    broker.publish(QUEUE, "{}").await.unwrap();
    let source = broker.source(QUEUE).await.unwrap();
    let capabilities = source.capabilities();
    writeln!(outcomes.0, "lease: {}, exact: {}", capabilities.lease.is_some(), capabilities.exact_attempts)
        .unwrap();
    writeln!(outcomes.0, "retries overtake: {}", capabilities.retries_overtake).unwrap();
    let postpone = Nack::requeue_after(Duration::ZERO, "test");
    for nack in [Nack::requeue_now("test"), Nack::retry("test"), postpone, Nack::dead_letter("test")] {
        let delivery = receive(&source).await;
        writeln!(outcomes.0, "attempt {} before {nack:?}", delivery.message.attempt()).unwrap();
        source.nack(delivery.receipt, nack).await.unwrap();
    }
    source.close().await.unwrap();
}

async fn carry_headers(broker: &Broker, outcomes: &mut Outcomes) {
    use HeaderValue::{
        Bool, Bytes, Decimal, F32, F64, I8, I16, I32, List, Null, RawText, Table, Timestamp, U8, U16, U32,
    };
    let numbers =
        [I8(-1), U8(1), I16(-1), U16(1), I32(7), U32(7), F32(0.1), F64(2.0), Decimal { scale: 1, value: 15 }];
    let texts = ["7".into(), RawText(vec![0xff].into()), Bytes(vec![0xff].into()), Bytes("text".into())];
    let others =
        [Null, Bool(true), Timestamp(7), List(vec![I32(1)]), Table([("inner", U8(1))].into_iter().collect())];
    let values = numbers.into_iter().chain(texts).chain(others);
    let sent = Message::new("{}")
        .with_headers(values.enumerate().map(|(place, value)| (format!("h{place}"), value)).collect());
    broker.publish(QUEUE, sent.clone()).await.unwrap();

    let source = broker.source(QUEUE).await.unwrap();
    let delivery = receive(&source).await;
    for (name, value) in sent.headers().iter() {
        writeln!(outcomes.0, "{value:?} arrives as {:?}", delivery.message.headers().get(name)).unwrap();
    }
    source.ack(delivery.receipt).await.unwrap();
    source.close().await.unwrap();
    let not_a_number = Message::new("{}").with_header("rate", List(vec![F64(f64::NAN)]));
    outcomes.add("a header that is not a number", broker.publish("imitated_sink", not_a_number).await);
}

async fn requeue(broker: &Broker, outcomes: &mut Outcomes) {
    for number in 0..20 {
        broker.publish(QUEUE, number.to_string()).await.unwrap();
    }
    let source = broker.source(QUEUE).await.unwrap();
    source.set_prefetch(Prefetch::default().with_messages(1));
    source.nack(receive(&source).await.receipt, Nack::requeue_now("test")).await.unwrap();
    let mut is_last = false;
    for _ in 0..20 {
        let delivery = receive(&source).await;
        is_last = delivery.message.body() == "0";
        source.ack(delivery.receipt).await.unwrap();
    }
    writeln!(outcomes.0, "a requeued message goes to the end: {is_last}").unwrap();
    source.close().await.unwrap();
}

/// Counts instead of opening sources, which would take long on Kafka. Both refuse the same options.
async fn use_options(broker: &Broker, outcomes: &mut Outcomes) {
    let (usual, other) = (SourceOptions::default, MemoryBroker::new());
    other.queue(QUEUE);
    let bodies = [Body::Field("payload".into()), Body::AllFields, Body::Sns, Body::EventBridge];
    let others = [
        usual().with_group("billing"),
        usual().with_native_dead_letters(true),
        usual().with_dead_letter_queue("imitated_failed"),
        usual().with_dead_letter_queue("imitated.dlq"),
        usual().with_dead_letter_broker(&other.broker()),
    ];
    for (index, options) in bodies.map(|body| usual().with_body(body)).iter().chain(&others).enumerate() {
        outcomes.add(&format!("options {index}"), broker.stats_with(QUEUE, options).await);
    }
}

async fn route(broker: &Broker, outcomes: &mut Outcomes) {
    outcomes.add("bind", broker.bind("imitated_sink", "imitated_events", "order.*").await);
    for (exchange, key) in [
        ("imitated_events", "order.paid"),
        ("imitated_events", "parcel sent"),
        ("imitated_sink", "order.paid"),
        ("imitated_sink", "windlass.imitated_sink"),
    ] {
        outcomes.add(&format!("publish {key} to {exchange}"), broker.publish_to(exchange, key, "{}").await);
    }
    outcomes.add("unbind", broker.unbind("imitated_sink", "imitated_events", "order.*").await);
    outcomes.add("broadcast", broker.broadcast("imitated_topic", "{}").await);
    let subscriber = outcomes.add("subscribe", broker.subscribe("imitated_topic").await);
    let owner = outcomes.add("claim", broker.claim("imitated_claim").await);
    outcomes.add("claim a queue that exists", broker.claim("imitated_sink").await);
    for source in subscriber.into_iter().chain(owner) {
        source.close().await.unwrap();
    }
}

async fn create_queues(broker: &Broker, outcomes: &mut Outcomes) {
    let long = ["i".repeat(76), "i".repeat(77), "ï".repeat(51), "*".repeat(84)];
    let short =
        ["imitated.fifo", "imitated.eu", "imitated:eu", "imitated eu", "imitated_eu-dlq", "amq.imitated"];
    for queue in long.iter().map(String::as_str).chain(short) {
        outcomes.add(&format!("create {queue}"), broker.create_queues([queue]).await);
    }
}
