//! Three processes obey the quotas of an API, on each store of shared limits.

mod replica;

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use windlass::clock::{Clock, SystemClock};
use windlass::{Broker, Message};

use self::replica::{QUEUE, RETRY_AFTER, open_limit, wall};
use crate::support::child::Child;
use crate::support::{Proxy, bounded, is_empty, on_databases, redis, until};

async fn open(url: &str) -> Broker {
    let broker = windlass::open(url).await.unwrap();
    broker.create_queue(QUEUE).await.unwrap();
    broker
}

async fn publish(broker: &Broker, status: &'static str, count: usize) {
    try_join_all((0..count).map(|_| broker.publish(QUEUE, Message::new(status)))).await.unwrap();
}

async fn start_three(url: &str, limits: &[&str]) -> Vec<Child> {
    join_all((0..3).map(|_| replica::start(url, limits))).await
}

/// Waits until this number of messages is not yet acked.
async fn until_left(broker: &Broker, left: u64) {
    until("the calls are made", async || {
        let stats = broker.stats(QUEUE).await.unwrap();
        stats.ready + stats.in_flight.unwrap() + stats.delayed.unwrap() <= left
    })
    .await;
}

/// What the replicas have sent.
#[derive(Default)]
struct Reports(Vec<String>);

impl Reports {
    async fn kill(&mut self, mut replica: Child) {
        replica.kill().await;
        self.read(replica).await;
    }

    async fn stop(&mut self, replicas: Vec<Child>) {
        for mut replica in replicas {
            assert!(replica.stop().await.success());
            self.read(replica).await;
        }
    }

    async fn read(&mut self, mut replica: Child) {
        while let Some(line) = replica.receive().await {
            self.0.push(line);
        }
    }

    /// Returns the times of an event, earliest first.
    fn times(&self, event: &str) -> Vec<Duration> {
        let lines = self.0.iter().filter_map(|line| line.split_once(' ')).filter(|(name, _)| *name == event);
        let mut times = Vec::from_iter(lines.map(|(_, time)| Duration::from_micros(time.parse().unwrap())));
        times.sort();
        times
    }
}

async fn no_replica_calls_during_a_pause_even_after_a_restart(url: &str) {
    let limits = ["api,100,1,1"];
    let broker = open(url).await;
    let mut replicas = start_three(url, &limits).await;
    publish(&broker, "200", 20).await;
    publish(&broker, "429", 1).await;
    publish(&broker, "200", 400).await;
    let limit = open_limit(&broker, limits[0]).await;
    until("the limit is paused", async || limit.paused_for().await.unwrap().is_some()).await;
    assert!(limit.pause(Duration::from_secs(1)).await.unwrap() > Duration::from_secs(1));

    let mut reports = Reports::default();
    reports.stop(replicas.split_off(1)).await;
    replicas.extend([replica::start(url, &limits).await, replica::start(url, &limits).await]);
    until("all messages are handled", async || is_empty(&broker, QUEUE).await).await;
    reports.stop(replicas).await;

    let silence =
        reports.times("paused")[0] + Duration::from_millis(500)..reports.times("pause")[0] + RETRY_AFTER;
    let calls = reports.times("call");
    assert_eq!(calls.iter().filter(|call| silence.contains(*call)).count(), 0);
    assert!(calls.last() >= Some(&silence.end));
    assert_eq!(calls.len(), 421);
}

async fn a_burst_starts_at_once_after_invalid_messages_and_a_restart_gains_no_further_one(url: &str) {
    let limits = ["daily,1000,86400,20"];
    let broker = open(url).await;
    let mut replicas = start_three(url, &limits).await;
    publish(&broker, "invalid", 18).await;
    until_left(&broker, 0).await;
    publish(&broker, "200", 20).await;
    until_left(&broker, 0).await;
    let mut reports = Reports::default();
    reports.kill(replicas.remove(0)).await;
    replicas.push(replica::start(url, &limits).await);
    publish(&broker, "200", 20).await;
    until("the replicas ask for calls", async || broker.stats(QUEUE).await.unwrap().ready == 0).await;
    reports.stop(replicas).await;

    let calls = reports.times("call");
    assert_eq!(calls.len(), 20);
    assert!(calls[19] - calls[0] < Duration::from_secs(80), "a call has waited for the next slot");
}

