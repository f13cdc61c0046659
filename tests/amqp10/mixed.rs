//! Mixed traffic: failing messages, busy keys, large bodies, and messages that kill the process.

use crate::support::crashes::{self, FIRST, SPREAD};
use crate::support::handler_cases::handler_tests;
use crate::support::mixed_cases::mixed_tests;
use crate::support::rabbit::Node;
use crate::url;

mixed_tests! {
    async { windlass::open(&url(&Node::shared().await.uri())).await.unwrap() };
    a_few_failing_messages_do_not_hold_up_later_ones,
    a_hundred_failing_messages_do_not_hold_up_a_backlog,
    a_thousand_failing_messages_do_not_hold_up_a_healthy_one,
    bursts_of_keys_stay_in_order_and_use_all_workers,
    a_busy_key_keeps_its_order_behind_a_slow_handler,
    a_busy_key_keeps_its_order_across_a_pause,
    a_busy_key_keeps_its_order_across_a_restart,
    large_messages_after_small_ones_are_handled_once,
}

handler_tests!(async { windlass::open(&url(&Node::shared().await.uri())).await.unwrap() });

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the tests of killers"]
async fn child_that_aborts() {
    crashes::consume_as_child(async |url| windlass::open(url).await.unwrap()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killers_at_the_front_are_dead_lettered_once() {
    let url = url(&Node::shared().await.uri());
    crashes::check(&windlass::open(&url).await.unwrap(), &url, "killers-first", FIRST).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killers_among_healthy_messages_are_dead_lettered_once() {
    let url = url(&Node::shared().await.uri());
    crashes::check(&windlass::open(&url).await.unwrap(), &url, "killers-spread", SPREAD).await;
}
