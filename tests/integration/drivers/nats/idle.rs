//! Idle sources: their cost, and the messages that end their wait.

use std::sync::Arc;
use std::time::Duration;

use futures::{FutureExt, StreamExt};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use windlass::clock::{Clock, SystemClock};
use windlass::dead_letters::DeadLetters;
use windlass::source::{Delivery, Nack, Prefetch};
use windlass::{ErrorKind, MessageSource};

use crate::steps::{ack_next, group, nack_next, with_queue, with_stream};
use crate::support::nats::Plain;
use crate::support::{Logs, bounded, log_to, receive, until};

/// Starts a `receive`, and waits until the source sends a request that takes no message.
async fn start_waiting(plain: &Plain, source: &Arc<dyn MessageSource>) -> JoinHandle<Delivery> {
    let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{}.*", source.queue_name());
    let (mut requests, source) = (plain.client.subscribe(subject).await.unwrap(), Arc::clone(source));
    plain.call("INFO", Value::Null).await;
    let receiving = tokio::spawn(async move { receive(&source).await });
    let is_long = |body: &[u8]| serde_json::from_slice::<Value>(body).unwrap()["max_bytes"] == 1;
    bounded("the source waits", async { while !is_long(&requests.next().await.unwrap().payload) {} }).await;
    receiving
}

#[tokio::test]
async fn an_idle_source_is_silent_and_outlasts_the_limit_for_a_reply() {
    let (_nats, plain, broker) = with_stream().await;
    broker.create_queue("own").await.unwrap();
    let cases = [("own", "windlass"), ("ORDERS", "billing")].map(async |(queue, name)| {
        let (source, start) = (broker.source_with(queue, &group(name)).await.unwrap(), SystemClock.now());
        let receiving = start_waiting(&plain, &source).await;
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{queue}.*");
        let mut requests = plain.client.subscribe(subject).await.unwrap();
        let replies = plain.client.subscribe("_INBOX.>").await.unwrap();
        // Each source gets one for each of its streams, every 3 s.
        let heartbeats = replies
            .filter(|reply| std::future::ready(reply.status.is_some_and(|status| status.as_u16() == 100)));
        bounded("three rounds of heartbeats", heartbeats.take(9).count()).await;
        let count = std::iter::from_fn(|| requests.next().now_or_never()).count() as u64;
        assert!(count <= (SystemClock.now() - start).as_secs() / 15, "{queue}: {count} requests");
        assert!(!receiving.is_finished());
    });
    futures::future::join_all(cases).await;
}

#[tokio::test]
async fn waiting_delays_no_message_and_costs_no_attempt() {
    let (_nats, plain, broker) = with_stream().await;
    let open = async || broker.source_with("ORDERS", &group("billing")).await.unwrap();
    until("no step waits for the end of a request", async || {
        let (source, other, start) = (open().await, open().await, SystemClock.now());
        let receiving = start_waiting(&plain, &source).await;
        plain.publish("orders.paid", "lamp").await;
        let first = receiving.await.unwrap();
        source.release().await.unwrap();

        let receiving = start_waiting(&plain, &other).await;
        source.nack(first.receipt, Nack::retry_after(Duration::from_millis(50), "test")).await.unwrap();
        let second = receiving.await.unwrap();
        other.nack(second.receipt, Nack::dead_letter("test")).await.unwrap();
        other.close().await.unwrap();

        let receiving = start_waiting(&plain, &source).await;
        DeadLetters::new(&broker, "ORDERS").options(group("billing")).redrive().await.unwrap();
        let third = receiving.await.unwrap();
        source.ack(third.receipt).await.unwrap();
        source.close().await.unwrap();
        assert_eq!(
            [first.message, second.message, third.message].map(|message| message.attempt()),
            [1, 2, 1]
        );
        SystemClock.now() - start < Duration::from_secs(20)
    })
    .await;
}

#[tokio::test]
async fn an_idle_source_without_a_receiver_takes_no_message_and_stops_at_once() {
    let (nats, broker) = with_queue().await;
    let plain = nats.plain().await;
    let sources = [broker.source("orders").await.unwrap(), broker.source("orders").await.unwrap()];
    for source in &sources {
        let receiving = start_waiting(&plain, source).await;
        receiving.abort();
        receiving.await.unwrap_err();
    }
    // A release fails after 20 s, and closing after 4 s.
    sources[0].release().await.unwrap();
    broker.publish("orders", "lamp").await.unwrap();
    sources[1].close().await.unwrap();
    assert_eq!(ack_next(&sources[0]).await.attempt(), 1);
}

