//! Priorities, and the commands for dead letters on queues that are sorted by them.

#[path = "../priorities/levels.rs"]
mod levels;
#[path = "../priorities/prefetch.rs"]
mod prefetch;

use std::time::Duration;

use windlass::source::Nack;

use crate::support::priority_cases::Backlog;
use crate::support::rabbit::Node;

windlass_integration::sorted_dead_letter_tests!("amqp10");

async fn open(uri: &str) -> windlass::Broker {
    windlass::open(&format!("{}?publish_timeout_ms=60000", crate::url(uri))).await.unwrap()
}

crate::support::priority_cases::priority_tests! {
    async { open(&Node::shared().await.uri()).await };
    skip a_delayed_message_has_its_priority_once_it_is_due: "only retries can be delayed over AMQP 1.0";
    skip a_retry_keeps_its_priority: "a retry stays in its quorum queue, which delivers returned messages first";
    skip a_postponed_message_keeps_its_priority: "it returns like a retry";
}

#[tokio::test]
async fn a_due_retry_has_its_priority_but_precedes_all_other_messages() {
    let broker = open(&Node::shared().await.uri()).await;
    let backlog = Backlog::new(&broker).await;
    let retry = Nack::retry_after(Duration::from_millis(100), "test");
    backlog.nack_behind(("again", Some(5)), &[("plain", None), ("urgent", Some(9))], retry).await;
    backlog.drain(&[("again", Some(5)), ("urgent", Some(9)), ("plain", None)]).await;
}
