//! The calls of both versions count against one shared limit.

use std::time::Duration;

use futures::future::try_join_all;
use windlass::clock::{Clock, SystemClock};

use crate::peer::{CALLS_PER_SECOND, Request};
use crate::support::{bounded, on_databases};
use crate::{Process, Version};

const CALLS_PER_PROCESS: u32 = 20;

async fn share_limit(url: &str, [creator, guest]: [Version; 2]) {
    let creator = Process::start(creator, url).await;
    creator.ask(Request::Acquire(1)).await;
    let guest = Process::start(guest, url).await;
    guest.ask(Request::Acquire(1)).await;

    let start = SystemClock.now();
    tokio::join!(
        creator.ask(Request::Acquire(CALLS_PER_PROCESS)),
        guest.ask(Request::Acquire(CALLS_PER_PROCESS))
    );
    let elapsed = SystemClock.now() - start;
    // Separate limits would take half as long. A busy machine can only add time.
    let shortest = Duration::from_secs(1) / CALLS_PER_SECOND * (2 * CALLS_PER_PROCESS - 1);
    assert!(elapsed >= shortest, "all calls were allowed within {elapsed:?}");
}

async fn both_share_a_limit_that_the_release_created(url: &str) {
    share_limit(url, [Version::Released, Version::New]).await;
}

async fn both_share_a_limit_that_the_new_version_created(url: &str) {
    share_limit(url, [Version::New, Version::Released]).await;
}

async fn the_release_ignores_a_pause_and_a_burst_and_leaves_both_intact(url: &str) {
    let broker = windlass::open(url).await.unwrap();
    let limit = broker.shared_limit("payments", 2, Duration::from_secs(1)).await.unwrap().with_burst(3);
    let released = Process::start(Version::Released, url).await;
    let start = SystemClock.now();
    try_join_all((0..3).map(|_| limit.acquire())).await.unwrap();
    limit.pause(Duration::from_secs(3_600)).await.unwrap();
    released.ask(Request::Acquire(5)).await;

    assert!(limit.paused_for().await.unwrap() > Some(Duration::from_secs(3_000)));
    limit.resume().await.unwrap();
    bounded("three further calls", try_join_all((0..3).map(|_| limit.acquire()))).await.unwrap();
    assert!(SystemClock.now() - start >= Duration::from_millis(1_500));
}

on_databases!(
    both_share_a_limit_that_the_release_created,
    both_share_a_limit_that_the_new_version_created,
    the_release_ignores_a_pause_and_a_burst_and_leaves_both_intact
);
