//! The limits of a stream or a consumer that can end the retries of a message before its policy does.

use std::time::Duration;

use futures::TryStreamExt;
use serde_json::json;
use windlass::consumer::RetryPolicy;
use windlass::dead_letters::DeadLetters;
use windlass::source::{DeadLetter, Nack, Settlement};
use windlass::{Broker, Context, HandlerError, QueueConsumer};

use crate::steps::{group, with_queue, with_stream};
use crate::support::{Logs, bounded, log_to, until, until_some};

const HOUR: Duration = Duration::from_secs(3_600);

async fn fail((): (), _: Context) -> Result<(), HandlerError> {
    Err(HandlerError::failed("no stock"))
}

/// Waits for this number of dead letters of the consumer `billing`, and returns their causes.
async fn causes(broker: &Broker, count: usize) -> Vec<String> {
    let letters = DeadLetters::new(broker, "ORDERS").options(group("billing"));
    let listed = async || Some(letters.list().await.unwrap()).filter(|found| found.len() == count);
    let found = until_some("the dead letters are listed", listed).await;
    found.iter().map(|letter| DeadLetter::of(letter).unwrap().cause.to_string()).collect()
}

#[tokio::test]
async fn the_default_retries_end_before_max_age_deletes_the_message() {
    let (_nats, plain, broker) = with_stream().await;
    // The third retry would be due after 20 s.
    plain.edit_stream("ORDERS", json!({ "max_age": 18_000_000_000_u64, "duplicate_window": 0 })).await;
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    let handle = QueueConsumer::new(source, fail).start().unwrap();
    plain.publish("orders.paid", "null").await;

    assert_eq!(causes(&broker, 1).await, ["would_expire: handler_error: no stock"]);
    handle.stop().await;
}

#[tokio::test]
async fn a_stream_dead_letters_the_retries_and_postponements_that_max_age_would_delete() {
    let (_nats, plain, broker) = with_stream().await;
    plain.edit_stream("ORDERS", json!({ "max_age": HOUR.as_nanos() })).await;
    let mut deliveries = broker.source_with("ORDERS", &group("billing")).await.unwrap().deliveries();
    let mut next = async || {
        plain.publish("orders.paid", "null").await;
        bounded("a message arrives", deliveries.try_next()).await.unwrap().unwrap()
    };

    for (delay, is_in_time) in [(HOUR / 2, true), (HOUR, false)] {
        let policy = RetryPolicy::delays([delay]);
        let settlement = next().await.settle(Err::<(), _>("no stock"), &policy).await.unwrap();
        assert_eq!(matches!(settlement, Settlement::Nack(Nack::Retry { .. })), is_in_time, "{settlement}");
    }
    next().await.nack(Nack::requeue_after(HOUR, "closed")).await.unwrap();

    assert_eq!(causes(&broker, 2).await, ["would_expire: handler_error: no stock", "would_expire: closed"]);
}

#[tokio::test]
async fn a_dropped_delivery_whose_postponement_would_outlast_max_age_is_dead_lettered() {
    let (_nats, plain, broker) = with_stream().await;
    // The second drop postpones a message for 30 s.
    plain.edit_stream("ORDERS", json!({ "max_age": 30_000_000_000_u64, "duplicate_window": 0 })).await;
    let mut deliveries = broker.source_with("ORDERS", &group("billing")).await.unwrap().deliveries();
    plain.publish("orders.paid", "null").await;
    for _ in 0..2 {
        drop(bounded("the message arrives", deliveries.try_next()).await.unwrap().unwrap());
    }

    let cause = causes(&broker, 1).await.remove(0);
    assert!(cause.starts_with("would_expire") && cause.ends_with("without an ack or nack"), "{cause}");
}

#[tokio::test]
async fn a_retry_that_the_ttl_of_its_message_would_delete_is_dead_lettered() {
    let (nats, plain, broker) = with_stream().await;
    if !plain.has_schedules() {
        return crate::support::skip("the server may have no per-message TTL");
    }
    plain.edit_stream("ORDERS", json!({ "allow_msg_ttl": true })).await;
    nats.publish_raw(b"orders.paid", b"Nats-TTL: 30m\r\n", b"null").await;
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    let handle = QueueConsumer::new(source, fail).retry_policy(RetryPolicy::delays([HOUR])).start().unwrap();

    assert_eq!(causes(&broker, 1).await, ["would_expire: handler_error: no stock"]);
    handle.stop().await;
}

#[tokio::test]
async fn only_a_policy_of_the_program_gets_a_warning_about_max_age_and_none_about_max_ack_pending() {
    let (_nats, plain, broker) = with_stream().await;
    plain.edit_stream("ORDERS", json!({ "max_age": HOUR.as_nanos() })).await;
    plain.add_consumer("ORDERS", "billing", json!({ "max_ack_pending": 10 })).await;
    for (policy, warnings) in [(RetryPolicy::default(), 0), (RetryPolicy::forever(), 1)] {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
        QueueConsumer::new(source, fail).retry_policy(policy).start().unwrap().stop().await;
        assert_eq!([logs.count("WARN"), logs.count("retention=3600s")], [warnings; 2], "{}", logs.text());
    }
}

#[tokio::test]
async fn retries_that_fill_max_ack_pending_only_delay_the_other_messages() {
    let (_nats, plain, broker) = with_stream().await;
    plain.add_consumer("ORDERS", "billing", json!({ "max_ack_pending": 5 })).await;
    for _ in 0..10 {
        plain.publish("orders.paid", "null").await;
    }
    let fail_once = async |(): (), context: Context| match context.message().attempt() {
        1 => Err(HandlerError::failed("no stock")),
        _ => Ok(()),
    };
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    let handle = QueueConsumer::new(source, fail_once).start().unwrap();

    until("all are acked", async || handle.stats().acked == 10).await;
    assert_eq!(handle.stats().dead_lettered, 0);
    handle.stop().await;
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn forever_retries_a_message_after_more_than_a_thousand_deliveries() {
    let (_nats, broker) = with_queue().await;
    broker.publish("orders", "null").await.unwrap();
    let attempt = async |(): (), context: Context| Ok::<_, HandlerError>(context.message().attempt());
    let consumer = QueueConsumer::new(broker.source("orders").await.unwrap(), attempt)
        .retry_policy(RetryPolicy::forever())
        .on_result(|result, _| match result {
            Ok(1_010..) => Settlement::Ack,
            _ => Nack::retry_after(Duration::from_millis(1), "no stock").into(),
        });
    let handle = consumer.start().unwrap();

    until("the message has left", async || handle.stats().acked + handle.stats().dead_lettered == 1).await;
    assert_eq!(handle.stats().acked, 1);
    handle.stop().await;
}
