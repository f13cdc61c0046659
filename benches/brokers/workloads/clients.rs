//! The connections and the threads that Kafka clients need for many queues.

use futures::future::try_join_all;
use rdkafka::Message;
use rdkafka::consumer::{Consumer, StreamConsumer};
use windlass::clock::{Clock, SystemClock};
use windlass::overview::Overview;

use super::idle::{names, settling_time};
use crate::delay_line::{Counts, DelayLine};
use crate::drivers::Address;
use crate::drivers::kafka::listeners;
use crate::job::{Job, Task};
use crate::meter::{Measurement, Meter, count_threads};
use crate::stage::Stage;
use crate::support::bounded;
use crate::support::kafka::client_config;
use crate::support::kafka::cluster::Cluster;
use crate::tally::Tally;
use crate::traffic::{Traffic, body};
use crate::{consumer, report};

const STARTED_QUEUES: usize = 10;
const COUNTED_QUEUES: usize = 96;

/// The default of Kafka, which the test servers turn off, and a partition on each broker.
const SETTINGS: &str = "group.initial.rebalance.delay.ms=3000\nnum.partitions=3";

pub(super) async fn measure_start(stage: &Stage<'_>) {
    let mut lines = Vec::new();
    let cluster = Cluster::start(|ports| {
        let line = DelayLine::bind();
        line.set_round_trip(stage.round_trip);
        line.forward_to(ports.tls);
        let settings = format!("{}\n{SETTINGS}", listeners(ports, line.port()));
        lines.push(line);
        settings
    })
    .await;
    let total = |count: fn(Counts) -> usize| lines.iter().map(|line| count(line.counts())).sum::<usize>();
    let hosts = Vec::from_iter(lines.iter().map(|line| format!("127.0.0.1:{}", line.port()))).join(",");
    for side in stage.sides() {
        let job = stage.job(&side, Task::Start);
        let url = |hosts: &str| format!("kafka://{hosts}?group={}", job.queue);
        let (broker, queues) =
            (windlass::open(&url(&cluster.hosts())).await.unwrap(), names(&job, STARTED_QUEUES));
        let job = Job { address: Address { url: url(&hosts), port: lines[0].port() }, ..job };
        let publish_to_each = async |first: usize| {
            let numbered = queues.iter().zip(first..);
            try_join_all(numbered.map(|(queue, number)| broker.publish(queue, body(number)))).await.unwrap();
        };
        broker.create_queues(&queues).await.unwrap();
        publish_to_each(0).await;

        let before = total(|counts| counts.opened_connections);
        let mut client = side.spawn(&job, job.address.port);
        let seconds: f64 = client.next_line().await.expect("the client starts").parse().unwrap();
        let opened = total(|counts| counts.opened_connections) - before;
        report::line(
            stage,
            "10 queues",
            side.name(),
            &format!("{seconds:>5.1} s {opened:>4} connections opened"),
        );

        SystemClock.sleep(settling_time(stage)).await;
        let (open, threads) = (total(|counts| counts.open_connections), count_threads(client.id()));
        // A consumer that has stopped working would be cheap, too.
        publish_to_each(STARTED_QUEUES).await;
        client.finish().await;
        report::line(
            stage,
            "10 queues, idle",
            side.name(),
            &format!("{open:>4} connections {threads:>4} threads"),
        );
        broker.close().await.unwrap();
    }
}

/// Prints the seconds until each queue has delivered a record, and waits for a second one from each.
pub(crate) async fn run_start(job: &Job) -> Measurement {
    let queues = names(job, STARTED_QUEUES);
    let (tally, mut arrivals) = Tally::timed(2 * STARTED_QUEUES);
    let meter = Meter::start();
    let consume = async {
        if job.is_plain {
            return consume_plainly(job, &queues, tally).await;
        }
        let (broker, mut consumers) = (job.open().await, Vec::new());
        for queue in &queues {
            consumers.push(consumer::start(broker.source(queue).await.unwrap(), Traffic::EMPTY, tally));
        }
        std::future::pending().await
    };
    let observe = async {
        for _ in &queues {
            bounded("each queue delivers its first record", arrivals.recv()).await;
        }
        println!("{}", meter.read(0).seconds);
        bounded("each queue delivers its second record", tally.complete()).await;
    };
    tokio::select! {
        () = consume => unreachable!("the consumers never end"),
        () = observe => Measurement::default(),
    }
}

/// Reads all topics with one consumer.
async fn consume_plainly(job: &Job, topics: &[String], tally: &Tally) {
    let mut config = client_config(job.address.port);
    config.set("group.id", &job.queue).set("auto.offset.reset", "earliest");
    let consumer: StreamConsumer = config.create().unwrap();
    consumer.subscribe(&Vec::from_iter(topics.iter().map(String::as_str))).unwrap();
    loop {
        tally.add(consumer.recv().await.unwrap().payload().unwrap());
    }
}

pub(super) async fn measure_status(stage: &Stage<'_>) {
    let host = stage.host.expect("the broker has a server");
    for side in stage.versions() {
        let job = stage.job(&side, Task::Status);
        let (broker, queues) = (host.open(&job.queue).await, names(&job, COUNTED_QUEUES));
        broker.create_queues(&queues).await.unwrap();
        let before = host.line.counts().opened_connections;
        let Measurement { messages, seconds, .. } = side.spawn(&job, host.server.port()).finish().await;
        let opened = host.line.counts().opened_connections - before;
        let figures = format!("{seconds:>5.1} s {opened:>4} connections opened");
        report::line(stage, &format!("{messages} queues"), side.name(), &figures);
        for queue in &queues {
            broker.delete_queue(&format!("{queue}.dlq")).await.unwrap();
            broker.delete_queue(queue).await.unwrap();
        }
        broker.close().await.unwrap();
    }
}

/// Counts all queues, as `windlass status` does. The measurement has their number.
pub(crate) async fn run_status(job: &Job) -> Measurement {
    let meter = Meter::start();
    let statuses = Overview::new(&job.open().await).read().await.unwrap();
    assert!(statuses.iter().all(|status| status.counts.is_ok()), "{statuses:?}");
    let counted = statuses.len();
    assert!(counted >= COUNTED_QUEUES, "only {counted} queues are listed");
    meter.read(counted)
}
