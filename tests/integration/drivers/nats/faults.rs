//! A network that is slow, silent or cut.

use std::time::Duration;

use futures::StreamExt;
use futures::future::try_join_all;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use windlass::connection::{ConnectionEvent, Settings};
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;
use windlass::{Broker, Connector, ErrorKind};

use crate::steps::{ack_next, assert_error, fill, group, with_queue, with_stream};
use crate::support::ledger::Ledger;
use crate::support::nats::Nats;
use crate::support::{Direction, Proxy, bounded, receive, until, until_some};

fn url(proxy: &Proxy) -> String {
    format!("nats://127.0.0.1:{}", proxy.port())
}

async fn through(proxy: &Proxy) -> Broker {
    windlass::open(&url(proxy)).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_distant_server_gets_few_requests() {
    let (nats, near) = with_queue().await;
    let proxy = Proxy::start(nats.server.port());
    for direction in [Direction::ToBroker, Direction::ToClient] {
        proxy.delay(direction, Duration::from_millis(10));
    }
    let (broker, ledger) = (through(&proxy).await, Ledger::default());
    fill(&near, "orders", 2_000).await;
    assert_eq!(broker.browse("orders", 2_000).await.unwrap().len(), 2_000);
    let consumer = ledger.consume(&broker, "orders").await;
    ledger.check("20 ms away", &near, "orders", &(0..2_000).collect()).await;
    consumer.stop().await;
    let requests = proxy.counts().requests;
    println!("{requests} requests for browsing and consuming 2,000 messages");
    assert!(requests < 1_000);
}

#[tokio::test]
async fn a_delivery_is_settled_over_a_new_connection() {
    let (nats, near) = with_queue().await;
    let proxy = Proxy::start(nats.server.port());
    let (source, plain) = (through(&proxy).await.source("orders").await.unwrap(), nats.plain().await);
    near.publish("orders", "").await.unwrap();
    let delivery = receive(&source).await;
    source.release().await.unwrap();
    proxy.cut().await;
    source.nack(delivery.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!(DeadLetters::new(&near, "orders").count().await.unwrap(), 1);
    until("the message is deleted", async || plain.count("orders").await == 0).await;
}

/// The server confirms such a renewal like any other, so only its time shows that it came too late.
#[tokio::test]
async fn a_renewal_that_arrives_after_the_message_was_delivered_again_is_stale() {
    let nats = Nats::start().await;
    let near = windlass::open(&format!("{}?lease_ms=3000", nats.url())).await.unwrap();
    near.create_queue("orders").await.unwrap();
    near.publish("orders", "").await.unwrap();
    let proxy = Proxy::start(nats.server.port());
    let source = through(&proxy).await.source("orders").await.unwrap();
    let delivery = receive(&source).await;
    source.release().await.unwrap();
    proxy.stall(Direction::ToBroker, true);
    let (renewed, _other) = tokio::join!(source.extend(&delivery.receipt), async {
        let other = near.source("orders").await.unwrap();
        assert_eq!(receive(&other).await.message.attempt(), 2);
        proxy.stall(Direction::ToBroker, false);
        other
    });
    assert_eq!(renewed.unwrap_err().kind(), ErrorKind::Stale);
}

/// A new consumer stands for one that has lost its latest changes in a crash.
#[tokio::test]
async fn a_delivery_that_the_server_has_forgotten_is_not_acked() {
    let (nats, plain, _near) = with_stream().await;
    let proxy = Proxy::start(nats.server.port());
    let source = through(&proxy).await.source_with("ORDERS", &group("billing")).await.unwrap();
    for body in ["a", "b"] {
        plain.publish("orders.paid", body).await;
    }
    let (_a, b) = (receive(&source).await, receive(&source).await);
    source.release().await.unwrap();
    plain.call("CONSUMER.DELETE.ORDERS.billing", Value::Null).await;
    plain.add_consumer("ORDERS", "billing", json!({})).await;
    proxy.cut().await;
    let error = source.ack(b.receipt).await.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Stale | ErrorKind::Disconnected), "{error}");
    for body in ["a", "b"] {
        assert_eq!(ack_next(&source).await.body(), body);
    }
}

#[tokio::test]
async fn a_silent_connection_is_reported_and_replaced() {
    let (nats, near) = with_queue().await;
    let (proxy, (report, mut events)) = (Proxy::start(nats.server.port()), mpsc::unbounded_channel());
    let settings = Settings::new(format!("{}?publish_timeout_ms=2000", url(&proxy)));
    let broker =
        Connector::new(settings).on_event(move |event| drop(report.send(event))).connect().await.unwrap();
    let mut next = async || bounded("an event", events.recv()).await.unwrap();
    assert!(matches!(next().await, ConnectionEvent::Connected { .. }));

    proxy.swallow(Direction::ToClient, true);
    assert_error(
        broker.publish("orders", "unconfirmed").await,
        ErrorKind::Unconfirmed,
        "timed out waiting for the broker",
    );
    assert!(next().await.to_string().contains("did not respond to a ping"));
    proxy.swallow(Direction::ToClient, false);
    until("publishing works", async || broker.publish("orders", "confirmed").await.is_ok()).await;
    assert!(matches!(next().await, ConnectionEvent::Connected { .. }));
    assert_eq!(ack_next(&near.source("orders").await.unwrap()).await.body(), "unconfirmed");
}

