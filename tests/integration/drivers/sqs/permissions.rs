//! Accounts with few permissions.

use std::time::Duration;

use serde_json::json;
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;
use windlass::{Broker, ErrorKind};

use crate::gateway::{Gateway, Rule};
use crate::plain::Plain;
use crate::support::{Logs, log_to, receive};
use crate::{broker, dead_letter_next, shared_server};

/// Returns a broker with exactly the actions that the manual lists for a task.
async fn allowed_to(task: &str) -> Broker {
    let mut manual = include_str!("../../../../docs/reference/sqs.md").lines();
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

#[tokio::test]
async fn a_queue_that_the_role_may_not_look_up_is_not_reported_as_missing_or_as_deleted() {
    const TEXT: &str = "The specified queue does not exist or you do not have access to it.";
    let queue = Plain::new("hidden").await;
    queue.send("{}").await;
    for code in ["AWS.SimpleQueueService.NonExistentQueue", "QueueDoesNotExist"] {
        let gateway = Gateway::start(move |call| match &*call.action {
            "GetQueueUrl" => Rule::Reply((400, json!({ "__type": code, "message": TEXT }).to_string())),
            _ => Rule::Pass,
        });
        let broker = gateway.await.broker();
        for (error, kind) in [
            (broker.source("hidden").await.err().unwrap(), ErrorKind::NotFound),
            (broker.stats("hidden").await.unwrap_err(), ErrorKind::NotFound),
            (broker.delete_queue("hidden").await.unwrap_err(), ErrorKind::NotFound),
            (broker.publish("hidden", "{}").await.unwrap_err(), ErrorKind::Refused),
        ] {
            let text = error.to_string();
            assert!(text.contains(TEXT) && text.contains("`sqs:GetQueueUrl`"), "{text}");
            assert!(
                error.kind() == kind && error.is_transient() && !text.contains("create_queue"),
                "{error:?}"
            );
        }
    }
    assert_eq!(queue.count().await, 1);
}

#[tokio::test]
async fn a_source_creates_a_missing_dead_letter_queue_and_warns_only_if_it_may_not() {
    let (queue, logs) = (Plain::new("placeless").await, Logs::default());
    let _guard = log_to(logs.clone());
    allowed_to("consume").await.source(&queue.name).await.unwrap().close().await.unwrap();
    assert_eq!(logs.count("will stay in their original queue"), 1, "{}", logs.text());

    let broker = broker(shared_server().await);
    queue.send("{}").await;
    dead_letter_next(broker.source(&queue.name).await).await;
    assert_eq!((queue.count().await, broker.stats("placeless.dlq").await.unwrap().ready), (0, 1));
    assert_eq!(logs.count("WARN"), 1, "{}", logs.text());

    let governed = Plain::with_policy("governed", &Plain::new("governed-target").await, 5).await;
    broker.source(&governed.name).await.unwrap();
    assert_eq!(broker.stats("governed.dlq").await.unwrap_err().kind(), ErrorKind::NotFound);
}
