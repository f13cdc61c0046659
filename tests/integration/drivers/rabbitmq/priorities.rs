//! Priorities, and the commands for dead letters on queues that are sorted by them.

mod levels;
mod prefetch;

use windlass::topology::{QueueSpec, Topology};

use crate::support::priority_cases::Backlog;
use crate::support::rabbit::Node;

windlass_integration::sorted_dead_letter_tests!("amqp");

async fn open(uri: &str) -> windlass::Broker {
    windlass::open(&format!("{uri}?publish_timeout_ms=60000")).await.unwrap()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn an_urgent_message_overtakes_a_grown_prefetch_in_a_classic_queue() {
    let broker = open(&Node::shared().await.uri()).await;
    let mut backlog = Backlog::new(&broker).await;
    backlog.queue += "-classic";
    let topology = Topology::new().queue(QueueSpec::classic(&backlog.queue).max_priority(9));
    broker.declare(&topology).await.unwrap();
    prefetch::assert_few_run_first(backlog, 80, 1).await;
}

/// These need the levels that a quorum queue has from RabbitMQ 4.3 on.
mod strict_levels {
    use super::{Node, open};

    crate::support::priority_cases::priority_tests!(async { open(&Node::shared().await.uri()).await });
}
