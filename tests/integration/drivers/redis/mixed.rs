//! Mixed traffic: failing messages, busy keys, large bodies, and messages that kill the process.

use std::time::Duration;

use tokio::sync::OnceCell;
use windlass::Broker;
use windlass::redis::Redis;

use crate::support::Server;
use crate::support::crashes::{self, SPREAD};
use crate::support::handler_cases::handler_tests;
use crate::support::mixed_cases::{SHORT_LEASE, mixed_tests};
use crate::{start, url};

/// Returns the URL of a server that only these tests share.
async fn shared_url() -> String {
    static SHARED: OnceCell<Server> = OnceCell::const_new();
    url(SHARED.get_or_init(|| start(&[])).await)
}

async fn with_lease(url: &str, lease: Duration) -> Broker {
    Redis::new(url).lease(lease).connect().await.unwrap()
}

mixed_tests! {
    async { windlass::open(&shared_url().await).await.unwrap() },
    async { with_lease(&shared_url().await, SHORT_LEASE).await };
    slow a_thousand_failing_messages_do_not_hold_up_a_healthy_one: "slow, and retries do not come before unread messages on this broker";
    skip a_busy_key_keeps_its_order_across_a_pause: "a requeued entry loses its place";
    skip a_busy_key_keeps_its_order_across_a_restart: "a requeued entry loses its place";
    skip two_restarts_in_a_row_keep_the_order: "a requeued entry loses its place";
    slow a_few_failing_messages_do_not_hold_up_later_ones: "checks the scheduler, which runs on SQLite and RabbitMQ by default";
    slow a_hundred_failing_messages_do_not_hold_up_a_backlog: "checks the scheduler, which runs on SQLite and RabbitMQ by default";
    slow a_busy_key_keeps_its_order_behind_a_slow_handler: "slow; see `tests/run long`";
    slow large_messages_after_small_ones_are_handled_once: "slow; see `tests/run long`";
}

handler_tests! {
    async { windlass::open(&shared_url().await).await.unwrap() },
    async { with_lease(&shared_url().await, SHORT_LEASE).await };
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the tests of killers"]
async fn child_that_aborts() {
    crashes::consume_as_child(async |url| with_lease(url, Duration::from_secs(1)).await).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killers_among_healthy_messages_are_dead_lettered_once() {
    let url = shared_url().await;
    crashes::check(&windlass::open(&url).await.unwrap(), &url, "killers", SPREAD).await;
}

#[tokio::test]
async fn a_loop_gets_past_the_message_at_which_its_program_ends() {
    crate::support::exits::check_gets_past(&shared_url().await).await;
}

#[tokio::test]
async fn a_loop_that_ends_main_with_break_repeats_no_message() {
    crate::support::exits::check_break_repeats_nothing(&shared_url().await).await;
}
