//! The rate of confirmed publishes.

use std::time::Duration;

use futures::future::try_join_all;
use futures::{StreamExt, TryFutureExt, TryStreamExt, stream};
use serde::{Deserialize, Serialize};
use windlass::broker::Once;
use windlass::clock::{Clock, SystemClock};

use crate::job::{Job, Task};
use crate::meter::{Measurement, Meter};
use crate::report;
use crate::stage::Stage;
use crate::traffic::{SMALL_BYTES, Traffic, sized_body};

#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
pub(crate) enum Publishing {
    Single,
    Concurrent,
    /// Concurrent calls of `publish_once`, each with a new key.
    Once,
    Bulk,
}

impl Publishing {
    /// Returns the number of unconfirmed messages. In bulk, windlass chooses its own.
    fn in_flight(self) -> usize {
        match self {
            Self::Single => 1,
            Self::Concurrent | Self::Once => 256,
            Self::Bulk => 1_000,
        }
    }
}

pub(super) async fn measure(stage: &Stage<'_>) {
    let (sides, time) = (stage.sides_and_peers(), stage.options.turn_time() / 2);
    for (case, publishing) in [
        ("1 in flight", Publishing::Single),
        ("256 in flight", Publishing::Concurrent),
        ("bulk", Publishing::Bulk),
    ] {
        let task = Task::Publish(publishing, time, Traffic::EMPTY);
        let results = stage.compare(&sides, task, stage.options.turns()).await;
        report::rates(stage, case, &sides, &results);
    }
    if let ("sqs", Some(host)) = (stage.driver.name, stage.host) {
        for side in stage.versions() {
            let before = host.line.counts().http_requests;
            let millis =
                stage.turn(&side, Task::Burst { count: 300, bytes: SMALL_BYTES }).await.seconds * 1e3;
            let requests = host.line.counts().http_requests - before;
            let figures =
                format!("{requests:>8} requests, with those that find the queue, in {millis:.0} ms");
            report::line(stage, "300 at once", side.name(), &figures);
        }
    }
}

pub(crate) async fn run(job: &Job, publishing: Publishing, time: Duration) -> Measurement {
    let (queue, in_flight) = (&job.queue, publishing.in_flight());
    if job.is_plain {
        let client = job.connect(queue).await;
        let batch = client.max_batch().min(in_flight);
        let publish = async |time| {
            let batches = numbers(time).map(|number| client.publish(number * batch..(number + 1) * batch));
            stream::iter(batches).buffer_unordered(in_flight.div_ceil(batch)).count().await * batch
        };
        return warm_up_and_measure(time, publish).await;
    }

    let broker = job.open().await;
    let traffic = job.task.traffic();
    let publish = async |time| {
        let messages = numbers(time).map(|number| traffic.small_message(number));
        let count = async |count: usize, ()| Ok(count + 1);
        let count = match publishing {
            Publishing::Bulk => broker.publish_all(queue, messages).try_fold(0, count).await,
            Publishing::Once => {
                let publishes = stream::iter(messages).map(|message| {
                    // NATS accepts only the window of its stream.
                    let once = Once::new(message.id(), Duration::from_secs(120));
                    broker.publish_once(queue, message, once).map_ok(drop)
                });
                publishes.buffer_unordered(in_flight).try_fold(0, count).await
            }
            Publishing::Single | Publishing::Concurrent => {
                let publishes = stream::iter(messages).map(|message| broker.publish(queue, message));
                publishes.buffer_unordered(in_flight).try_fold(0, count).await
            }
        };
        count.unwrap()
    };
    let measurement = warm_up_and_measure(time, publish).await;
    // The bench checks all other brokers, but cannot see this one.
    if job.driver().start.is_none() {
        let published = measurement.warm_up + measurement.messages;
        assert_eq!(broker.stats(queue).await.unwrap().ready, published as u64);
    }
    measurement
}

pub(crate) async fn run_burst(job: &Job, count: usize, bytes: usize) -> Measurement {
    let (broker, meter) = (job.open().await, Meter::start());
    try_join_all((0..count).map(|number| broker.publish(&job.queue, sized_body(number, bytes))))
        .await
        .unwrap();
    meter.read(count)
}

/// `publish` publishes for some time, and returns the number of messages.
pub(super) async fn warm_up_and_measure(
    time: Duration,
    publish: impl AsyncFn(Duration) -> usize,
) -> Measurement {
    // The first round opens the connections, and the second one all that are needed at full speed.
    let warm_up = publish(Duration::ZERO).await + publish(time / 10).await;
    let meter = Meter::start();
    let messages = publish(time).await;
    Measurement { warm_up, ..meter.read(messages) }
}

/// Counts from 0 until the time is over. Returns at least one number.
pub(super) fn numbers(time: Duration) -> impl Iterator<Item = usize> {
    let end = SystemClock.now() + time;
    (0..).take_while(move |number| *number == 0 || SystemClock.now() < end)
}
