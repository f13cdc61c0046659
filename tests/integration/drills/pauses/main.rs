//! RabbitMQ is paused while a service creates and deletes queues, and then restarts. README.md describes the drill.
//!
//! All tests are slow, and each run starts its own broker. `tests/run long pauses` runs them.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::print_stdout)]

mod audit;
mod drill;
mod ledger;
mod replica;
mod service;
mod site;
mod stages;

use std::time::Duration;

use windlass::clock::{Clock, SystemClock};
use windlass_integration as support;

use self::drill::{Drill, Trouble};
use self::service::{Fate, Order};
use self::site::Pause;
use self::stages::Rivals;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long pauses`"]
async fn a_service_loses_nothing_through_all_stages() {
    Drill::repeat(async |drill| {
        drill.add_replicas(3);
        let [creation, first, second, dead_letters, deletion] = std::array::from_fn(|_| drill.any_trouble());
        drill.create_queues_at_once(creation).await;
        drill.retry(&[first, second]).await;
        drill.dead_letter(dead_letters).await;
        drill.site.slow_down_metadata().await;
        drill.delete(6, Rivals::Both, Some(deletion)).await;
        if drill.restart().await {
            // A queue can seem to work until the broker has to recover it.
            drill.retry(&[]).await;
            drill.expect_no_leftovers().await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long pauses`"]
async fn new_queues_keep_their_messages_through_a_pause() {
    Drill::repeat(async |drill| {
        drill.add_replicas(3);
        drill.create_queues_at_once(Pause::Stop.into()).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long pauses`"]
async fn first_retries_survive_a_pause() {
    Drill::repeat(async |drill| first_retries(drill, Pause::Stop.into()).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long pauses`"]
async fn first_retries_survive_a_slow_broker() {
    Drill::repeat(async |drill| first_retries(drill, Pause::Throttle.into()).await).await;
}

async fn first_retries(drill: &mut Drill, trouble: Trouble) {
    drill.add_replicas(if drill.seed.is_multiple_of(2) { 3 } else { 1 });
    drill.start_service(None).await;
    drill.retry(&[trouble]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long pauses`"]
async fn first_dead_letters_survive_a_pause() {
    Drill::repeat(async |drill| {
        drill.add_replicas(3);
        drill.start_service(None).await;
        drill.dead_letter(Pause::Stop.into()).await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long pauses`"]
async fn the_virtual_host_starts_after_deletions_beside_starting_consumers() {
    Drill::repeat(async |drill| delete_and_restart(drill, Rivals::Consumers).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long pauses`"]
async fn the_virtual_host_starts_after_deletions_beside_delayed_publishes() {
    Drill::repeat(async |drill| delete_and_restart(drill, Rivals::NewPublishers).await).await;
}

async fn delete_and_restart(drill: &mut Drill, rivals: Rivals) {
    drill.add_replicas(5);
    drill.site.slow_down_metadata().await;
    for _ in 0..15 {
        drill.delete(1, rivals, None).await;
    }
    drill.restart().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long pauses`"]
async fn a_deletion_beside_delayed_publishes_leaves_nothing_behind() {
    Drill::repeat(async |drill| {
        drill.add_replicas(2);
        for count in [10, 10, 10, 10, 6] {
            drill.delete(count, Rivals::Publishers, None).await;
        }
        drill.expect_no_leftovers().await;
    })
    .await;
}

/// With the broker's default, a retry that is due before its queue has recovered waits for 180 s. No client can change that.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long pauses`"]
async fn retries_return_on_time_after_a_restart_with_the_setting_of_the_manual() {
    const SETTING: &str = "{dead_letter_worker_publisher_confirm_timeout, 10000}";
    const DELAY: Duration = Duration::from_secs(15);
    const ALLOWED: Duration = Duration::from_secs(30);
    Drill::repeat_with(&[SETTING], async |drill| {
        drill.add_replicas(3);
        drill.start_service(Some(DELAY)).await;
        // While their wait queues are being created, retries would not all wait at the same time.
        drill.warm_up(DELAY).await;

        drill.ask_all(Order::Hold).await;
        let batch = drill.publish("retries across a restart", Fate::Fails(1), 10).await;
        drill.order_all(&Order::Proceed);
        drill.until("all first attempts fail", |ledger| ledger.failed(batch, 1) == 400).await;
        // The retries are due when the broker returns, however quickly this machine restarts it.
        drill.site.restart_not_before(SystemClock.now() + DELAY).await;
        let returned = SystemClock.now();
        drill.account_for(batch).await;

        let waits = drill.ledger().handled_after(batch, returned);
        let late = waits.iter().filter(|wait| **wait > ALLOWED).count();
        let longest = waits.iter().max().copied().unwrap_or_default();
        drill.note(format!("{} retries ran after the restart, the last after {longest:.0?}", waits.len()));
        if late > 0 {
            drill.fail(format!("{late} retries ran more than {ALLOWED:?} after the restart"));
        }
    })
    .await;
}
