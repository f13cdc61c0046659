//! The keys of shared limits, and the permissions for them.

use std::time::Duration;

use futures::future::try_join_all;
use windlass::clock::{Clock, SystemClock};
use windlass::{Broker, ErrorKind};

use crate::permissions::{rules, user};
use crate::support::bounded;
use crate::support::redis::cluster;
use crate::{after, run, url};

const DAY: Duration = Duration::from_secs(86_400);

async fn use_a_burst_and_a_pause(broker: &Broker, name: &str) {
    let limit = broker.shared_limit(name, 1_000, DAY).await.unwrap().with_burst(10);
    for _ in 0..10 {
        bounded("a call of the burst", limit.acquire()).await.unwrap();
    }
    limit.pause(DAY).await.unwrap();
    assert!(limit.paused_for().await.unwrap().is_some());
}

#[tokio::test]
async fn the_documented_rules_allow_a_pause_and_a_burst_whose_keys_last_until_they_end() {
    let (server, redis, _) = after(&[]).await;
    let broker = user(&server, "worker", &rules("use the shared limit")).await;
    use_a_burst_and_a_pause(&broker, "api").await;
    assert!((86_000..87_000).contains(&run::<u64>(&redis, "TTL {windlass:limit:api}.pause").await));
    assert!((800..1_000).contains(&run::<u64>(&redis, "TTL {windlass:limit:api}.burst").await));
}

/// With a daily limit, that key expires long before the burst has refilled.
#[tokio::test]
async fn a_burst_stays_used_without_the_key_of_the_last_call() {
    let (_server, redis, broker) = after(&[]).await;
    let limit = broker.shared_limit("api", 5, Duration::from_secs(1)).await.unwrap().with_burst(10);
    let start = SystemClock.now();
    bounded("the burst", try_join_all((0..10).map(|_| limit.acquire()))).await.unwrap();
    run::<()>(&redis, "DEL windlass:limit:api").await;
    bounded("five further calls", try_join_all((0..5).map(|_| limit.acquire()))).await.unwrap();
    assert!(SystemClock.now() - start >= Duration::from_secs(1));
}

#[tokio::test]
async fn a_user_who_could_not_see_a_pause_is_refused_at_the_start() {
    let (server, ..) = after(&[]).await;
    let broker = user(&server, "worker", "~windlass:limit:api +eval +time +get +set +del").await;
    let error = broker.shared_limit("api", 100, Duration::from_secs(1)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Refused);
    assert!(error.to_string().contains("{windlass:limit:api}.pause"), "{error}");
}

#[tokio::test]
async fn pauses_and_bursts_work_in_a_cluster() {
    let (_ports, servers) = cluster().await;
    let broker = windlass::open(&url(&servers[0])).await.unwrap();
    for name in ["api", "mail", "search", "{tenant}/api"] {
        use_a_burst_and_a_pause(&broker, name).await;
    }
    assert_eq!(broker.shared_limit("stray}brace", 1, DAY).await.unwrap_err().kind(), ErrorKind::Invalid);
}
