//! Users with few permissions. The manual of the driver lists the least ones for each task.

use std::time::Duration;

use serde_json::json;
use windlass::ErrorKind;
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;

use crate::foreign::{Foreign, Handled, NO_CONFIGURE, READ_ONLY};
use crate::support::{Logs, log_to, receive, until_some};

const SOON: Duration = Duration::from_millis(10);

#[tokio::test]
async fn each_task_works_with_its_documented_permissions() {
    const DEFAULT: &str = r"^amq\.default$";
    const REDRIVE: [&str; 3] =
        [r"^least\.wait\.", r"^(amq\.default$|least($|\.wait\.))", r"^least\.(dlq$|wait\.)"];
    let queue = Foreign::new("least", json!({"x-queue-type": "quorum"})).await;
    queue.connect([r"^least(\.dlq)?$", "", ""]).await.create_queue("least").await.unwrap();
    queue.connect(["", DEFAULT, ""]).await.publish("least", "").await.unwrap();
    queue
        .connect(["^least-in$", "^least$", "^least-in$"])
        .await
        .bind("least", "least-in", "a")
        .await
        .unwrap();
    let binder = queue.connect(["", "^least$", "^least-in$"]).await;
    binder.bind("least", "least-in", "b").await.unwrap();
    binder.unbind("least", "least-in", "a").await.unwrap();
    queue.connect(["", "^least-in$", ""]).await.publish_to("least-in", "b", "").await.unwrap();

    let reader = queue.connect(["", "", "^least$"]).await;
    let source = reader.source("least").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    source.close().await.unwrap();
    crate::until_ready(&reader, "least", 1).await;
    for (permissions, nack) in [
        ([r"^least\.wait\.", r"^least($|\.wait\.)", r"^least($|\.wait\.)"], Nack::retry_after(SOON, "test")),
        (["", DEFAULT, "^least$"], Nack::dead_letter("test")),
    ] {
        let source = queue.connect(permissions).await.source("least").await.unwrap();
        source.nack(receive(&source).await.receipt, nack).await.unwrap();
        source.close().await.unwrap();
    }
    let letters = DeadLetters::new(&queue.connect(REDRIVE).await, "least");
    assert_eq!((letters.list().await.unwrap().len(), letters.redrive().await.unwrap().done), (1, 1));

    queue.connect(["^least-own$", "", "^least-own$"]).await.claim("least-own").await.unwrap();
    let broker = queue.connect([r"^least-in\.", r"^least-in($|\.)", r"^least-in($|\.)"]).await;
    let source = broker.subscribe("least-in").await.unwrap();
    broker.broadcast("least-in", "news").await.unwrap();
    assert_eq!(receive(&source).await.message.body(), "news");
}

#[tokio::test]
async fn creating_queues_that_exist_needs_no_permission_to_configure() {
    let broker = Foreign::new("provided", json!({})).await.connect(NO_CONFIGURE).await;
    let error = broker.create_queue("provided").await.unwrap_err();
    assert!(error.kind() == ErrorKind::Refused && error.to_string().contains("provided.dlq"), "{error}");
    Foreign::new("provided.dlq", json!({})).await;
    broker.create_queue("provided").await.unwrap();
}

#[tokio::test]
async fn a_failing_message_does_not_hold_up_a_user_who_cannot_retry() {
    for kind in ["classic", "quorum"] {
        for (user, permissions) in [("writer", NO_CONFIGURE), ("reader", READ_ONLY)] {
            let queue = Foreign::new(&format!("held-{kind}-{user}"), json!({"x-queue-type": kind})).await;
            assert!(queue.raw.publish(&queue.name, "bad", b"").await);
            queue.fill(0..100, 10).await;
            let (broker, handled) = (queue.connect(permissions).await, Handled::default());
            let consumer = handled.consume(broker.source(&queue.name).await.unwrap());
            handled.until(100).await;
            consumer.stop().await;
            let left = until_some("the failing message returns", || queue.raw.get(&queue.name)).await;
            assert_eq!(left.id(), "bad");
        }
    }
}

#[tokio::test]
async fn forbidden_retries_wait_in_the_process_with_one_warning() {
    for (user, permissions) in [("writer", NO_CONFIGURE), ("reader", READ_ONLY)] {
        let queue = Foreign::new(&format!("waiting-{user}"), json!({"x-queue-type": "quorum"})).await;
        queue.fill(0..1, 10).await;
        let (broker, logs) = (queue.connect(permissions).await, Logs::default());
        let _guard = log_to(logs.clone());
        let source = broker.source(&queue.name).await.unwrap();
        for attempt in 1..=30 {
            let delivery = receive(&source).await;
            assert_eq!(delivery.message.attempt(), attempt);
            source.nack(delivery.receipt, Nack::retry_after(SOON, "test")).await.unwrap();
        }
        assert_eq!(logs.text().matches("WARN").count(), 1, "{}", logs.text());
        source.close().await.unwrap();
        queue.until_counts(1, 0).await;

        // The broker logs each channel that it closes.
        let refusals = until_some("the broker has written its log", async || {
            let files = std::fs::read_dir(queue.node.folder().join("log")).unwrap();
            let log: String =
                files.filter_map(|file| std::fs::read_to_string(file.unwrap().path()).ok()).collect();
            Some(log.matches(&format!("refused for user 'user-of-{}'", queue.name)).count())
                .filter(|count| *count > 0)
        })
        .await;
        assert!(refusals < 5, "{refusals} refusals");
    }
}

#[tokio::test]
async fn a_forbidden_dead_letter_stays_in_its_queue() {
    for (user, permissions) in [("writer", NO_CONFIGURE), ("reader", READ_ONLY)] {
        let queue = Foreign::new(&format!("undead-{user}"), json!({"x-queue-type": "quorum"})).await;
        queue.fill(0..2, 10).await;
        let source = queue.connect(permissions).await.source(&queue.name).await.unwrap();
        let error = source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Refused && !error.is_transient(), "{error}");
        source.ack(receive(&source).await.receipt).await.unwrap();
        drop(source);
        assert_eq!(until_some("the message returns", || queue.raw.get(&queue.name)).await.id(), "0");
    }
}

#[tokio::test]
async fn a_forbidden_dead_letter_names_its_own_queue_after_a_forbidden_retry() {
    let queue = Foreign::new("twice", json!({})).await;
    queue.fill(0..1, 10).await;
    let source = queue.connect(READ_ONLY).await.source("twice").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry_after(SOON, "test")).await.unwrap();
    let error = source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap_err();
    let text = error.to_string();
    assert!(text.contains("twice.dlq") && !text.contains("twice.wait"), "{text}");
}
