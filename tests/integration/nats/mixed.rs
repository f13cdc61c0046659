//! Mixed traffic: failing messages, busy keys and large bodies.

use std::time::Duration;

use tokio::sync::OnceCell;
use windlass::Broker;

use crate::support::handler_cases::handler_tests;
use crate::support::mixed_cases::{SHORT_LEASE, mixed_tests};
use crate::support::nats::Nats;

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
}

handler_tests! {
    connect(Duration::from_secs(30)),
    connect(SHORT_LEASE);
}
