//! The throughput, the latency and the fairness of a keyed queue with a limit of 1.

use std::time::{Duration, Instant};

use tokio::sync::mpsc::Receiver;
use windlass::clock::{Clock, SystemClock};

use super::drain;
use super::publish::Publishing;
use crate::consumer;
use crate::job::{Job, Task};
use crate::meter::{Measurement, Meter};
use crate::report::{self, Sorted, median};
use crate::side::Side;
use crate::stage::Stage;
use crate::support::bounded;
use crate::tally::Tally;
use crate::traffic::{Handler, Keys, Order, Traffic, scramble};

/// `benches/peers/turn.mjs` has the same number.
const KEYS: usize = 1_000;
const KEYED: Traffic = Traffic { keys: Keys::Cycle(KEYS), order: Order::KeyedQueue, ..Traffic::EMPTY };
const PLAIN: Traffic = Traffic { order: Order::KeysIgnored, ..KEYED };

/// The number of messages before latency is measured, which wait for connections.
const WARM_UP: usize = 10;
/// The number of keys that are published behind a backlog while the consumer runs.
const NEW_KEYS: usize = 20;

pub(super) async fn measure(stage: &Stage<'_>) {
    // All sides get the same backlog, because the cost of a message can depend on how many wait for its key.
    let trial = Traffic { small: stage.driver.max_rate, ..KEYED };
    let min_per_key = if stage.options.is_quick { 2 } else { 10 };
    let per_key = drain::fit(stage, &Side::Windlass, trial).await.small.div_ceil(KEYS).max(min_per_key);
    let case = format!("drain, {per_key} per key");
    compare(stage, &case, |traffic| Task::Consume(Traffic { small: per_key * KEYS, ..traffic })).await;

    let time = stage.options.turn_time() / 2;
    for (case, publishing) in
        [("publish, 256 in flight", Publishing::Concurrent), ("publish, bulk", Publishing::Bulk)]
    {
        compare(stage, case, |traffic| Task::Publish(publishing, time, traffic)).await;
    }
}

/// Prints the rate of a task on a keyed queue, on a plain queue, and for each peer.
async fn compare(stage: &Stage<'_>, case: &str, task: impl Fn(Traffic) -> Task) {
    let mut entries = vec![(Side::Windlass, task(KEYED)), (Side::Windlass, task(PLAIN))];
    entries.extend(stage.peers().map(|peer| (peer, task(KEYED))));
    let results = stage.alternate(&entries, stage.options.turns()).await;

    report::line(stage, case, "keyed queue", &report::rate(&results[0]));
    let others = ["plain queue"].into_iter().chain(stage.peers().map(|peer| peer.name()));
    for (name, turns) in others.zip(&results[1..]) {
        let ratio = median(&results[0], Measurement::rate) / median(turns, Measurement::rate);
        let figures = format!("{}  keyed queue: {ratio:.2} times this rate", report::rate(turns));
        report::line(stage, case, name, &figures);
    }
}

pub(super) async fn measure_latency(stage: &Stage<'_>) {
    let traffic = Traffic { small: 5_000, keys: Keys::Cycle(1), ..KEYED };
    let task = Task::KeyLatency(traffic, stage.options.turn_time());
    let turns = stage.compare(&[Side::Windlass], task, stage.options.turns()).await.remove(0);
    let [middle, p99] = [0.5, 0.99].map(|share| millis(&turns).quantile(share));
    let count: usize = turns.iter().map(|turn| turn.messages).sum();
    report::line(stage, "median", "windlass", &format!("{middle:>7.2} ms  p99 {p99:>6.2} ms of {count}"));
}

/// Samples the gaps between the calls of an empty handler. Each consists of an ack and the next delivery.
pub(crate) async fn run_latency(job: &Job, traffic: Traffic, time: Duration) -> Measurement {
    let (tally, mut arrivals) = Tally::timed(traffic.small);
    let broker = job.open().await;
    let _consumer = consumer::start(broker.source(&job.queue).await.unwrap(), traffic, tally);
    let mut previous = next_arrival(&mut arrivals).await;
    for _ in 1..WARM_UP {
        previous = next_arrival(&mut arrivals).await;
    }
    let meter = Meter::start();
    let mut samples = Vec::new();
    while WARM_UP + samples.len() < traffic.small && previous < meter.started + time {
        let arrival = next_arrival(&mut arrivals).await;
        samples.push((arrival - previous).as_secs_f64());
        previous = arrival;
    }
    let measurement = meter.read(samples.len());
    Measurement { samples, ..measurement }
}

pub(super) async fn measure_backlog(stage: &Stage<'_>) {
    let crowds = if stage.options.is_quick { [1_000, 10_000] } else { [10_000, 1_000_000] };
    // With an empty handler, the small backlog could end before the turn.
    let traffic = Traffic { small: 1, keys: Keys::Bursts(1), handler: Handler::CrowdMillis(10), ..KEYED };
    let entries = crowds.map(|crowd| (Side::Windlass, Task::Overtake(Traffic { crowd, ..traffic })));
    let results = stage.alternate(&entries, stage.options.long_turns()).await;

    let first_event = if stage.driver.name == "redis" { "backlog admitted" } else { "key at its end" };
    for (crowd, turns) in crowds.into_iter().zip(&results) {
        let first = median(turns, |turn| turn.seconds_to_first);
        let [middle, max] = [0.5, 1.0].map(|share| millis(turns).quantile(share));
        let mut figures =
            format!("{middle:>7.2} ms, at most {max:>7.2} ms  {first_event} after {first:>6.3} s");
        // The memory broker keeps its backlog in the measured process.
        if stage.host.is_some() {
            let megabytes = median(turns, |turn| turn.megabytes);
            let ratio = megabytes / median(&results[0], |turn| turn.megabytes);
            figures += &format!("  {megabytes:>5.1} MB, {ratio:.2} times the small backlog");
        }
        report::line(stage, &format!("new key behind {crowd}"), "windlass", &figures);
    }
}

/// Times the message at the end of the backlog from the start of the consumer, and then new ones from their publish calls.
pub(crate) async fn run_backlog(job: &Job, traffic: Traffic) -> Measurement {
    let (tally, mut arrivals) = Tally::timed(1 + NEW_KEYS);
    let broker = job.open().await;
    let meter = Meter::start();
    let _consumer = consumer::start(broker.source(&job.queue).await.unwrap(), traffic, tally);
    // Redis admits entries in the order of the stream, so the group's lag is 0 once the last one has arrived.
    let seconds_to_first = (next_arrival(&mut arrivals).await - meter.started).as_secs_f64();

    let mut samples = Vec::new();
    for number in 1..=NEW_KEYS {
        // With equal gaps, the publisher could fall into step with the acks of the backlog.
        SystemClock.sleep(Duration::from_millis(10 + (scramble(number) >> 32) % 21)).await;
        let start = SystemClock.now();
        broker.publish(&job.queue, traffic.small_message(number)).await.unwrap();
        samples.push((next_arrival(&mut arrivals).await - start).as_secs_f64());
    }
    Measurement { seconds_to_first, samples, ..meter.read(NEW_KEYS) }
}

async fn next_arrival(arrivals: &mut Receiver<Instant>) -> Instant {
    bounded("the next message arrives", arrivals.recv()).await.unwrap()
}

fn millis(turns: &[Measurement]) -> Sorted {
    Sorted::new(turns.iter().flat_map(|turn| &turn.samples).map(|seconds| seconds * 1e3))
}