async fn two_limits_hold_and_the_slower_loses_none_of_its_quota(url: &str) {
    let broker = open(url).await;
    let replicas = start_three(url, &["second,10,1,1", "daily,1000,86400,50"]).await;
    let start = wall();
    publish(&broker, "200", 70).await;
    until_left(&broker, 20).await;
    let mut reports = Reports::default();
    reports.stop(replicas).await;

    let calls = reports.times("call");
    assert_eq!(calls.len(), 50);
    assert!(calls[49] - start >= Duration::from_millis(4_900));
    assert!(calls[49] - calls[0] < Duration::from_secs(80), "a call has waited for the next slot");
}

async fn a_burst_refills_at_the_rate_of_the_limit(url: &str) {
    let broker = open(url).await;
    let limit = open_limit(&broker, "api,10,1,5").await;
    let start = SystemClock.now();
    bounded("the calls", try_join_all((0..15).map(|_| limit.acquire()))).await.unwrap();
    assert!(SystemClock.now() - start >= Duration::from_secs(1));

    // The refilled calls of a burst have no rate, so they are also there for a process with a daily limit.
    limit.pause(Duration::from_secs(1)).await.unwrap();
    bounded("the call after the pause", limit.acquire()).await.unwrap();
    let daily = open_limit(&broker, "api,1,86400,5").await;
    bounded("the refilled calls", try_join_all((0..3).map(|_| daily.acquire()))).await.unwrap();
}

async fn an_absurd_pause_is_bounded_and_can_be_ended(url: &str) {
    let broker = open(url).await;
    let limit = open_limit(&broker, "api,10,1,1").await;
    assert_eq!(limit.paused_for().await.unwrap(), None);
    limit.resume().await.unwrap();
    assert_eq!(limit.pause(Duration::MAX).await.unwrap(), Duration::from_secs(86_400));
    assert!(limit.paused_for().await.unwrap() > Some(Duration::from_secs(86_000)));
    assert_eq!(open_limit(&broker, "other,10,1,1").await.paused_for().await.unwrap(), None);
    limit.resume().await.unwrap();
    assert_eq!(limit.paused_for().await.unwrap(), None);
    bounded("the call", limit.acquire()).await.unwrap();
}

async fn a_service_that_gets_no_call_beside_a_faster_one_names_the_cause(url: &str) {
    let broker = open(url).await;
    let fast = open_limit(&broker, "api,50,1,1").await;
    let use_fast = async {
        loop {
            try_join_all((0..50).map(|_| fast.acquire())).await.unwrap();
        }
    };
    let first_stall = async {
        let mut replicas = join_all((0..2).map(|_| replica::start(url, &["api,2,1,1"]))).await;
        publish(&broker, "200", 100).await;
        loop {
            let line = replicas[0].receive().await.unwrap();
            if !line.starts_with("call ") {
                return line;
            }
        }
    };
    let detail = tokio::select! {
        never = use_fast => never,
        detail = first_stall => detail,
    };
    assert!(detail.contains(r#"shared limit "api" at a higher rate (one call every 20.8ms)"#), "{detail}");
}

on_databases!(
    no_replica_calls_during_a_pause_even_after_a_restart,
    a_burst_starts_at_once_after_invalid_messages_and_a_restart_gains_no_further_one,
    two_limits_hold_and_the_slower_loses_none_of_its_quota,
    a_burst_refills_at_the_rate_of_the_limit,
    an_absurd_pause_is_bounded_and_can_be_ended,
    a_service_that_gets_no_call_beside_a_faster_one_names_the_cause
);

#[tokio::test]
async fn tasks_that_acquire_share_their_round_trips_to_a_distant_store() {
    let server = redis::start(&[]).await;
    let proxy = Proxy::at_distance(server.port(), Duration::from_millis(20));
    let broker = windlass::open(&format!("redis://127.0.0.1:{}", proxy.port())).await.unwrap();
    let limit = open_limit(&broker, "daily,1000,86400,1000").await;
    let before = proxy.counts().requests;
    bounded("the calls", try_join_all((0..160).map(|_| limit.acquire()))).await.unwrap();
    let requests = proxy.counts().requests - before;
    assert!(requests < 16, "{requests} requests");
}
