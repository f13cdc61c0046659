//! Accounts with few permissions.

use std::time::Duration;

use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;
use windlass::{Broker, ErrorKind};

use crate::gateway::Gateway;
use crate::plain::Plain;
use crate::support::receive;

/// Returns a broker with exactly the actions that the manual lists for a task.
async fn allowed_to(task: &str) -> Broker {
    let mut manual = include_str!("../../../docs/brokers/sqs.md").lines();
    let row = manual.find_map(|line| line.strip_prefix(&format!("| {task} |"))).expect(task);
    let (on_queue, on_dead_letters) = row.split_once('|').unwrap();
    let gateway = Gateway::denying(move |call| {
        let allowed = if call.queue().ends_with("-dlq") { on_dead_letters } else { on_queue };
        !allowed.contains(&format!("`{}`", call.action.trim_end_matches("Batch")))
    });
    gateway.await.broker()
}

#[tokio::test]
async fn the_documented_permissions_are_enough() {
    allowed_to("`create_queue`").await.create_queue("least").await.unwrap();
    Plain::with_policy("least-tf", &Plain::new("least-team-dlq").await, 5).await;
    for queue in ["least", "least-tf"] {
        allowed_to("publish").await.publish(queue, "{}").await.unwrap();
        let source = allowed_to("consume").await.source(queue).await.unwrap();
        for nack in [Nack::retry_after(Duration::ZERO, "test"), Nack::dead_letter("test")] {
            let receipt = receive(&source).await.receipt;
            source.extend(&receipt).await.unwrap();
            source.nack(receipt, nack).await.unwrap();
        }
        source.close().await.unwrap();
        let letters = async |task| DeadLetters::new(&allowed_to(task).await, queue).limit(1);
        assert_eq!(letters("list dead letters").await.list().await.unwrap().len(), 1);
        assert_eq!(letters("redrive or purge").await.redrive().await.unwrap().done, 1);
        assert_eq!(allowed_to("`stats`").await.stats(queue).await.unwrap().ready, 1);
    }
    assert_eq!(allowed_to("`browse`").await.browse("least", 1).await.unwrap().len(), 1);
    let error = allowed_to("consume").await.delete_queue("least").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Refused);
    allowed_to("`delete_queue`").await.delete_queue("least").await.unwrap();
}

#[tokio::test]
async fn existing_queues_need_no_permission_to_create() {
    let (queue, target) = (Plain::new("provided").await, Plain::new("provided-dlq").await);
    Plain::with_policy("provided-tf", &target, 5).await;
    let broker = Gateway::denying(|call| call.action == "CreateQueue").await.broker();
    for name in ["provided", "provided-tf", &queue.arn(), &queue.url] {
        broker.create_queue(name).await.unwrap();
    }
    assert_eq!(broker.create_queue("not-provided").await.unwrap_err().kind(), ErrorKind::Refused);
    let elsewhere = "arn:aws:sqs:us-east-1:111111111111:not-provided";
    assert_eq!(broker.create_queue(elsewhere).await.unwrap_err().kind(), ErrorKind::Invalid);
}
