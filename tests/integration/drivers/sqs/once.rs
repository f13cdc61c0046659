//! `publish_once`, with the deduplication of FIFO queues.

use std::time::Duration;

use windlass::broker::Once;
use windlass::{Broker, ErrorKind, Message};

use crate::gateway::{Gateway, Rule};
use crate::plain::Plain;
use crate::support::once_cases::{HOUR, once_tests};
use crate::support::receive;
use crate::{broker, shared_server};

const WINDOW: Duration = Duration::from_secs(300);

async fn connect() -> Broker {
    broker(shared_server().await)
}

once_tests! {
    connect();
    skip a_key_ends_with_its_window_despite_duplicates: "the window lasts 5 minutes";
    skip the_first_window_of_a_key_counts: "all keys have the same window";
    skip a_key_and_a_delay_give_one_job: "a FIFO queue cannot delay single messages";
}

crate::support::cases::case!(
    run,
    once_cases,
    tokio::test,
    publishing_once_is_unsupported_and_points_to_the_inbox,
    connect()
);

#[tokio::test]
async fn a_refused_publish_names_its_fix_and_leaves_the_key_free() {
    let (broker, queue, key) = (connect().await, "once-refused.fifo", Once::new("a", WINDOW));
    broker.create_queue(queue).await.unwrap();
    for (once, size, kind, text) in [
        (Once::new("a", HOUR), 1, ErrorKind::Invalid, "300s"),
        (Once::new("a", Duration::from_secs(60)), 1, ErrorKind::Invalid, "300s"),
        (key.clone().with_delay(Duration::from_secs(1)), 1, ErrorKind::Unsupported, "FIFO"),
        (key.clone(), 1_100_000, ErrorKind::Invalid, "send a smaller message"),
    ] {
        let error = broker.publish_once(queue, vec![b'1'; size], once).await.unwrap_err();
        assert!(error.kind() == kind && error.to_string().contains(text), "{error}");
    }
    broker.publish_once(queue, "lamp", key).await.unwrap();
    assert_eq!(broker.stats(queue).await.unwrap().ready, 1);
}

#[tokio::test]
async fn a_key_is_the_deduplication_id_also_for_a_received_message() {
    let (broker, queue) = (connect().await, "once-id.fifo");
    broker.create_queue(queue).await.unwrap();
    let with_header = |id: &str| Message::new("lamp").with_header("MessageDeduplicationId", id);
    broker.publish_once(queue, with_header("ignored"), Once::new("a", WINDOW)).await.unwrap();
    broker.publish(queue, with_header("a")).await.unwrap();
    let source = broker.source(queue).await.unwrap();
    let delivery = receive(&source).await;
    source.ack(delivery.receipt).await.unwrap();
    source.close().await.unwrap();
    for key in ["a", "b", "b"] {
        broker.publish_once(queue, delivery.message.clone(), Once::new(key, WINDOW)).await.unwrap();
    }
    assert_eq!(broker.stats(queue).await.unwrap().ready, 1);
}

#[tokio::test]
async fn a_key_that_would_count_only_within_its_group_is_refused() {
    let queue = Plain::new("once-high-throughput.fifo").await;
    let gateway = Gateway::start(|call| match &*call.action {
        "GetQueueAttributes" => {
            Rule::edit(|reply| reply["Attributes"]["DeduplicationScope"] = "messageGroup".into())
        }
        _ => Rule::Pass,
    });
    let (broker, once) = (gateway.await.broker(), Once::new("a", WINDOW));
    for message in
        [Message::new("lamp").with_key("7"), Message::new("lamp").with_header("MessageGroupId", "8")]
    {
        let error = broker.publish_once(&queue.name, message, once.clone()).await.unwrap_err();
        assert!(
            error.kind() == ErrorKind::Unsupported && error.to_string().contains("`DeduplicationScope`"),
            "{error}"
        );
    }
    // These share one group.
    for _ in 0..2 {
        broker.publish_once(&queue.name, "lamp", once.clone()).await.unwrap();
    }
    assert_eq!(queue.count().await, 1);
}

#[tokio::test]
async fn the_scope_is_read_once_and_needs_no_permission() {
    for (name, is_denied) in [("once-scope.fifo", false), ("once-blind.fifo", true)] {
        let queue = Plain::new(name).await;
        let gateway = Gateway::denying(move |call| is_denied && call.action == "GetQueueAttributes").await;
        let broker = gateway.broker();
        for key in ["7", "8"] {
            broker
                .publish_once(name, Message::new("lamp").with_key(key), Once::new("a", WINDOW))
                .await
                .unwrap();
        }
        assert_eq!((queue.count().await, gateway.calls("GetQueueAttributes").len()), (1, 1));
    }
}
