//! Members with `group.instance.id`, which the group can fence.

use std::time::Duration;

use windlass::ErrorKind;
use windlass::clock::{Clock, SystemClock};

use crate::ack_numbers;
use crate::secured::{ack_after_outage, assert_fails};
use crate::support::kafka::Kafka;
use crate::support::{Logs, Ports, bounded, log_to, receive, until};

#[tokio::test(flavor = "multi_thread")]
async fn a_source_ends_when_another_process_takes_its_id() {
    let (kafka, queue) = (Kafka::shared().await, "ousted");
    let broker = kafka.queue(queue, 1).await;
    let open = async || kafka.open("ousted&group.instance.id=one").await.source(queue).await.unwrap();
    let (old, new) = (open().await, open().await);
    let ended = async {
        loop {
            match old.receive().await {
                Err(error) if error.is_transient() => {}
                other => break other,
            }
        }
    };
    assert_fails(
        bounded("the old source ends", ended).await,
        ErrorKind::Refused,
        "give each process a unique one",
    );
    broker.publish(queue, "0").await.unwrap();
    assert_eq!(receive(&new).await.message.body(), "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_source_waits_for_an_id_that_is_taken_with_the_new_protocol() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let kafka = Kafka::shared().await;
    let queue = "occupied";
    let broker = kafka.queue(queue, 1).await;
    let parameters = "occupied&group.protocol=consumer&group.instance.id=one";
    let old = kafka.open(parameters).await.source(queue).await.unwrap();
    let hand_over = async {
        until("the wait is logged", async || logs.count("another group member has the same") > 0).await;
        broker.publish(queue, "0").await.unwrap();
        ack_numbers(&old, [0]).await;
        old.close().await.unwrap();
    };
    let other = kafka.open(parameters).await;
    let new = tokio::join!(other.source(queue), hand_over).0.unwrap();
    broker.publish(queue, "1").await.unwrap();
    assert_eq!(ack_after_outage(&new).await, "1");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the end of a session; `tests/run long` runs it"]
async fn a_commit_that_outlasts_its_session_does_not_end_the_source() {
    outlast_session("session.timeout.ms=30000", &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "waits for the end of a session; `tests/run long` runs it"]
async fn a_commit_that_outlasts_its_session_does_not_end_the_source_with_the_new_protocol() {
    let settings = ["group.consumer.min.session.timeout.ms=30000", "group.consumer.session.timeout.ms=30000"];
    outlast_session("group.protocol=consumer", &settings).await;
}

/// The restart gives the member a new session on the broker, while the client has given up its old one.
async fn outlast_session(parameters: &str, settings: &[&str]) {
    let kafka = Kafka::start(Ports::claim().unwrap(), settings).await;
    let queue = "outlasted";
    let broker = kafka.queue(queue, 1).await;
    let parameters = &format!("outlasted&group.instance.id=one&{parameters}");
    let source = kafka.open(parameters).await.source(queue).await.unwrap();
    until("the first commit passes", async || kafka.committed(queue, queue, 0).await.is_some()).await;
    kafka.server.kill();
    // The time is the input: the renewal after 20 s waits for the broker, which returns after the end of the session.
    SystemClock.sleep(Duration::from_secs(28)).await;
    kafka.server.restart().await;
    until("the broker is back", async || broker.publish(queue, "0").await.is_ok()).await;
    assert_eq!(ack_after_outage(&source).await, "0");
}
