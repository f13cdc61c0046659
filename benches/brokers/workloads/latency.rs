//! The time from before a publish call to the start of the handler, on a quiet queue.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::Receiver;
use windlass::clock::{Clock, SystemClock};

use crate::consumer;
use crate::job::{Job, Task};
use crate::meter::{Measurement, Meter};
use crate::report::{self, Sorted, median};
use crate::stage::Stage;
use crate::support::bounded;
use crate::tally::Tally;
use crate::traffic::{Traffic, body, scramble};

/// The number of messages before the measurement, which wait for connections.
const WARM_UP: usize = 2;
const MAX_MESSAGES: usize = 1_000_000;

/// Single messages are published for `time`. After each has arrived, the publisher waits for `rest` and up to 20 ms more.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Pace {
    pub(crate) time: Duration,
    pub(crate) rest: Duration,
}

impl Pace {
    pub(super) fn of(stage: &Stage<'_>) -> Self {
        // The rest lets the consumer settle the last message, and ask for the next one.
        Self { time: stage.options.turn_time(), rest: Duration::from_millis(10) + stage.round_trip * 2 }
    }
}

pub(super) async fn measure(stage: &Stage<'_>) {
    let sides = stage.sides_and_peers();
    let results = stage.compare(&sides, Task::Latency(Pace::of(stage)), stage.options.turns()).await;
    let millis = |turns: &[Measurement]| {
        Sorted::new(turns.iter().flat_map(|turn| &turn.samples).map(|seconds| seconds * 1e3))
    };
    for (side, turns) in sides.iter().zip(&results) {
        let [middle, p99] = [0.5, 0.99].map(|share| millis(turns).quantile(share));
        let medians = Sorted::new(turns.chunks(1).map(|turn| millis(turn).quantile(0.5)));
        let range = format!("({:.2} to {:.2})", medians.quantile(0.0), medians.quantile(1.0));
        let count: usize = turns.iter().map(|turn| turn.messages).sum();
        let cpu = median(turns, Measurement::cpu_per_message);
        let ratio = report::comparison(side, "median", millis(&results[0]).quantile(0.5) / middle);
        let figures = format!(
            "{middle:>7.2} ms {range:<20} {cpu:>7.0} us CPU/message  p99 {p99:>6.2} ms of {count:<4}{ratio}"
        );
        report::line(stage, "median", side.name(), &figures);
    }
}

pub(crate) async fn run(job: &Job, Pace { time, rest }: Pace) -> Measurement {
    let ((tally, arrivals), queue) = (Tally::timed(MAX_MESSAGES), &job.queue);
    if job.is_plain {
        let (publisher, consumer) = (job.connect(queue).await, job.connect(queue).await);
        let publish = async |number| publisher.publish_and_wake(number).await;
        return tokio::select! {
            () = consumer.listen(tally) => panic!("the consumer has ended"),
            measurement = sample(time, rest, arrivals, publish) => measurement,
        };
    }
    let broker = job.open().await;
    let publisher = if job.driver().start.is_some() { job.open().await } else { broker.clone() };
    let _consumer = consumer::start(broker.source(queue).await.unwrap(), Traffic::EMPTY, tally);
    sample(time, rest, arrivals, async |number| publisher.publish(queue, body(number)).await.unwrap()).await
}

async fn sample(
    time: Duration,
    rest: Duration,
    mut arrivals: Receiver<Instant>,
    publish: impl AsyncFn(usize),
) -> Measurement {
    let mut send = async |number| {
        // With equal gaps, the publisher could fall into step with a consumer that polls.
        SystemClock.sleep(rest + Duration::from_millis((scramble(number) >> 32) % 21)).await;
        let start = SystemClock.now();
        publish(number).await;
        (bounded("the message arrives", arrivals.recv()).await.unwrap() - start).as_secs_f64()
    };
    for number in 0..WARM_UP {
        send(number).await;
    }
    let (meter, mut samples) = (Meter::start(), Vec::new());
    while samples.is_empty() || SystemClock.now() < meter.started + time {
        samples.push(send(WARM_UP + samples.len()).await);
    }
    let measurement = meter.read(samples.len());
    Measurement { samples, ..measurement }
}
