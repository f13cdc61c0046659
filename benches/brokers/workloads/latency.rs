//! The time from before a publish call to the start of the handler, on a quiet queue.

use std::time::{Duration, Instant, SystemTime};

use serde::{Deserialize, Serialize};
use tokio::sync::mpsc::Receiver;
use windlass::Broker;
use windlass::clock::{Clock, SystemClock};

use crate::consumer;
use crate::drivers::Plain;
use crate::job::{Job, Task};
use crate::meter::{Measurement, Meter};
use crate::report::{self, Sorted, median};
use crate::side::{Client, Side};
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
    origin: Origin,
}

/// The place of the publisher, relative to the consumer.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Origin {
    SameBroker,
    OtherBroker,
    OtherProcess,
}

impl Pace {
    pub(super) fn of(stage: &Stage<'_>) -> Self {
        // The rest lets the consumer settle the last message, and ask for the next one.
        let rest = Duration::from_millis(10) + stage.round_trip * 2;
        let origin = if stage.host.is_some() { Origin::OtherBroker } else { Origin::SameBroker };
        Self { time: stage.options.turn_time(), rest, origin }
    }
}

pub(super) async fn measure(stage: &Stage<'_>) {
    let pace = Pace::of(stage);
    if stage.driver.name != "sqlite" {
        return compare(stage, "median", &stage.sides_and_peers(), pace).await;
    }
    // Without a server, the place of the publisher decides how the consumer learns of a message.
    for (case, sides, origin) in [
        ("one Broker", stage.sides_and_peers(), Origin::SameBroker),
        ("two Brokers", stage.versions(), Origin::OtherBroker),
        ("two processes", stage.sides(), Origin::OtherProcess),
    ] {
        compare(stage, case, &sides, Pace { origin, ..pace }).await;
    }
}

async fn compare(stage: &Stage<'_>, case: &str, sides: &[Side], pace: Pace) {
    let results = stage.compare(sides, Task::Latency(pace), stage.options.turns()).await;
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
        report::line(stage, case, side.name(), &figures);

        // On SQLite, most of the time is the commit, which waits for the disk.
        if stage.driver.name == "sqlite" && !matches!(side, Side::Peer(_)) {
            let seconds = Sorted::new(turns.iter().flat_map(|turn| turn.after_confirmation.iter().copied()));
            let [middle, p99] = [0.5, 0.99].map(|share| seconds.quantile(share) * 1e3);
            let figures = format!("{middle:>7.2} ms {:<43}  p99 {p99:>6.2} ms", "");
            report::line(stage, "  after the confirmation", side.name(), &figures);
        }
    }
}

pub(crate) async fn run(job: &Job, pace: Pace) -> Measurement {
    let ((tally, arrivals), queue) = (Tally::timed(MAX_MESSAGES), &job.queue);
    if job.is_plain {
        let (publisher, consumer) = (Publisher::start(job, pace.origin).await, job.connect(queue).await);
        return tokio::select! {
            () = consumer.listen(tally) => panic!("the consumer has ended"),
            measurement = sample(pace, arrivals, publisher, queue) => measurement,
        };
    }
    let broker = job.open().await;
    let publisher = match pace.origin {
        Origin::SameBroker => Publisher::Windlass(broker.clone()),
        origin => Publisher::start(job, origin).await,
    };
    let _consumer = consumer::start(broker.source(queue).await.unwrap(), Traffic::EMPTY, tally);
    sample(pace, arrivals, publisher, queue).await
}

/// Publishes a message for each number on the input, and prints the times of that publish.
pub(crate) async fn publish_on_demand(job: &Job) -> Measurement {
    let mut publisher = Publisher::connect(job).await;
    // This blocks only the main thread, which has nothing else to do.
    for line in std::io::stdin().lines() {
        let times = publisher.publish(&job.queue, line.unwrap().parse().unwrap()).await;
        println!("{}", serde_json::to_string(&times).unwrap());
    }
    Measurement::default()
}

enum Publisher {
    Windlass(Broker),
    Plain(Box<dyn Plain>),
    Process(Box<Client>),
}

impl Publisher {
    async fn start(job: &Job, origin: Origin) -> Self {
        if origin != Origin::OtherProcess {
            return Self::connect(job).await;
        }
        let job = Job { task: Task::PublishOnDemand, ..job.clone() };
        Self::Process(Box::new(Side::Windlass.spawn(&job, 0)))
    }

    async fn connect(job: &Job) -> Self {
        if job.is_plain {
            Self::Plain(job.connect(&job.queue).await)
        } else {
            Self::Windlass(job.open().await)
        }
    }

    /// Returns the times of the call and of the confirmation, on the clock that processes share.
    async fn publish(&mut self, queue: &str, number: usize) -> [SystemTime; 2] {
        let start = SystemClock.wall();
        match self {
            Self::Windlass(broker) => broker.publish(queue, body(number)).await.unwrap(),
            Self::Plain(client) => client.publish_and_wake(number).await,
            Self::Process(process) => {
                process.send_line(&number.to_string()).await;
                return serde_json::from_str(&process.next_line().await.expect("the publisher runs"))
                    .unwrap();
            }
        }
        [start, SystemClock.wall()]
    }
}

async fn sample(
    Pace { time, rest, .. }: Pace,
    mut arrivals: Receiver<Instant>,
    mut publisher: Publisher,
    queue: &str,
) -> Measurement {
    let mut send = async |number| {
        // With equal gaps, the publisher could fall into step with a consumer that polls.
        SystemClock.sleep(rest + Duration::from_millis((scramble(number) >> 32) % 21)).await;
        let (wall, now) = (SystemClock.wall(), SystemClock.now());
        let times = publisher.publish(queue, number).await;
        let arrival = (bounded("the message arrives", arrivals.recv()).await.unwrap() - now).as_secs_f64();
        times
            .map(|time| arrival - time.duration_since(wall).expect("the clock is not set back").as_secs_f64())
    };
    for number in 0..WARM_UP {
        send(number).await;
    }
    let (meter, mut samples, mut after_confirmation) = (Meter::start(), Vec::new(), Vec::new());
    while samples.is_empty() || SystemClock.now() < meter.started + time {
        let [since_call, since_confirmation] = send(WARM_UP + samples.len()).await;
        samples.push(since_call);
        after_confirmation.push(since_confirmation);
    }
    let measurement = meter.read(samples.len());
    if let Publisher::Process(process) = publisher {
        process.finish().await;
    }
    Measurement { samples, after_confirmation, ..measurement }
}
