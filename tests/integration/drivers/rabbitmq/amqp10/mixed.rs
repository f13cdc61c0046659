//! Mixed traffic: failing messages, busy keys, large bodies, and messages that kill the process.

use crate::support::crashes::{self, FIRST, SPREAD};
use crate::support::handler_cases::handler_tests;
use crate::support::mixed_cases::mixed_tests;
use crate::support::rabbit::Node;
use crate::url;

mixed_tests! {
    async { windlass::open(&url(&Node::shared().await.uri())).await.unwrap() },
    async { windlass::open(&url(&Node::shared().await.uri())).await.unwrap() };
    slow a_few_failing_messages_do_not_hold_up_later_ones: "checks the scheduler, which runs on SQLite and RabbitMQ by default";
    slow a_hundred_failing_messages_do_not_hold_up_a_backlog: "checks the scheduler, which runs on SQLite and RabbitMQ by default";
    slow a_busy_key_keeps_its_order_behind_a_slow_handler: "slow; see `tests/run long`";
    slow large_messages_after_small_ones_are_handled_once: "slow; see `tests/run long`";
}

handler_tests! {
    async { windlass::open(&url(&Node::shared().await.uri())).await.unwrap() },
    async { windlass::open(&url(&Node::shared().await.uri())).await.unwrap() };
    skip a_loop_keeps_the_leases_of_its_deliveries: "no leases";
}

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
#[ignore = "slow; see `tests/run long`"]
async fn killers_among_healthy_messages_are_dead_lettered_once() {
    let url = url(&Node::shared().await.uri());
    crashes::check(&windlass::open(&url).await.unwrap(), &url, "killers-spread", SPREAD).await;
}

#[tokio::test]
async fn a_loop_gets_past_the_message_at_which_its_program_ends() {
    crate::support::exits::check_gets_past(&url(&Node::shared().await.uri())).await;
}

#[tokio::test]
async fn a_loop_that_ends_main_with_break_repeats_no_message() {
    crate::support::exits::check_break_repeats_nothing(&url(&Node::shared().await.uri())).await;
}
