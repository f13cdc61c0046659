//! Concurrent publishes, and records that the broker refuses.

use std::time::Duration;

use futures::TryStreamExt;
use futures::future::join_all;
use rdkafka::admin::AdminOptions;
use windlass::ErrorKind::{Refused, Unroutable};
use windlass::{Broker, Message, kafka};

use crate::secured::{Secured, assert_fails, exercise};
use crate::support::kafka::Kafka;
use crate::support::{Direction, until};

fn numbered(number: usize) -> Message {
    Message::new(number.to_string()).with_header(kafka::KEY, number.to_string())
}

async fn stored(broker: &Broker, queue: &str) -> Vec<usize> {
    let messages = broker.browse(queue, 100_000).await.unwrap();
    messages.iter().map(|message| str::from_utf8(message.body()).unwrap().parse().unwrap()).collect()
}

/// Publishes 2,000 good records at once, with a bad one among them.
async fn check_fails_alone(broker: &Broker, queue: &str, bad: Message, fix: &str) {
    let mut messages: Vec<_> = (0..2_000).map(numbered).collect();
    messages.insert(700, bad);
    let mut results = join_all(messages.into_iter().map(|message| broker.publish(queue, message))).await;
    assert!(!assert_fails(results.remove(700), Refused, fix).is_transient());
    results.into_iter().for_each(Result::unwrap);
    let mut numbers = stored(broker, queue).await;
    numbers.sort_unstable();
    assert_eq!(numbers, Vec::from_iter(0..2_000));
}

#[tokio::test]
async fn a_record_that_is_too_large_fails_alone() {
    let kafka = Kafka::shared().await;
    kafka.create_topic("narrow", 1, &[("max.message.bytes", "20000")]).await;
    let large = Message::new("a".repeat(30_000));
    check_fails_alone(&kafka.open("narrow").await, "narrow", large, "max.message.bytes").await;
}

#[tokio::test]
async fn a_record_without_a_key_fails_alone_in_a_compacted_topic() {
    let kafka = Kafka::shared().await;
    kafka.create_topic("keyless", 1, &[("cleanup.policy", "compact")]).await;
    check_fails_alone(&kafka.open("keyless").await, "keyless", Message::new("lamp"), "kafka::KEY").await;
}

#[tokio::test]
async fn concurrent_publishes_keep_their_order() {
    let broker = Kafka::shared().await.queue("concurrent", 1).await;
    // Only the first burst waits for the topic to be found.
    for burst in [0..2_000, 2_000..4_000] {
        let results = join_all(burst.map(|number| broker.publish("concurrent", numbered(number)))).await;
        results.into_iter().for_each(Result::unwrap);
    }
    let numbers = stored(&broker, "concurrent").await;
    assert_eq!((numbers.len(), numbers.windows(2).find(|pair| pair[0] >= pair[1])), (4_000, None));
}

#[tokio::test]
async fn publishing_follows_a_topic_that_another_program_deletes_and_creates() {
    let kafka = Kafka::shared().await;
    let broker = kafka.queue("reborn", 3).await;
    let publish = async || {
        for number in 0..9 {
            broker.publish("reborn", numbered(number)).await.unwrap();
        }
        assert_eq!(stored(&broker, "reborn").await.len(), 9);
    };
    publish().await;
    for publishes_meanwhile in [true, false] {
        kafka.admin().delete_topics(&["reborn"], &AdminOptions::new()).await.unwrap().remove(0).unwrap();
        until("the topic is gone", async || broker.stats("reborn").await.is_err()).await;
        if publishes_meanwhile {
            assert_fails(broker.publish("reborn", "lamp").await, Unroutable, "create_queue");
        }
        kafka.create_topic("reborn", 1, &[]).await;
        publish().await;
    }
}

/// A round trip for each record of a burst would exceed the time limit.
#[tokio::test]
async fn bursts_and_all_clients_work_with_a_distant_broker() {
    let secured = Secured::shared().await;
    secured.proxy("distant").delay(Direction::ToClient, Duration::from_millis(20));
    let broker = windlass::open(&secured.url("distant", "", "group=distant&linger.ms=50")).await.unwrap();
    for result in join_all((0..2_000).map(|_| broker.publish("distant", "lamp"))).await {
        assert_fails(result, Unroutable, "create_queue");
    }
    broker.create_queue("distant").await.unwrap();
    exercise(&broker, "distant").await;
    secured.kafka.create_topic("distant-2", 1, &[("max.message.bytes", "20000")]).await;
    check_fails_alone(&broker, "distant-2", Message::new("a".repeat(30_000)), "max.message.bytes").await;
}

#[tokio::test]
async fn a_bulk_publish_waits_for_room_in_a_small_client_queue() {
    let kafka = Kafka::shared().await;
    for (queue, limit) in [("few-messages", "messages=100"), ("few-bytes", "kbytes=100")] {
        kafka.queue(queue, 1).await;
        let broker =
            windlass::open(&format!("{}&queue.buffering.max.{limit}", kafka.url(queue))).await.unwrap();
        let messages = (0..1_000).map(|number| format!("{number:02000}"));
        broker.publish_all(queue, messages).try_collect::<()>().await.unwrap();
        assert_eq!(stored(&broker, queue).await, Vec::from_iter(0..1_000));
    }
}
