//! A schedule in three processes that are killed.

use std::collections::BTreeMap;
use std::time::Duration;

use windlass::Schedule;
use windlass::clock::{Clock, SystemClock};

use crate::sites::Site;
use crate::support::child::{self, Child};
use crate::support::receive;

const INTERVAL: Duration = Duration::from_millis(40);
const TICKS: u32 = 500;

#[tokio::test]
#[ignore = "started by the next tests"]
async fn child_that_schedules() {
    let broker = windlass::open(&child::arguments()[0]).await.unwrap();
    let _schedule = Schedule::every("beat", INTERVAL).start(&broker, "ticks", "{}").await.unwrap();
    child::send("started");
    child::stop_signal().await;
}

async fn start_replica(url: &str) -> Child {
    let mut replica = Child::start("schedules::child_that_schedules", &[url]);
    assert_eq!(replica.receive().await.as_deref(), Some("started"));
    replica
}

async fn killed_replicas_publish_each_tick_once(site: Site) {
    site.broker.create_queue("ticks").await.unwrap();
    let (first, second, third) =
        tokio::join!(start_replica(&site.url), start_replica(&site.url), start_replica(&site.url));
    let (mut replicas, start) = ([first, second, third], SystemClock.wall());
    let (end, mut random, mut kills) = (start + TICKS * INTERVAL, fastrand::Rng::with_seed(7), 0);
    while SystemClock.wall() < end {
        SystemClock.sleep(Duration::from_millis(random.u64(..200))).await;
        let replica = &mut replicas[random.usize(..3)];
        replica.kill().await;
        *replica = start_replica(&site.url).await;
        kills += 1;
    }

    // Each replica publishes in order, so a duplicate from one that lags arrives a little later.
    let (source, mut counts) = (site.broker.source("ticks").await.unwrap(), BTreeMap::new());
    loop {
        let delivery = receive(&source).await;
        let tick = delivery.message.tick().unwrap();
        source.ack(delivery.receipt).await.unwrap();
        if tick > end + Duration::from_secs(2) {
            break;
        }
        *counts.entry(tick).or_insert(0) += 1;
    }
    assert!(counts.values().all(|count| *count == 1), "{counts:?}");
    assert_eq!(counts.range(start..end).count(), TICKS as usize);
    assert!(kills >= 10, "{kills}");
    println!("{TICKS} ticks with {kills} kills");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 25 s"]
async fn killed_replicas_publish_each_tick_once_on_postgres() {
    killed_replicas_publish_each_tick_once(Site::postgres().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 25 s"]
async fn killed_replicas_publish_each_tick_once_on_redis() {
    killed_replicas_publish_each_tick_once(Site::redis().await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "takes 25 s"]
async fn killed_replicas_publish_each_tick_once_on_nats() {
    killed_replicas_publish_each_tick_once(Site::nats().await).await;
}
