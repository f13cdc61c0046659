//! Urgent messages for a consumer whose jobs have become slow, for both drivers.

use super::open;
use crate::support::priority_cases::Backlog;
use crate::support::rabbit::{Node, Series};

pub(super) async fn assert_few_run_first(backlog: Backlog<'_>, slow: usize, urgent: usize) {
    let first = backlog.jobs_before_urgent_ones(slow, urgent).await;
    println!("{first} jobs have run first");
    assert!(first <= 80);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_first_urgent_message_overtakes_a_grown_prefetch() {
    let node = Node::shared().await;
    if node.series() >= Series(4, 0) {
        assert_few_run_first(Backlog::new(&open(&node.uri()).await).await, 80, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn many_urgent_messages_overtake_a_grown_prefetch() {
    let node = Node::shared().await;
    if node.series() >= Series(4, 0) {
        assert_few_run_first(Backlog::new(&open(&node.uri()).await).await, 80, 40).await;
    }
}

/// After 12 s, a large prefetch would be back in the queue, ahead of all priorities.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_consumer_that_has_seen_priorities_requeues_no_backlog_before_them() {
    let node = Node::shared().await;
    if node.series() >= Series(4, 0) {
        let broker = open(&node.uri()).await;
        let backlog = Backlog::new(&broker).await;
        backlog.publish(&[("earlier", Some(9))]).await;
        assert_few_run_first(backlog, 480, 1).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_grown_prefetch_still_returns_to_the_queue_for_other_replicas() {
    Backlog::new(&open(&Node::shared().await.uri()).await).await.assert_surplus_returns().await;
}
