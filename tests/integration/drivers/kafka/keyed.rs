//! Keyed queues, whose marker topic tells each consumer to keep the order.

use std::time::Duration;

use windlass::consumer::RetryPolicy;
use windlass::{Broker, Context, HandlerError, Message, QueueConsumer};

use crate::secured::Secured;
use crate::support::kafka::Kafka;
use crate::support::keyed_cases::{Reader, check_order_through_retries};
use crate::support::{Logs, log_to, until};

/// Returns true if a consumer without `ordered_by_key` lets the second message of a key wait for the retry of the first.
async fn keeps_order(broker: &Broker, queue: &str) -> bool {
    for number in ["1", "2"] {
        broker.publish(queue, Message::new(number).with_key("a")).await.unwrap();
    }
    broker.publish(queue, Message::new("3").with_key("b")).await.unwrap();
    let handle =
        async |number: u32, _: Context| if number == 1 { Err(HandlerError::failed("down")) } else { Ok(()) };
    let consumer = QueueConsumer::new(broker.source(queue).await.unwrap(), handle);
    let (sender, last) = tokio::sync::watch::channel(false);
    let consumer =
        consumer.on_event(move |event| sender.send_modify(|last| *last |= event.message.body() == "3"));
    let consumer = consumer.retry_policy(RetryPolicy::delays([Duration::from_secs(3_600)])).start().unwrap();
    until("the other key is handled", async || *last.borrow()).await;
    consumer.stop().await.stats.acked == 1
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_that_only_opens_the_source_keeps_the_order() {
    let kafka = Kafka::shared().await;
    for (queue, reader) in [("unasked-consumer", Reader::Consumer), ("unasked-stream", Reader::Stream)] {
        let owner = kafka.open(queue).await;
        owner.create_keyed_queue(queue, 1).await.unwrap();
        check_order_through_retries(&owner, &kafka.open(queue).await, queue, reader).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_topic_is_keyed_from_the_call_until_it_is_deleted() {
    let (kafka, queue) = (Kafka::shared().await, "marked");
    let owner = kafka.queue(queue, 1).await;
    owner.create_keyed_queue(queue, 1).await.unwrap();
    let listed = owner.list_queues().await.unwrap();
    assert!(!listed.iter().any(|listed| listed.name.contains("windlass-keyed")), "{listed:?}");
    let other_group = kafka.open("marked-other").await;
    other_group.create_queue(queue).await.unwrap();
    assert!(keeps_order(&other_group, queue).await);

    // The other group must have read everything.
    kafka.commit("marked-other", queue, 3, "");
    owner.delete_queue(queue).await.unwrap();
    owner.create_queue(queue).await.unwrap();
    assert!(!keeps_order(&owner, queue).await);
}

#[tokio::test]
async fn a_user_who_cannot_create_the_marker_keeps_the_order_and_is_told_about_the_others() {
    let (secured, logs, queue) = (Secured::shared().await, Logs::default(), "unmarked");
    let _guard = log_to(logs.clone());
    let creator = secured.user("marker-creator", queue, &["Describe topic *", "Create topic *"]).await;
    creator.create_queue(queue).await.unwrap();
    let permissions = [
        "Read topic unmarked",
        "Write topic unmarked",
        "Write topic unmarked.unmarked.",
        "Read topic unmarked.unmarked.",
        "Read group unmarked",
        "Read group unmarked.",
    ];
    let user = secured.user("marker-user", queue, &permissions).await;
    user.create_keyed_queue(queue, 1).await.unwrap();
    assert_eq!(logs.count("unmarked.windlass-keyed"), 1, "{}", logs.text());
    assert!(keeps_order(&user, queue).await);
}
