//! The workloads and their messages.

use std::ops::Range;
use std::time::Duration;

use futures::{StreamExt, stream};
use windlass::{Broker, Message};

pub(crate) const SMALL: usize = 200;
const LARGE: usize = 1_000_000;

/// The body of a message that always fails.
pub(crate) const BAD: &str = "bad";

/// The main result of a workload.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Figure {
    Time,
    Memory,
    Rate,
}

/// Traffic and its consumer. The queue has the bad messages first, then the small ones, then the large ones.
#[derive(Clone, Copy)]
pub(crate) struct Workload {
    /// The argument that selects the workload.
    pub(crate) name: &'static str,
    /// A unique description.
    pub(crate) title: &'static str,
    pub(crate) figure: Figure,
    pub(crate) limit: Duration,
    pub(crate) bad: usize,
    pub(crate) small: usize,
    pub(crate) large: usize,
    /// The time from the start of the consumer to the healthy messages. With `None`, they wait in the queue.
    pub(crate) healthy_after: Option<Duration>,
    /// Returns the key for the number of a message.
    pub(crate) key: Option<fn(usize) -> usize>,
    pub(crate) is_ordered: bool,
    /// True if the handler takes 20 ms for small bodies, too.
    pub(crate) is_slow: bool,
    pub(crate) workers: usize,
}

const UNIFORM: Workload = Workload {
    name: "uniform",
    title: "16 workers",
    figure: Figure::Rate,
    limit: Duration::from_secs(120),
    bad: 0,
    small: 30_000,
    large: 0,
    healthy_after: None,
    key: None,
    is_ordered: false,
    is_slow: false,
    workers: 16,
};

const TIMED: Workload = Workload { figure: Figure::Time, limit: Duration::from_secs(30), ..UNIFORM };

const BURSTS: Workload = Workload {
    name: "keys",
    title: "32 keys in bursts of 50, 16 workers, without order",
    limit: Duration::from_secs(60),
    small: 32 * 50,
    key: Some(|number| number / 50),
    is_slow: true,
    ..TIMED
};

pub(crate) const WORKLOADS: &[Workload] = &[
    Workload {
        name: "bad-10",
        title: "10 that fail, 100 healthy 10 s later, 4 workers",
        bad: 10,
        small: 100,
        healthy_after: Some(Duration::from_secs(10)),
        workers: 4,
        ..TIMED
    },
    Workload {
        name: "bad-100",
        title: "100 that fail, 1,000 healthy, 16 workers",
        bad: 100,
        small: 1_000,
        ..TIMED
    },
    Workload {
        name: "bad-1000",
        title: "1,000 that fail, 1 healthy, 16 workers",
        limit: Duration::from_secs(90),
        bad: 1_000,
        small: 1,
        ..TIMED
    },
    BURSTS,
    Workload { title: "32 keys in bursts of 50, 16 workers, ordered", is_ordered: true, ..BURSTS },
    Workload {
        name: "large",
        title: "5,000 small, 800 of 1 MB, 4 workers",
        figure: Figure::Memory,
        small: 5_000,
        large: 800,
        workers: 4,
        ..UNIFORM
    },
    Workload { title: "1 worker", workers: 1, ..UNIFORM },
    UNIFORM,
    Workload {
        title: "16 workers, ordered by 1,000 keys",
        key: Some(|number| number % 1_000),
        is_ordered: true,
        ..UNIFORM
    },
];

impl Workload {
    pub(crate) fn healthy(&self) -> usize {
        self.small + self.large
    }

    /// Creates the queue with the messages that wait for the consumer.
    pub(crate) async fn fill(&self, broker: &Broker, queue: &str) {
        broker.create_queue(queue).await.unwrap();
        publish(broker, queue, 0..self.bad, 200, |_| Message::new(BAD)).await;
        if self.healthy_after.is_none() {
            self.publish_healthy(broker, queue).await;
        }
    }

    pub(crate) async fn publish_healthy(&self, broker: &Broker, queue: &str) {
        // Concurrent publishes could mix the bursts.
        let at_once = if self.name == BURSTS.name { 1 } else { 200 };
        publish(broker, queue, 0..self.small, at_once, |number| self.message(number, SMALL)).await;
        publish(broker, queue, self.small..self.healthy(), 2, |number| self.message(number, LARGE)).await;
    }

    fn message(&self, number: usize, bytes: usize) -> Message {
        let mut body = number.to_le_bytes().to_vec();
        body.resize(bytes, b'x');
        match self.key {
            Some(key) => Message::new(body).with_header("key", key(number).to_string()),
            None => Message::new(body),
        }
    }
}

/// Returns the number of a healthy message.
pub(crate) fn number(body: &[u8]) -> usize {
    usize::from_le_bytes(*body.first_chunk().unwrap())
}

async fn publish(
    broker: &Broker,
    queue: &str,
    numbers: Range<usize>,
    at_once: usize,
    message: impl Fn(usize) -> Message,
) {
    let publishes = stream::iter(numbers).map(|number| broker.publish(queue, message(number)));
    publishes.buffered(at_once).for_each(|published| async { published.unwrap() }).await;
}
