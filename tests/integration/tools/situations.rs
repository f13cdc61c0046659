//! One table of situations by brokers. In each cell, the verdict and the alerts are right or unknown, and never wrong.

mod alerts;
mod blocked_key;
mod first_count;
mod scene;
mod table;
mod workloads;

use std::collections::BTreeSet;
use std::time::Duration;

use windlass::clock::{Clock, ControlledClock, SystemClock};
use windlass::memory::MemoryBroker;
use windlass::overview::{QueueMetrics, QueueStatus};

use self::alerts::Recording;
use self::scene::Scene;
use self::table::Situation;
use crate::sites::{Site, tool_on_each_broker};
use crate::support::LIMIT;

const BROKERS: [&str; 9] =
    ["rabbitmq", "amqp10", "postgres", "sqlite", "redis", "bullmq", "nats", "sqs", "kafka"];

#[tokio::test]
async fn the_verdicts_and_the_alerts_of_25_minutes_are_right() {
    for name in BROKERS {
        let clock = ControlledClock::new();
        let broker = MemoryBroker::with_clock(clock.clone()).like(name).unwrap().broker();
        let scene = Scene::start(&broker, name, Duration::from_secs(7)).await;
        let overview = scene.overview();
        let metrics = QueueMetrics::new(overview.clone());
        let mut watch = overview.watch();
        let mut recording = Recording::default();
        let mut seen = BTreeSet::new();
        for _ in 0..100 {
            clock.advance(Recording::INTERVAL).await;
            recording.add(&metrics.render().await);
            for (situation, status) in scene.situations.iter().zip(watch.read().await.unwrap()) {
                situation.check(name, &status);
                seen.insert((*situation, status.verdict.name()));
            }
        }
        for situation in &scene.situations {
            assert!(
                seen.contains(&(*situation, situation.cell(name).verdict)),
                "{situation:?} on {name}: {seen:?}"
            );
        }
        recording.expect(name, &scene.situations).await;
    }
}

tool_on_each_broker!(the_counts_and_the_rates_are_right);

async fn the_counts_and_the_rates_are_right(site: Site) {
    watch_until(&site, |situation, name, status| situation.has_right_numbers(name, status)).await;
}

macro_rules! slow_on {
    ($($broker:ident),+) => {$(
        #[tokio::test(flavor = "multi_thread")]
        #[ignore = "slow; see `tests/run long`"]
        async fn $broker() {
            let site = crate::sites::Site::$broker().await;
            super::watch_until(&site, |situation, name, status| {
                situation.check(name, status);
                status.verdict.name() == situation.real_verdict(name)
            })
            .await;
        }
    )+};
}

mod the_verdicts_are_right_in_real_time {
    slow_on!(rabbitmq, amqp10, postgres, sqlite, redis, bullmq, nats, sqs, kafka);
}

/// Counts until each situation has met a condition.
async fn watch_until(site: &Site, is_met: fn(Situation, &str, &QueueStatus) -> bool) {
    let name = site.name();
    let scene = Scene::start(&site.on_call().await, name, table::PAUSE).await;
    let mut watch = scene.overview().stuck_after(Duration::from_secs(130)).watch();
    let mut open = BTreeSet::from_iter(scene.situations.iter().copied());
    let start = SystemClock.now();
    while !open.is_empty() {
        SystemClock.sleep(Duration::from_secs(2)).await;
        for (situation, status) in scene.situations.iter().zip(watch.read().await.unwrap()) {
            if is_met(*situation, name, &status) {
                open.remove(situation);
            }
            assert!(!open.contains(situation) || SystemClock.now() - start < LIMIT, "{open:?}: {status:?}");
        }
    }
    scene.stop().await;
}
