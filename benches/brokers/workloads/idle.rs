//! The cost of consumers on empty queues.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use windlass::clock::{Clock, SystemClock};

use crate::consumer;
use crate::drivers::Address;
use crate::job::{Job, Task};
use crate::meter::{Measurement, Meter};
use crate::report;
use crate::side::Side;
use crate::stage::{Host, Stage};
use crate::support::bounded;
use crate::tally::Tally;
use crate::traffic::{Traffic, body};

/// The line that the client prints when it has opened its queues.
const READY: &str = "ready";

pub(super) async fn measure(stage: &Stage<'_>) {
    let host = stage.host.expect("the broker has a server");
    for (case, count) in [("1 queue", 1), ("50 queues", 50)] {
        for side in stage.sides() {
            let job = stage.job(&side, Task::Idle(count));
            let (broker, queues) = (host.open(&job.queue).await, names(&job, count));
            for queue in &queues {
                host.server.create(&broker, queue, Traffic { partitions: 1, ..Traffic::EMPTY }).await;
            }
            let mut client = side.spawn(&job, host.server.port());
            assert_eq!(client.next_line().await.as_deref(), Some(READY));
            let figures = observe(stage, host, client.id()).await;

            // A consumer that has stopped working would be cheap, too.
            for (number, queue) in queues.iter().enumerate() {
                if side == Side::Plain {
                    let (connect, port) = (stage.driver.connect.unwrap(), host.server.port());
                    let direct = Address { url: host.server.url(port, &job.queue), port };
                    connect(direct, queue.clone()).await.publish_and_wake(number).await;
                } else {
                    broker.publish(queue, body(number)).await.unwrap();
                }
            }
            client.finish().await;
            report::line(stage, case, side.name(), &figures);
            for queue in &queues {
                host.server.delete(&broker, queue).await;
            }
            broker.close().await.unwrap();
            host.server.clean_up();
        }
    }
}

/// Returns the time after which a client is idle. On Kafka, the clients that only the start needs last about 30 s.
pub(super) fn settling_time(stage: &Stage<'_>) -> Duration {
    let full_time = if stage.driver.name == "kafka" { 40 } else { 10 };
    Duration::from_secs(if stage.options.is_quick { 1 } else { full_time })
}

/// Describes the costs of a client process, once it has settled down.
async fn observe(stage: &Stage<'_>, host: &Host, process: u32) -> String {
    let is_sqs = stage.driver.name == "sqs";
    // A long poll of SQS takes 20 s.
    let full_window = if is_sqs { 60 } else { 20 };
    let window = Duration::from_secs(if stage.options.is_quick { 1 } else { full_window });
    SystemClock.sleep(settling_time(stage)).await;

    let (requests, before) = (host.server.requests().await, host.line.counts());
    let meter = Meter::start_for(process);
    SystemClock.sleep(window).await;
    let (Measurement { seconds, cpu_seconds, megabytes, .. }, after) = (meter.read(0), host.line.counts());
    let load = format!("{:>7.3} % CPU {megabytes:>4.0} MB", cpu_seconds / seconds * 100.0);
    if stage.driver.name == "sqlite" {
        return load;
    }
    let per_second = |before: u64, after: u64| (after - before) as f64 / seconds;
    let requests = match requests.zip(host.server.requests().await) {
        Some(((before, unit), (after, _))) => format!("{:>7.2} {unit}/s", per_second(before, after)),
        None if is_sqs => {
            format!("{:>7.1} requests/min", per_second(before.http_requests, after.http_requests) * 60.0)
        }
        None => String::new(),
    };
    format!(
        "{:>4} connections {load} {:>7.2} packets/s {:>7.0} bytes/s {requests}",
        after.open_connections,
        per_second(before.packets, after.packets),
        per_second(before.bytes, after.bytes),
    )
}

pub(crate) async fn run(job: &Job, count: usize) -> Measurement {
    let (queues, tally) = (names(job, count), Tally::new(count));
    if job.is_plain {
        let clients = join_all(queues.iter().map(|queue| job.connect(queue))).await;
        println!("{READY}");
        tokio::select! {
            _ = join_all(clients.iter().map(|client| client.listen(tally))) => {}
            () = bounded("each queue delivers its message", tally.complete()) => {}
        }
        // Closing 50 clients of Kafka would take longer than the measurement.
        std::mem::forget(clients);
    } else {
        let broker = job.open().await;
        let sources = try_join_all(queues.iter().map(|queue| broker.source(queue))).await.unwrap();
        let start = |source| consumer::start(source, Traffic::EMPTY, tally);
        let _consumers = Vec::from_iter(sources.into_iter().map(start));
        println!("{READY}");
        bounded("each queue delivers its message", tally.complete()).await;
    }
    assert_eq!(tally.missing(), 0);
    Measurement::default()
}

pub(super) fn names(job: &Job, count: usize) -> Vec<String> {
    (0..count).map(|number| format!("{}-{number}", job.queue)).collect()
}
