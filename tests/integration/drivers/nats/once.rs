//! `publish_once`, with the window of a stream.

use std::time::Duration;

use futures::future::join_all;
use serde_json::json;
use windlass::broker::{Once, Published};
use windlass::{Broker, ErrorKind, Message, Result};

use crate::broker::connect;
use crate::steps::{ack_next, assert_error, with_queue, with_stream};
use crate::support::nats::Cluster;
use crate::support::once_cases::{self, HOUR, assert_key_ends, once_tests, replicas_publish_one_message};

once_tests! {
    connect();
    skip a_key_ends_with_its_window_despite_duplicates: "the stream has the window; another test changes it";
    skip the_first_window_of_a_key_counts: "all keys of a stream have the same window";
    skip a_key_and_a_delay_give_one_job: "needs NATS 2.12; another test checks the version";
}

const WINDOW: Duration = Duration::from_secs(120);

async fn publish(broker: &Broker, message: impl Into<Message>, key: &str) -> Result<Published> {
    broker.publish_once("orders", message, Once::new(key, WINDOW)).await
}

#[tokio::test]
async fn another_window_is_refused_until_the_stream_has_it() {
    let (nats, broker) = with_queue().await;
    let short = Duration::from_millis(400);
    for (window, fix) in [(HOUR, "--dupe-window=3600s"), (short, "--dupe-window=400ms")] {
        assert_error(
            broker.publish_once("orders", "", Once::new("a", window)).await,
            ErrorKind::Invalid,
            fix,
        );
    }
    let plain = nats.plain().await;
    assert_eq!(plain.count("orders").await, 0);
    plain.edit_stream("orders", json!({ "duplicate_window": 400_000_000 })).await;
    assert_key_ends(&nats.broker().await, "orders", short).await;
}

#[tokio::test]
async fn a_stream_with_other_subjects_is_refused_as_for_any_publish() {
    let (_nats, _, broker) = with_stream().await;
    assert_error(
        broker.publish_once("ORDERS", "", Once::new("a", HOUR)).await,
        ErrorKind::Invalid,
        "subjects",
    );
}

#[tokio::test]
async fn a_key_works_with_a_delay_if_the_server_has_schedules() {
    let (nats, broker) = with_queue().await;
    if nats.plain().await.has_schedules() {
        return once_cases::a_key_and_a_delay_give_one_job(&broker).await;
    }
    let delayed = broker.publish_once("orders", "", Once::new("a", WINDOW).with_delay(HOUR)).await;
    assert_error(delayed, ErrorKind::Unsupported, "2.12");
    assert_eq!(publish(&broker, "", "a").await.unwrap(), Published::New);
}

#[tokio::test]
async fn a_key_is_the_id_of_other_clients_and_leaves_the_header_of_its_message() {
    let (_nats, broker) = with_queue().await;
    let with_header = |id: &str| Message::new("").with_header("Nats-Msg-Id", id);
    broker.publish("orders", with_header("theirs")).await.unwrap();
    assert_eq!(publish(&broker, "", "theirs").await.unwrap(), Published::Duplicate);
    assert_eq!(publish(&broker, with_header("theirs"), "ours").await.unwrap(), Published::New);
    broker.publish("orders", with_header("ours")).await.unwrap();
    assert_eq!(broker.stats("orders").await.unwrap().ready, 2);
    let source = broker.source("orders").await.unwrap();
    for _ in 0..2 {
        assert_eq!(ack_next(&source).await.headers(), with_header("theirs").headers());
    }
}

#[tokio::test]
async fn a_message_that_is_too_large_or_finds_no_room_leaves_the_key_free() {
    let (nats, _) = with_queue().await;
    let broker = windlass::open(&format!("{}?max_bytes=2000", nats.url())).await.unwrap();
    broker.delete_queue("orders").await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", vec![b'1'; 1_000]).await.unwrap();
    for size in [2_000_000, 1_000] {
        assert_eq!(publish(&broker, vec![b'1'; size], "a").await.unwrap_err().kind(), ErrorKind::Refused);
    }
    assert_eq!(publish(&broker, "", "a").await.unwrap(), Published::New);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_reports_a_duplicate_only_if_it_has_stored_the_first_message() {
    let cluster = Cluster::start().await;
    let url = cluster.url("replicas=3");
    let replicas = join_all([(); 3].map(|()| async { windlass::open(&url).await.unwrap() })).await;
    replicas_publish_one_message("replicas", &replicas).await;

    let broker = windlass::open(&cluster.url("replicas=3&max_bytes=2000")).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", vec![b'1'; 1_000]).await.unwrap();
    assert_eq!(publish(&broker, vec![b'1'; 1_000], "a").await.unwrap_err().kind(), ErrorKind::Refused);
    match publish(&broker, "", "a").await {
        Ok(published) => assert_eq!(published, Published::New),
        // NATS 2.10 keeps the key, and calls the next message a duplicate.
        refused => {
            assert!(assert_error(refused, ErrorKind::Refused, "the same deduplication key").is_transient())
        }
    }
}
