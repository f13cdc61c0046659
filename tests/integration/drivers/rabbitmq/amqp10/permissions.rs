//! Users with few permissions.

use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use windlass::source::{Nack, SourceOptions};
use windlass::{ErrorKind, Result};

use crate::foreign::{Foreign, assert_fails, one_warning, redrive_one, reject_next};
use crate::support::{Logs, log_to, receive, until};

/// The names of the users end with `-user`.
#[track_caller]
fn assert_forbidden<T>(result: Result<T>, part: &str) {
    let error = assert_fails(result, ErrorKind::Refused, part);
    assert!(!error.is_transient() && !format!("{error:?}").contains("-user"), "{error:?}");
}

/// Each user has one row of the table in the manual.
#[tokio::test]
async fn the_documented_permissions_are_enough() {
    let ((foreign, _), options) = (Foreign::connect().await, SourceOptions::default());
    let (queue, letters, default, events) = ("^least$", r"^least\.dlq$", r"^amq\.default$", "^least-events$");
    let both = format!("{queue}|{letters}");
    foreign.user("creates", [&both, default, queue]).await.create_queue("least").await.unwrap();
    foreign.user("publishes", ["", default, ""]).await.publish("least", "{}").await.unwrap();

    let consumer = foreign.user("consumes", ["", "", queue]).await;
    until("it is counted", async || consumer.stats("least").await.unwrap().ready == 1).await;
    until("it is browsed", async || consumer.browse("least", 1).await.unwrap().len() == 1).await;
    let source = consumer.source("least").await.unwrap();
    let retry = Nack::retry_after(Duration::from_millis(10), "test");
    source.nack(receive(&source).await.receipt, retry).await.unwrap();
    source.close().await.unwrap();
    assert_eq!(reject_next(&consumer, "least", &options).await.attempt(), 2);
    redrive_one(&foreign.user("redrives", ["", default, letters]).await, "least", &options).await;

    foreign.classic("least-copies").await;
    let copier = foreign.user("copies", ["", default, queue]).await;
    reject_next(&copier, "least", &options.with_dead_letter_queue("least-copies")).await;
    foreign.until_ready("least-copies", 1).await;

    foreign
        .user("binds-first", [events, queue, events])
        .await
        .bind("least", "least-events", "a")
        .await
        .unwrap();
    let binder = foreign.user("binds", ["", queue, events]).await;
    binder.bind("least", "least-events", "b").await.unwrap();
    binder.unbind("least", "least-events", "a").await.unwrap();
    foreign.user("routes", ["", events, ""]).await.publish_to("least-events", "b", "{}").await.unwrap();
    foreign.user("deletes", [queue, "", ""]).await.delete_queue("least").await.unwrap();
}

#[tokio::test]
async fn a_forbidden_dead_letter_stays_and_holds_up_no_other_message() {
    let ((foreign, _), logs) = (Foreign::connect().await, Logs::default());
    let _guard = log_to(logs.clone());
    foreign.classic("kept-1.dlq").await;
    for (queue, write, lacks) in [("kept-1", "", "write access"), ("kept-2", ".*", "configure access")] {
        foreign.quorum(queue, &[]).await;
        foreign.fill(queue, 101).await;
        let broker = foreign.user(&format!("{queue}-user"), ["", write, queue]).await;
        let source = broker.source(queue).await.unwrap();
        one_warning(&logs, &format!("{queue}.dlq"));
        assert_forbidden(source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await, lacks);
        for _ in 0..100 {
            source.ack(receive(&source).await.receipt).await.unwrap();
        }
        source.close().await.unwrap();
        let (management, path) = (foreign.node.management(), foreign.node.api_path("queues", queue));
        until("one message is left", async || management.try_get(&path).await.unwrap()["messages"] == 1)
            .await;
    }
    assert!(!logs.text().contains("-user"), "{}", logs.text());
}

#[tokio::test]
async fn creating_existing_queues_needs_no_permission() {
    let (foreign, _) = Foreign::connect().await;
    foreign.quorum("provided", &[]).await;
    let broker = foreign.user("provided-user", [""; 3]).await;
    assert_forbidden(broker.create_queue("provided").await, "configure access to queue 'provided.dlq'");
    foreign.classic("provided.dlq").await;
    broker.create_queue("provided").await.unwrap();
}

#[tokio::test]
async fn a_missing_permission_is_named() {
    let (foreign, _) = Foreign::connect().await;
    foreign.quorum("guarded", &[]).await;
    let broker = foreign.user("guarded-user", ["", "^guarded$", ""]).await;
    assert_forbidden(broker.source("guarded").await, "read access to queue 'guarded'");
    assert_forbidden(broker.stats("guarded-too").await, "read access to queue 'guarded-too'");
    assert_forbidden(broker.delete_queue("guarded").await, "configure access");
    assert_forbidden(broker.bind("guarded", "amq.topic", "#").await, "read access to exchange");
    assert_forbidden(broker.publish_to("amq.topic", "a", "{}").await, "write access to exchange");
    for published in join_all((0..20).map(|_| broker.publish("guarded", "{}"))).await {
        assert_forbidden(published, "write access to exchange 'amq.default'");
    }
}

#[tokio::test]
async fn a_forbidden_key_is_not_blamed_on_other_messages() {
    let (foreign, admin) = Foreign::connect().await;
    foreign.classic("keys").await;
    admin.bind("keys", "keys", "#").await.unwrap();
    let broker = foreign.user("keys-user", ["", "^keys$", ""]).await;
    let (path, rule) = (
        &foreign.node.api_path("topic-permissions", "keys-user"),
        json!({"exchange": "keys", "write": "^yes$", "read": ""}),
    );
    assert_eq!(foreign.node.management().request("PUT", path, Some(&rule)).await.0, 201);
    let publish = |key| broker.publish_to("keys", key, "{}");
    assert_forbidden(publish("no").await, "topic 'no'");
    for keys in [["no", "yes", "yes", "yes"], ["yes", "yes", "no", "yes"]] {
        for (key, result) in keys.into_iter().zip(join_all(keys.map(publish)).await) {
            match result {
                Ok(()) => assert_eq!(key, "yes"),
                Err(error) => {
                    assert!(key == "no" || error.is_transient() || error.kind() == ErrorKind::Unconfirmed)
                }
            }
        }
    }
    publish("yes").await.unwrap();
}
