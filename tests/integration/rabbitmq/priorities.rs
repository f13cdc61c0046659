//! Priorities, and the commands for dead letters on queues that are sorted by them.

mod levels;

use crate::support::rabbit::Node;

windlass_integration::sorted_dead_letter_tests!("amqp");

async fn open(uri: &str) -> windlass::Broker {
    windlass::open(&format!("{uri}?publish_timeout_ms=60000")).await.unwrap()
}

/// These need the levels that a quorum queue has from RabbitMQ 4.3 on.
mod strict_levels {
    use super::{Node, open};

    crate::support::priority_cases::priority_tests!(async { open(&Node::shared().await.uri()).await });
}
