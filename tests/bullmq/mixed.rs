//! Mixed traffic: failing messages, busy keys, large bodies, and messages that kill the process.

use crate::broker::{LEASE, connect};
use crate::support::crashes::{self, SPREAD};
use crate::support::handler_cases::handler_tests;
use crate::support::mixed_cases::{SHORT_LEASE, mixed_tests};
use crate::{start, url};

mixed_tests! {
    connect(LEASE);
    a_few_failing_messages_do_not_hold_up_later_ones,
    a_hundred_failing_messages_do_not_hold_up_a_backlog,
    bursts_of_keys_stay_in_order_and_use_all_workers,
    a_busy_key_keeps_its_order_across_a_pause,
    a_busy_key_keeps_its_order_across_a_restart,
    large_messages_after_small_ones_are_handled_once,
}

mixed_tests! {
    connect(SHORT_LEASE);
    a_busy_key_keeps_its_order_behind_a_slow_handler,
}

handler_tests!(connect(LEASE));

handler_tests! {
    connect(SHORT_LEASE);
    a_loop_keeps_the_leases_of_its_deliveries,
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
