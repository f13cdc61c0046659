//! Retries through the topic of the group, and in place.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::try_join_all;
use windlass::consumer::RetryPolicy;
use windlass::source::{Nack, Settlement};
use windlass::{Context, HandlerError, QueueConsumer, kafka};

use crate::ack_numbers;
use crate::support::kafka::Kafka;
use crate::support::{Logs, ledger, log_to, receive, until};

#[tokio::test(flavor = "multi_thread")]
async fn a_flood_of_long_delays_holds_up_neither_a_short_one_nor_the_partition() {
    let (kafka, queue, flood) = (Kafka::shared().await, "flood", 12_000);
    let broker = kafka.queue(queue, 1).await;
    kafka.fill(queue, 0..flood + 1, 10).await;
    let (source, mut retries) = (broker.source(queue).await.unwrap(), Vec::new());
    for seconds in (0..flood).map(|_| 3_600).chain([1]) {
        let nack = Nack::retry_after(Duration::from_secs(seconds), "test");
        retries.push(source.nack(receive(&source).await.receipt, nack));
    }
    try_join_all(retries).await.unwrap();
    ack_numbers(&source, [flood]).await;
    source.close().await.unwrap();
    let stats = broker.stats(queue).await.unwrap();
    assert_eq!((stats.ready, stats.delayed), (0, Some(flood)));
}

/// The bench shows the memory.
#[tokio::test(flavor = "multi_thread")]
async fn many_records_that_all_fail_all_return() {
    let (kafka, queue, count) = (Kafka::shared().await, "all-fail", ledger::size(4_000));
    let broker = kafka.queue(queue, 3).await;
    kafka.fill(queue, 0..count, 100).await;
    let returned = Arc::new(Mutex::new(BTreeSet::new()));
    let (seen, handle) =
        (Arc::clone(&returned), |number: u64, _: Context| ready(Ok::<_, HandlerError>(number)));
    let consumer =
        QueueConsumer::new(broker.source(queue).await.unwrap(), handle).on_result(move |result, message| {
            if message.attempt() == 1 {
                return Nack::retry_after(Duration::from_secs(3), "test").into();
            }
            seen.lock().unwrap().insert(*result.as_ref().unwrap());
            Settlement::Ack
        });
    // Each worker waits for its copy, which takes long on a busy machine.
    let consumer = consumer.max_concurrent(128).start().unwrap();
    for wanted in (1..=5).map(|fifths| count * fifths / 5) {
        until("another fifth has returned", async || returned.lock().unwrap().len() as u64 >= wanted).await;
    }
    let stats = consumer.stop().await.stats;
    assert_eq!((stats.retried, stats.acked), (count, count));
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_keep_their_order_through_retries_and_restarts() {
    let (kafka, queue, count, keys) = (Kafka::shared().await, "key-order", 3_000, 20);
    let broker = kafka.queue(queue, 2).await;
    kafka.fill(queue, 0..count, keys).await;
    let handled = Arc::new(Mutex::new(BTreeMap::<u64, Vec<u64>>::new()));
    for part in 1..=3 {
        let seen = Arc::clone(&handled);
        let handle = move |number: u64, context: Context| {
            if number.is_multiple_of(37) && context.attempt() < 3 {
                return ready(Err(HandlerError::failed("busy")));
            }
            seen.lock().unwrap().entry(number % keys).or_default().push(number);
            ready(Ok(()))
        };
        let consumer = QueueConsumer::new(broker.source(queue).await.unwrap(), handle)
            .max_concurrent(16)
            .retry_policy(RetryPolicy::delays([Duration::from_millis(100); 2]));
        let consumer = consumer.ordered_by(kafka::record_key).start().unwrap();
        let done = || handled.lock().unwrap().values().flatten().count() as u64;
        until("a third is handled", async || done() >= count * part / 3).await;
        assert!(consumer.stop().await.error.is_none());
    }
    let expected = (0..keys).map(|key| (key, (key..count).step_by(keys as usize).collect()));
    assert_eq!(*handled.lock().unwrap(), expected.collect());
}

#[tokio::test]
async fn a_delay_above_seven_days_causes_one_warning() {
    let (kafka, queue, logs) = (Kafka::shared().await, "long-delays", Logs::default());
    let (broker, _guard) = (kafka.queue(queue, 1).await, log_to(logs.clone()));
    kafka.fill(queue, 0..3, 1).await;
    let source = broker.source(queue).await.unwrap();
    for (days, warnings) in [(7, 0), (8, 1), (30, 1)] {
        let nack = Nack::retry_after(Duration::from_secs(days * 86_400), "test");
        source.nack(receive(&source).await.receipt, nack).await.unwrap();
        assert_eq!(logs.count("at most 7 days"), warnings, "{days} days: {}", logs.text());
    }
    source.close().await.unwrap();
}
