//! An operator edits a consumer or a stream while a source is open.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::StreamExt;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use windlass::codec::Raw;
use windlass::consumer::Progress;
use windlass::dead_letters::DeadLetters;
use windlass::source::{DeadLetter, Health, Nack};
use windlass::{Broker, Context, ErrorKind, HandlerError, MessageSource, QueueConsumer};

use crate::steps::{ack_next, ack_when_ready, assert_error, group, nack_next, with_queue, with_stream};
use crate::support::nats::Plain;
use crate::support::{Logs, bounded, log_to, receive, until};

const SECOND: u64 = 1_000_000_000;

async fn edit(plain: &Plain, settings: Value) {
    plain.add_consumer("ORDERS", "billing", settings).await;
}

async fn open(broker: &Broker) -> Arc<dyn MessageSource> {
    broker.source_with("ORDERS", &group("billing")).await.unwrap()
}

async fn until_not_ready(source: &Arc<dyn MessageSource>, part: &str) {
    until(part, async || matches!(source.health(), Health::NotReady { reason } if reason.contains(part)))
        .await;
}

#[tokio::test]
async fn lower_limits_for_requests_cause_no_error() {
    let (_nats, plain, broker) = with_stream().await;
    let source = open(&broker).await;
    for limit in
        [json!({ "max_batch": 1 }), json!({ "max_bytes": 200 }), json!({ "max_expires": SECOND / 20 })]
    {
        edit(&plain, limit).await;
        for _ in 0..10 {
            plain.publish("orders.paid", "lamp").await;
        }
        let mut count = 0;
        while count < 10 {
            for delivery in bounded("a batch", source.receive_batch(10)).await.unwrap() {
                source.ack(delivery.receipt).await.unwrap();
                count += 1;
            }
        }
    }
}

#[tokio::test]
async fn a_running_handler_keeps_its_message_when_the_lease_becomes_shorter() {
    let (_nats, plain, broker) = with_stream().await;
    edit(&plain, json!({ "ack_wait": 3_600 * SECOND })).await;
    let (source, calls, end) = (open(&broker).await, Arc::new(AtomicUsize::new(0)), CancellationToken::new());
    let (counted, ended) = (Arc::clone(&calls), end.clone());
    let handle = move |_: Bytes, _: Context| {
        counted.fetch_add(1, Ordering::Relaxed);
        let ended = ended.clone();
        async move {
            ended.cancelled().await;
            Ok::<_, HandlerError>(())
        }
    };
    let consumer =
        QueueConsumer::with_codec(Arc::clone(&source), Raw, handle).max_concurrent(4).start().unwrap();
    let renewals = plain.client.subscribe("$JS.ACK.ORDERS.billing.1.1.>").await.unwrap();
    plain.publish("orders.paid", "lamp").await;
    until("the handler runs", async || calls.load(Ordering::Relaxed) == 1).await;
    edit(&plain, json!({ "ack_wait": 7 * SECOND })).await;
    bounded("more than one lease passes", renewals.take(5).count()).await;
    assert_eq!(source.capabilities().lease, Some(Duration::from_secs(7)));
    assert_eq!(plain.consumer("ORDERS", "billing").await["delivered"]["consumer_seq"], 1);
    end.cancel();
    assert_eq!((consumer.stop().await.stats.acked, calls.load(Ordering::Relaxed)), (1, 1));
}

#[tokio::test]
async fn a_longer_lease_applies_to_an_open_source_and_to_its_redrive_queue() {
    let (_nats, plain, broker) = with_stream().await;
    let source = open(&broker).await;
    plain.publish("orders.paid", "lamp").await;
    let _held = receive(&source).await;
    edit(&plain, json!({ "ack_wait": 600 * SECOND })).await;
    until("the lease follows", async || source.capabilities().lease == Some(Duration::from_secs(600))).await;
    until("the redrive queue follows", async || {
        plain.consumer("ORDERS@billing", "windlass").await["config"]["ack_wait"] == 600 * SECOND
    })
    .await;
}

#[tokio::test]
async fn a_new_max_deliver_drops_no_message_and_stops_the_fetching_until_it_is_removed() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (_nats, plain, broker) = with_stream().await;
    let source = open(&broker).await;
    for body in ["retried", "requeued"] {
        plain.publish("orders.paid", body).await;
    }
    let (retried, requeued) = (receive(&source).await, receive(&source).await);
    edit(&plain, json!({ "max_deliver": 1 })).await;
    source.nack(retried.receipt, Nack::retry("test")).await.unwrap();
    assert_eq!(nack_next(&source, Nack::retry("test")).await.attempt(), 2);
    assert_eq!(ack_next(&source).await.body(), "retried");

    source.nack(requeued.receipt, Nack::requeue_now("test")).await.unwrap();
    let letters = DeadLetters::new(&broker, "ORDERS").options(group("billing")).list().await.unwrap();
    assert_eq!((letters.len(), &letters[0].body()[..]), (1, &b"requeued"[..]));
    assert_eq!(DeadLetter::of(&letters[0]).unwrap().cause.code(), "max_deliver");
    let [warning] = &logs.dead_letters()[..] else { panic!("{}", logs.text()) };
    assert!(warning.contains("attempt=1 cause=max_deliver: "), "{warning}");

    let refused = bounded("the error", source.receive()).await;
    assert!(assert_error(refused, ErrorKind::Unsupported, "set `max_deliver` to -1").is_transient());
    until_not_ready(&source, "`max_deliver`").await;
    plain.publish("orders.paid", "later").await;
    edit(&plain, json!({})).await;
    assert_eq!(ack_when_ready(&source).await.body(), "later");
}

