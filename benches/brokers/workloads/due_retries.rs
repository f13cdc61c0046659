//! The rate at which a consumer drains retries whose delays are over, as after an outage.

use std::time::Duration;

use futures::future::try_join_all;
use windlass::Broker;
use windlass::source::{Nack, Prefetch};

use crate::job::Task;
use crate::meter::Measurement;
use crate::report::{self, median};
use crate::side::Side;
use crate::stage::Stage;
use crate::traffic::Traffic;

pub(super) async fn measure(stage: &Stage<'_>) {
    let small = Traffic { small: 30_000, ..Traffic::EMPTY };
    for (case, traffic) in [("200 B", small), ("4 kB", Traffic { small: 10_000, bytes: 4_000, ..small })] {
        let traffic = if stage.options.is_quick { traffic.shrunk() } else { traffic };
        for side in stage.versions() {
            let (mut ready, mut retries) = (Vec::new(), Vec::new());
            for _ in 0..stage.options.turns() {
                ready.push(stage.turn(&side, Task::Consume(traffic)).await);
                retries.push(drain_retries(stage, &side, traffic).await);
            }
            let ratio = median(&retries, Measurement::rate) / median(&ready, Measurement::rate);
            report::line(stage, &format!("ready, {case}"), side.name(), &report::rate(&ready));
            let figures = format!("{}  {ratio:.2} times the ready rate", report::rate(&retries));
            report::line(stage, &format!("due retries, {case}"), side.name(), &figures);
        }
    }
}

async fn drain_retries(stage: &Stage<'_>, side: &Side, traffic: Traffic) -> Measurement {
    let (host, job) = (stage.host.expect("the broker has a server"), stage.job(side, Task::Consume(traffic)));
    let broker = host.open(&job.queue).await;
    host.server.create(&broker, &job.queue, traffic).await;
    fail_all(&broker, &job.queue, traffic.small).await;
    let measurement = side.spawn(&job, host.server.port()).finish().await;
    host.tear_down(broker, &job.queue).await;
    measurement
}

/// Turns each message into a retry that is due, and that no fetch has seen.
async fn fail_all(broker: &Broker, queue: &str, count: usize) {
    let (source, mut held) = (broker.source(queue).await.unwrap(), Vec::new());
    source.set_prefetch(Prefetch::default().with_messages(count));
    while held.len() < count {
        held.extend(source.receive_batch(count).await.unwrap());
    }
    source.release().await.unwrap();
    let retry = Nack::retry_after(Duration::from_millis(1), "bench");
    try_join_all(held.into_iter().map(|delivery| source.nack(delivery.receipt, retry.clone())))
        .await
        .unwrap();
    source.close().await.unwrap();
}
