//! Measures one turn of shove. The first argument is the peer without `shove-`, such as `nats` or `nats-16`. The script
//! `../run` describes the rest.

// windlass's clippy settings also apply here, and demand its clock.
#![allow(clippy::disallowed_methods)]

mod drivers;
mod handler;
mod meter;

use std::ops::Range;
use std::time::{Duration, Instant};

use shove::{Broker, Kafka, Nats, Publisher, RabbitMq, Redis, TopologyBuilder};

use drivers::Driver;
use handler::Handler;
use meter::{Measurement, Meter};

const BULK_SIZE: usize = 1_000;
/// As in shove's own benchmark. The library's default is 10.
const DEFAULT_PREFETCH: &str = "100";
/// How long a broker may take to apply the last acks.
const COUNT_TIMEOUT: Duration = Duration::from_secs(30);

// The name is chosen once per process.
shove::define_topic!(Queue, String, TopologyBuilder::new(format!("shove-{}", fastrand::u64(..))).build());

enum Task {
    Drain(usize),
    Bulk(Duration),
}

struct Turn {
    task: Task,
    body_size: usize,
    prefetch: u16,
    port: u16,
    direct_port: u16,
}

#[tokio::main]
async fn main() {
    let arguments = Vec::from_iter(std::env::args().skip(1));
    let [peer, task, port, direct_port, amount, _rest] = &arguments[..] else {
        panic!("expected 6 arguments; see benches/peers/run");
    };
    let (backend, prefetch) = peer.split_once('-').unwrap_or((peer, DEFAULT_PREFETCH));
    let turn = Turn {
        task: match task.as_str() {
            "drain" | "drain-32k" => Task::Drain(amount.parse().unwrap()),
            "bulk" | "bulk-32k" => Task::Bulk(Duration::from_millis(amount.parse().unwrap())),
            _ => panic!("`{task}` is not a task for shove; see benches/peers/run"),
        },
        body_size: if task.ends_with("-32k") { 32_000 } else { 200 },
        prefetch: prefetch.parse().unwrap(),
        port: port.parse().unwrap(),
        direct_port: direct_port.parse().unwrap(),
    };
    assert!(!matches!(turn.task, Task::Drain(0)), "a drain needs at least one message");
    let measurement = match backend {
        "kafka" => turn.run::<Kafka>().await,
        "nats" => turn.run::<Nats>().await,
        "rabbitmq" => turn.run::<RabbitMq>().await,
        "redis" => turn.run::<Redis>().await,
        _ => panic!("`{backend}` is not a backend; see benches/peers/run"),
    };
    println!("{}", serde_json::to_string(&measurement).unwrap());
}

impl Turn {
    async fn run<D: Driver>(&self) -> Measurement {
        let direct = Broker::<D>::new(D::config(self.direct_port)).await.unwrap();
        let admin = D::admin(self.direct_port).await;
        D::create(&direct, &admin).await;
        let far = Broker::<D>::new(D::config(self.port)).await.unwrap();
        let measurement = match self.task {
            Task::Drain(count) => {
                self.fill(&direct, count).await;
                expect_unfinished::<D>(&admin, count).await;
                let handler = Handler::new(count);
                let measurement = D::drain(&far, self.prefetch, &handler).await;
                assert_eq!(handler.calls(), count, "each message must be handled once");
                expect_unfinished::<D>(&admin, 0).await;
                measurement
            }
            Task::Bulk(length) => {
                let publisher = far.publisher().await.unwrap();
                // The first call can wait for a connection, which would use up the time of the warm-up.
                self.publish(&publisher, 0..BULK_SIZE).await;
                let warm_up = self.publish_for(&publisher, length / 10).await;
                let measurement = self.publish_for(&publisher, length).await;
                expect_unfinished::<D>(&admin, BULK_SIZE + warm_up.messages + measurement.messages).await;
                measurement
            }
        };
        D::delete(&admin).await;
        measurement
    }

    async fn fill<D: Driver>(&self, broker: &Broker<D>, count: usize) {
        let publisher = broker.publisher().await.unwrap();
        for first in (0..count).step_by(BULK_SIZE) {
            D::fill(&publisher, self.messages(first..count.min(first + BULK_SIZE))).await;
        }
    }

    /// Publishes one batch after the other, and at least one.
    async fn publish_for<D: Driver>(&self, publisher: &Publisher<D>, length: Duration) -> Measurement {
        let end = Instant::now() + length;
        let meter = Meter::start();
        let mut count = 0;
        while count == 0 || Instant::now() < end {
            self.publish(publisher, count..count + BULK_SIZE).await;
            count += BULK_SIZE;
        }
        meter.read(count)
    }

    async fn publish<D: Driver>(&self, publisher: &Publisher<D>, numbers: Range<usize>) {
        publisher.publish_batch::<Queue>(&self.messages(numbers)).await.unwrap();
    }

    /// Returns strings whose JSON is that of `sized_body` in the bench: 8 digits and padding, between 2 quotes.
    fn messages(&self, numbers: Range<usize>) -> Vec<String> {
        let padding = "x".repeat(self.body_size - 8 - 2);
        numbers.map(|number| format!("{number:08}{padding}")).collect()
    }
}

/// Panics unless the broker soon reports this number of messages that are waiting or unacked.
async fn expect_unfinished<D: Driver>(admin: &D::Admin, expected: usize) {
    let deadline = Instant::now() + COUNT_TIMEOUT;
    loop {
        let found = D::count_unfinished(admin).await;
        if found == expected {
            return;
        }
        assert!(Instant::now() < deadline, "the queue has {found} unfinished messages instead of {expected}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