#[tokio::test]
async fn a_message_is_not_sent_while_the_server_is_down() {
    let (nats, near) = with_queue().await;
    let (report, mut events) = mpsc::unbounded_channel();
    let settings = Settings::new(format!("{}?publish_timeout_ms=500", nats.url()));
    let connector = Connector::new(settings).on_event(move |event| drop(report.send(event)));
    let broker = connector.connect().await.unwrap();
    nats.server.kill();
    while !matches!(bounded("an event", events.recv()).await.unwrap(), ConnectionEvent::Lost { .. }) {}
    assert_error(broker.publish("orders", "").await, ErrorKind::Disconnected, &nats.address());
    nats.server.restart().await;
    until("the client is back", async || broker.stats("orders").await.is_ok()).await;
    until("the queue is empty", async || near.stats("orders").await.is_ok_and(|stats| stats.ready == 0))
        .await;
}

#[tokio::test]
async fn closing_ends_all_connections() {
    let (nats, _near) = with_queue().await;
    let proxy = Proxy::start(nats.server.port());
    let broker = through(&proxy).await;
    let _source = broker.source("orders").await.unwrap();
    assert_error(broker.source("missing").await, ErrorKind::NotFound, "missing");
    bounded("two connections are left", proxy.until(|counts| counts.open() == 2)).await;
    broker.close().await.unwrap();
    bounded("no connection is left", proxy.until(|counts| counts.open() == 0)).await;
}

#[tokio::test]
async fn an_ack_from_before_a_deletion_leaves_the_new_queue_alone() {
    let (_nats, broker) = with_queue().await;
    broker.publish("orders", "old").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let old = receive(&source).await;
    broker.delete_queue("orders").await.unwrap();
    until("the source notices", async || source.receive().await.is_err()).await;
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "new").await.unwrap();
    let new = until_some("the new message arrives", async || source.receive().await.ok()).await;
    assert_eq!(source.ack(old.receipt).await.unwrap_err().kind(), ErrorKind::Stale);
    source.nack(new.receipt, Nack::requeue_now("test")).await.unwrap();
    assert_eq!(ack_next(&source).await.body(), "new");
}

/// The test answers for a JetStream whose stream exists, and takes no messages yet.
#[tokio::test]
async fn messages_wait_for_a_leader_in_their_order() {
    let nats = Nats::start().await;
    let plain = nats.plain().await;
    let mut questions = plain.client.subscribe("far.STREAM.INFO.orders").await.unwrap();
    plain.call("INFO", Value::Null).await;
    let url = format!("{}?api_prefix=far&publish_timeout_ms=60000", nats.url());
    let (broker, near) = (windlass::open(&url).await.unwrap(), nats.broker().await);
    let publish = |numbers: std::ops::Range<u8>| {
        try_join_all(numbers.map(|number| broker.publish("orders", vec![number])))
    };
    let elect = async {
        let info = json!({ "config": { "name": "orders", "subjects": ["windlass.orders"] } }).to_string();
        for _ in 0..20 {
            let question = bounded("a message is refused", questions.next()).await.unwrap();
            plain.client.publish(question.reply.unwrap(), info.clone().into()).await.unwrap();
        }
        near.create_queue("orders").await?;
        publish(20..30).await
    };
    tokio::try_join!(publish(0..20), elect).unwrap();
    let stored = near.browse("orders", 100).await.unwrap();
    assert_eq!(Vec::from_iter(stored.iter().map(|message| message.body()[0])), Vec::from_iter(0..30));
}

#[tokio::test]
async fn a_message_that_has_found_no_leader_in_time_is_refused() {
    let (nats, _near) = with_queue().await;
    let url = format!("{}?domain=far&publish_timeout_ms=1000&startup_timeout_ms=3000", nats.url());
    let broker = windlass::open(&url).await.unwrap();
    // The time can also end while the message is in flight.
    let refused = until_some("the outcome is known", async || {
        Some(broker.publish("remote", "").await)
            .filter(|result| result.as_ref().unwrap_err().kind() != ErrorKind::Unconfirmed)
    });
    assert!(assert_error(refused.await, ErrorKind::Refused, "disabled or unreachable").is_transient());
}