#[tokio::test]
async fn a_message_without_its_body_reaches_no_handler() {
    let (_nats, plain, broker) = with_stream().await;
    let source = open(&broker).await;
    edit(&plain, json!({ "headers_only": true })).await;
    plain.publish("orders.paid", "lamp").await;
    assert_error(bounded("the error", source.receive()).await, ErrorKind::Unsupported, "`headers_only`");
    edit(&plain, json!({})).await;
    assert_eq!(ack_when_ready(&source).await.body(), "lamp");
}

#[tokio::test]
async fn a_queue_whose_filter_is_changed_says_so() {
    let (nats, broker) = with_queue().await;
    let (plain, source) = (nats.plain().await, broker.source("orders").await.unwrap());
    broker.publish("orders", "lamp").await.unwrap();
    let _held = receive(&source).await;
    plain.add_consumer("orders", "windlass", json!({ "filter_subject": "windlass.orders.other" })).await;
    until_not_ready(&source, "`filter_subject` to `windlass.orders`").await;
}

#[tokio::test]
async fn changes_that_can_cost_messages_are_logged_once_and_the_source_goes_on() {
    let (_nats, plain, broker) = with_stream().await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let source = open(&broker).await;
    for _ in 0..5 {
        plain.publish("orders.paid", "lamp").await;
    }
    edit(&plain, json!({ "max_batch": 1 })).await;
    let _held = receive(&source).await;
    let changed =
        json!({ "max_batch": 1, "inactive_threshold": 3_600 * SECOND, "filter_subject": "orders.paid" });
    edit(&plain, changed).await;
    plain.edit_stream("ORDERS", json!({ "max_msgs": 100 })).await;
    for _ in 0..200 {
        plain.publish("orders.paid", "lamp").await;
    }
    plain.edit_stream("ORDERS@billing~dlq", json!({ "sealed": true })).await;
    broker.delete_queue("ORDERS@billing").await.unwrap();
    let expected = [
        "`inactive_threshold`",
        "had its filters changed",
        "is at or near its limits",
        "is sealed",
        "a redrive may fail",
    ];
    until("all are logged", async || expected.iter().all(|part| logs.text().contains(part))).await;
    ack_when_ready(&source).await;
    assert_eq!(expected.map(|part| logs.text().matches(part).count()), [1; 5], "{}", logs.text());
}

#[tokio::test]
async fn no_dead_letter_goes_to_a_queue_that_has_begun_to_delete_them() {
    let (nats, broker) = with_queue().await;
    let (plain, logs) = (nats.plain().await, Logs::default());
    let _guard = log_to(logs.clone());
    let source = broker.source("orders").await.unwrap();
    plain.edit_stream("orders~dlq", json!({ "max_msgs": 10, "discard": "old" })).await;
    broker.publish("orders", "lamp").await.unwrap();
    let held = receive(&source).await;
    until("a check finds it", async || logs.text().contains("dead-lettering will fail")).await;
    assert_error(
        source.nack(held.receipt, Nack::dead_letter("test")).await,
        ErrorKind::Unsupported,
        "its limits",
    );
    assert_eq!((plain.count("orders").await, plain.count("orders~dlq").await), (1, 0));
}

/// Starts a consumer, and waits until it reports a stall.
async fn assert_stalls(broker: &Broker, part: &str) {
    let handle = async |_: Bytes, _: Context| Ok::<_, HandlerError>(());
    let consumer = QueueConsumer::with_codec(open(broker).await, Raw, handle).start().unwrap();
    until(
        part,
        async || matches!(consumer.progress(), Progress::Stalled(stall) if stall.detail.contains(part)),
    )
    .await;
    assert_eq!(consumer.stop().await.stats.acked, 0);
}

#[tokio::test]
async fn a_paused_consumer_is_a_stall() {
    let (_nats, plain, broker) = with_stream().await;
    if !plain.client.is_server_compatible(2, 11, 0) {
        return crate::support::skip("the server cannot pause a consumer");
    }
    plain.call("CONSUMER.PAUSE.ORDERS.billing", json!({ "pause_until": "2100-01-01T00:00:00Z" })).await;
    plain.publish("orders.paid", "lamp").await;
    assert_stalls(&broker, "`nats consumer resume`").await;
}

#[tokio::test]
async fn a_consumer_whose_retries_fill_max_ack_pending_is_a_stall() {
    let (_nats, plain, broker) = with_stream().await;
    edit(&plain, json!({ "max_ack_pending": 1 })).await;
    for body in ["waits for its retry", "waits for a place"] {
        plain.publish("orders.paid", body).await;
    }
    let source = open(&broker).await;
    nack_next(&source, Nack::retry_after(Duration::from_secs(3_600), "test")).await;
    source.close().await.unwrap();
    assert_stalls(&broker, "raise its `max_ack_pending`").await;
}
