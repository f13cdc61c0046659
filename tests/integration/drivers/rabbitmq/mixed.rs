//! Mixed traffic: failing messages, busy keys, large bodies, and messages that kill the process.

use std::time::Duration;

use crate::broker_with;
use crate::support::crashes::{self, FIRST, SPREAD};
use crate::support::handler_cases::handler_tests;
use crate::support::mixed_cases::mixed_tests;
use crate::support::rabbit::Node;
use crate::support::{Proxy, until};

mixed_tests! {
    async { broker_with("any").await.1 },
    async { broker_with("any").await.1 };
    slow a_thousand_failing_messages_do_not_hold_up_a_healthy_one: "slow, and retries do not come before unread messages on this broker";
}

handler_tests! {
    async { broker_with("any").await.1 },
    async { broker_with("any").await.1 };
    skip a_loop_keeps_the_leases_of_its_deliveries: "no leases";
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the tests of killers"]
async fn child_that_aborts() {
    crashes::consume_as_child(async |url| windlass::open(url).await.unwrap()).await;
}

/// Also checks that no copy remains in a wait queue. The consumers connect to `port`.
async fn check_killers(port: u16, queue: &str, killers: [usize; 3]) {
    let (node, broker) = broker_with(queue).await;
    crashes::check(&broker, &node.uri_at(port), queue, killers).await;
    until("the broker has only the three dead letters", async || {
        let queues = node.management().queues(node.vhost()).await;
        let related = queues.iter().filter(|other| other["name"].as_str().unwrap().starts_with(queue));
        related.map(|queue| queue["messages"].as_u64()).sum::<Option<u64>>() == Some(3)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killers_at_the_front_are_dead_lettered_once() {
    check_killers(Node::shared().await.amqp_port(), "killers-first", FIRST).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn killers_among_healthy_messages_are_dead_lettered_once() {
    check_killers(Node::shared().await.amqp_port(), "killers-spread", SPREAD).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn killers_on_a_distant_broker_are_dead_lettered_once() {
    let proxy = Proxy::at_distance(Node::shared().await.amqp_port(), Duration::from_millis(20));
    check_killers(proxy.port(), "killers-distant", FIRST).await;
}

#[tokio::test]
async fn a_loop_gets_past_the_message_at_which_its_program_ends() {
    let (node, _broker) = broker_with("any").await;
    crate::support::exits::check_gets_past(&node.uri()).await;
}

#[tokio::test]
async fn a_loop_that_ends_main_with_break_repeats_no_message() {
    let (node, _broker) = broker_with("any").await;
    crate::support::exits::check_break_repeats_nothing(&node.uri()).await;
}
