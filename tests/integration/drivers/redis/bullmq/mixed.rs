//! Mixed traffic: failing messages, busy keys, large bodies, and messages that kill the process.

use crate::broker::{LEASE, connect};
use crate::support::crashes::{self, SPREAD};
use crate::support::handler_cases::handler_tests;
use crate::support::mixed_cases::{SHORT_LEASE, mixed_tests};
use crate::{start, url};

mixed_tests! {
    connect(LEASE),
    connect(SHORT_LEASE);
    slow a_thousand_failing_messages_do_not_hold_up_a_healthy_one: "slow, and retries do not come before unread messages on this broker";
    slow a_few_failing_messages_do_not_hold_up_later_ones: "checks the scheduler, which runs on SQLite and RabbitMQ by default";
    slow a_hundred_failing_messages_do_not_hold_up_a_backlog: "checks the scheduler, which runs on SQLite and RabbitMQ by default";
    slow a_busy_key_keeps_its_order_behind_a_slow_handler: "slow; see `tests/run long`";
    slow a_busy_key_keeps_its_order_across_a_pause: "slow; see `tests/run long`";
    slow large_messages_after_small_ones_are_handled_once: "slow; see `tests/run long`";
}

handler_tests! {
    connect(LEASE),
    connect(SHORT_LEASE);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the next test"]
async fn child_that_aborts() {
    crashes::consume_as_child(async |url| windlass::open(&format!("{url}?lease_ms=1000")).await.unwrap())
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killers_among_healthy_messages_are_dead_lettered_once() {
    let server = start(&[]).await;
    crashes::check(&windlass::open(&url(&server)).await.unwrap(), &url(&server), "killers", SPREAD).await;
}

#[tokio::test]
async fn a_loop_gets_past_the_message_at_which_its_program_ends() {
    let server = start(&[]).await;
    crate::support::exits::check_gets_past(&url(&server)).await;
}

#[tokio::test]
async fn a_loop_that_ends_main_with_break_repeats_no_message() {
    let server = start(&[]).await;
    crate::support::exits::check_break_repeats_nothing(&url(&server)).await;
}