#[tokio::test]
async fn an_idle_source_notices_a_deleted_consumer() {
    let (_nats, plain, broker) = with_stream().await;
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    start_waiting(&plain, &source).await.abort();
    plain.call("CONSUMER.DELETE.ORDERS.billing", Value::Null).await;
    assert_eq!(bounded("the error", source.receive()).await.unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn the_messages_of_a_crashed_consumer_reach_an_idle_ordered_source_in_order() {
    let (_nats, plain, broker) = with_stream().await;
    plain.add_consumer("ORDERS", "short", json!({ "ack_wait": 2_000_000_000 })).await;
    let source = broker.source_with("ORDERS", &group("short")).await.unwrap();
    source.set_prefetch(Prefetch::default().with_ordered(true));
    let bodies = ["a", "b", "c", "d"];
    for body in bodies {
        plain.publish("orders.paid", body).await;
    }
    let mut lost = plain.client.subscribe("crashed").await.unwrap();
    plain
        .client
        .publish_with_reply("$JS.API.CONSUMER.MSG.NEXT.ORDERS.short", "crashed", "4".into())
        .await
        .unwrap();
    bounded("the messages are in flight", lost.by_ref().take(4).count()).await;
    for body in bodies {
        assert_eq!(ack_next(&source).await.body(), body);
    }
}

/// The server moves a redelivery for which a request has no room behind the others.
#[tokio::test]
async fn large_requeued_messages_reach_an_ordered_source_in_order() {
    let (_nats, broker) = with_queue().await;
    for number in 0..6 {
        broker.publish("orders", vec![number; 300_000]).await.unwrap();
    }
    let open = async || {
        let source = broker.source("orders").await.unwrap();
        source.set_prefetch(Prefetch::default().with_ordered(true));
        source
    };
    let (stopped, mut in_flight) = (open().await, Vec::new());
    for _ in 0..6 {
        in_flight.push(receive(&stopped).await.receipt);
    }
    stopped.release_with(in_flight).await.unwrap();
    stopped.close().await.unwrap();
    let restarted = open().await;
    for number in 0..6 {
        assert_eq!(ack_next(&restarted).await.body()[0], number);
    }
}

#[tokio::test]
async fn an_ordered_source_waits_long_if_no_message_can_return() {
    let (nats, broker) = with_queue().await;
    let source = broker.source("orders").await.unwrap();
    source.set_prefetch(Prefetch::default().with_ordered(true));
    start_waiting(&nats.plain().await, &source).await.abort();
}

/// The server skips a message of such a consumer if a request has no room for it.
#[tokio::test]
async fn a_consumer_of_the_last_message_per_subject_loses_none() {
    let (_nats, plain, broker) = with_stream().await;
    for number in 0..24 {
        plain.publish(&format!("orders.{}", number % 12), format!("{number:01000}")).await;
    }
    for (name, max_ack_pending, bytes) in [("full", 1, 1 << 20), ("small", 1_000, 1_500)] {
        let config = json!({ "deliver_policy": "last_per_subject", "filter_subject": "orders.*", "max_ack_pending": max_ack_pending });
        plain.add_consumer("ORDERS", name, config).await;
        let source = broker.source_with("ORDERS", &group(name)).await.unwrap();
        source.set_prefetch(Prefetch::default().with_bytes(bytes));
        let mut requests =
            plain.client.subscribe(format!("$JS.API.CONSUMER.MSG.NEXT.ORDERS.{name}")).await.unwrap();
        plain.call("INFO", Value::Null).await;
        let mut delivery = receive(&source).await;
        for number in 12..24 {
            assert_eq!(*delivery.message.body(), format!("{number:01000}"), "{name}");
            if number == 23 {
                break;
            }
            let ack = async {
                if (name, number) == ("full", 12) {
                    bounded("the source waits", requests.by_ref().take(3).count()).await;
                }
                source.ack(delivery.receipt).await.unwrap();
            };
            delivery = tokio::join!(receive(&source), ack).0;
        }
    }
}

/// The server would drop a long request silently while other clients have all places.
#[tokio::test]
async fn a_consumer_with_few_places_for_requests_gets_only_short_ones() {
    let (_nats, plain, broker) = with_stream().await;
    plain.add_consumer("ORDERS", "few", json!({ "max_waiting": 1 })).await;
    let source = broker.source_with("ORDERS", &group("few")).await.unwrap();
    let requests = plain.client.subscribe("$JS.API.CONSUMER.MSG.NEXT.ORDERS.few").await.unwrap();
    let requests = tokio::select! {
        received = source.receive() => panic!("{received:?}"),
        requests = bounded("three requests", requests.take(3).collect::<Vec<_>>()) => requests,
    };
    for request in requests {
        assert_eq!(serde_json::from_slice::<Value>(&request.payload).unwrap()["no_wait"], true);
    }
}

#[tokio::test]
async fn a_stop_after_a_retry_does_not_warn_about_the_order_of_an_empty_queue() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (nats, broker) = with_queue().await;
    broker.publish("orders", "{}").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    source.set_prefetch(Prefetch::default().with_ordered(true));
    nack_next(&source, Nack::retry("test")).await;
    let retried = receive(&source).await;
    let plain = nats.plain().await;
    let requests = plain.client.subscribe("$JS.API.CONSUMER.MSG.NEXT.orders.*").await.unwrap();
    tokio::select! {
        delivery = receive(&source) => panic!("the queue has only one message: {delivery:?}"),
        // The second request shows that the first one has found nothing.
        _ = requests.take(2).count() => {}
    }
    source.release_with(vec![retried.receipt]).await.unwrap();
    source.close().await.unwrap();
    assert_eq!(logs.count("may be redelivered out of order"), 0, "{}", logs.text());
}
