//! Mixed traffic: failing messages, busy keys and large bodies.

use std::time::Duration;

use tokio::sync::OnceCell;
use windlass::Broker;
use windlass::live::WaitingMessages;

use crate::steps::with_queue;
use crate::support::handler_cases::handler_tests;
use crate::support::mixed_cases::{SHORT_LEASE, hold_and_stop, mixed_tests};
use crate::support::nats::Nats;
use crate::support::{Logs, crashes, is_empty, log_to, until};

/// Connects to a server that only these tests share.
async fn connect(lease: Duration) -> Broker {
    static SHARED: OnceCell<Nats> = OnceCell::const_new();
    let url = SHARED.get_or_init(Nats::start).await.url();
    windlass::open(&format!("{url}?lease_ms={}", lease.as_millis())).await.unwrap()
}

mixed_tests! {
    connect(Duration::from_secs(30)),
    connect(SHORT_LEASE);
    slow a_thousand_failing_messages_do_not_hold_up_a_healthy_one: "slow; see `tests/run long`";
    slow a_busy_key_keeps_its_order_behind_a_slow_handler: "slow; see `tests/run long`";
    slow a_few_failing_messages_do_not_hold_up_later_ones: "checks the scheduler, which runs on SQLite and RabbitMQ by default";
    slow a_hundred_failing_messages_do_not_hold_up_a_backlog: "checks the scheduler, which runs on SQLite and RabbitMQ by default";
    slow large_messages_after_small_ones_are_handled_once: "slow; see `tests/run long`";
    skip two_restarts_in_a_row_keep_the_order: "that would cost attempts; a test below checks the warning";
}

handler_tests! {
    connect(Duration::from_secs(30)),
    connect(SHORT_LEASE);
}

#[tokio::test]
async fn a_second_restart_in_a_row_warns_about_the_order() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (_nats, broker) = with_queue().await;
    for _ in 0..30 {
        broker.publish("orders", "{}").await.unwrap();
    }
    for (held, warnings) in [(20, 0), (5, 1)] {
        hold_and_stop(&broker, "orders", held).await;
        assert_eq!(logs.count("may be redelivered out of order"), warnings, "{}", logs.text());
    }
}

#[tokio::test]
async fn a_loop_gets_past_the_message_at_which_its_program_ends() {
    let server = Nats::start().await;
    crate::support::exits::check_gets_past(&server.url()).await;
}

#[tokio::test]
async fn a_loop_that_ends_main_with_break_repeats_no_message() {
    let server = Nats::start().await;
    crate::support::exits::check_break_repeats_nothing(&server.url()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the tests of killers"]
async fn child_that_aborts() {
    crashes::consume_as_child(async |url| windlass::open(url).await.unwrap()).await;
}

#[tokio::test]
async fn a_killer_is_isolated_and_an_operator_can_see_and_delete_it() {
    let server = Nats::start().await;
    let url = format!("{}?lease_ms=1000", server.url());
    let broker = windlass::open(&url).await.unwrap();
    broker.create_queue("killer").await.unwrap();
    crashes::publish(&broker, "killer", &[0]).await;
    crashes::check_isolated(&url, "killer", None).await;

    let killer = WaitingMessages::new(&broker, "killer").id("killer-00");
    assert_eq!(killer.list().await.unwrap().len(), 1);
    assert_eq!(killer.plan_delete().await.unwrap().run().await.unwrap(), 1);
    until("the queue is empty", || is_empty(&broker, "killer")).await;
}
