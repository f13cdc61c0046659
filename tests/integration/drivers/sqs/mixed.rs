//! Mixed traffic, and the abilities of handlers.

use windlass::sqs::Sqs;

use crate::support::crashes;
use crate::support::handler_cases::handler_tests;
use crate::support::mixed_cases::mixed_tests;
use crate::{broker, config, shared_server};

mixed_tests! {
    // On a busy machine, a debug build of the client needs longer than a short lease for large messages.
    async { Sqs::new(config(shared_server().await)).broker().unwrap() },
    async { broker(shared_server().await) };
    skip bursts_of_keys_stay_in_order_and_use_all_workers: "a standard queue has no order";
    skip a_busy_key_keeps_its_order_behind_a_slow_handler: "a standard queue has no order";
    skip a_busy_key_keeps_its_order_across_a_pause: "a standard queue has no order";
    skip a_busy_key_keeps_its_order_across_a_restart: "a standard queue has no order";
    skip two_restarts_in_a_row_keep_the_order: "a standard queue has no order";
    slow a_few_failing_messages_do_not_hold_up_later_ones: "checks the scheduler, which runs on SQLite and RabbitMQ by default";
    slow a_hundred_failing_messages_do_not_hold_up_a_backlog: "checks the scheduler, which runs on SQLite and RabbitMQ by default";
    slow a_thousand_failing_messages_do_not_hold_up_a_healthy_one: "slow; see `tests/run long`";
    slow large_messages_after_small_ones_are_handled_once: "slow; see `tests/run long`";
}

handler_tests! {
    async { broker(shared_server().await) },
    async { broker(shared_server().await) };
    skip one_worker_forwards_in_order: "a standard queue has no order";
}

#[tokio::test]
async fn a_loop_gets_past_the_message_at_which_its_program_ends() {
    crate::support::exits::check_gets_past(&crate::url(shared_server().await, "long_polls=false")).await;
}

#[tokio::test]
async fn a_loop_that_ends_main_with_break_repeats_no_message() {
    crate::support::exits::check_break_repeats_nothing(&crate::url(
        shared_server().await,
        "long_polls=false",
    ))
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the tests of killers"]
async fn child_that_aborts() {
    crashes::consume_as_child(async |url| windlass::open(url).await.unwrap()).await;
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn a_killer_is_isolated_and_an_operator_can_dead_letter_it() {
    let url = crate::url(shared_server().await, "long_polls=false&lease_ms=2000");
    let broker = windlass::open(&url).await.unwrap();
    broker.create_queue("killer").await.unwrap();
    crashes::publish(&broker, "killer", &[0]).await;
    crashes::check_isolated(&url, "killer", None).await;
    crashes::check_removed(&broker, &url, "killer", None).await;
}
