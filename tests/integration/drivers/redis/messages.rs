//! Messages of other programs, and late settlements.

use std::time::Duration;

use redis::streams::StreamRangeReply;
use windlass::dead_letters::DeadLetters;
use windlass::redis::Redis;
use windlass::source::{DeadLetter, Delivery, Nack, Prefetch};
use windlass::{Broker, ErrorKind, Message};

use crate::support::{Server, bounded, receive, until};
use crate::{end_leases, plain, run, url, with_queue};

#[tokio::test]
async fn a_plain_entry_with_a_body_is_a_message() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    let id: String = run(&redis, "XADD orders * tenant acme body lamp").await;
    let source = broker.source("orders").await.unwrap();

    let delivery = receive(&source).await;
    assert_eq!((delivery.message.id(), &delivery.message.body()[..]), (id.as_str(), &b"lamp"[..]));
    bounded("a requeue", source.nack(delivery.receipt, Nack::requeue_now("test"))).await.unwrap();
    let delivery = receive(&source).await;
    assert_eq!((delivery.message.id(), delivery.message.attempt()), (id.as_str(), 1));
    assert_eq!(delivery.message.unsettled_deliveries(), 0);
    bounded("a retry", source.nack(delivery.receipt, Nack::retry("test"))).await.unwrap();
    let delivery = receive(&source).await;
    assert_eq!((delivery.message.id(), delivery.message.attempt()), (id.as_str(), 2));
    bounded("a dead letter", source.nack(delivery.receipt, Nack::dead_letter("test"))).await.unwrap();

    let letters: StreamRangeReply = run(&redis, "XRANGE {orders}.dlq - +").await;
    let letter = &letters.ids[0];
    let fields = ["id", "body", "tenant", "attempt"].map(|name| letter.get::<String>(name).unwrap());
    assert_eq!(fields, [id.as_str(), "lamp", "acme", "1"]);
}

#[tokio::test]
async fn an_entry_with_invalid_properties_is_dead_lettered() {
    let (server, broker) = with_queue().await;
    run::<String>(&plain(&server).await, "XADD orders * body lamp properties {").await;
    run::<String>(&plain(&server).await, "XADD orders * body next").await;
    let source = broker.source("orders").await.unwrap();
    assert_eq!(receive(&source).await.message.body(), "next");
    until("the message is dead-lettered", async || broker.stats("orders.dlq").await.unwrap().ready == 1)
        .await;
    let letter = broker.browse("orders.dlq", 1).await.unwrap().remove(0);
    assert_eq!(DeadLetter::of(&letter).unwrap().cause.code(), "invalid_properties");
}

/// Ends the lease on the server only, and receives the message from another source.
async fn expire(server: &Server, broker: &Broker) -> Delivery {
    end_leases(server).await;
    let other = broker.source("orders").await.unwrap();
    let delivery = receive(&other).await;
    assert_eq!((delivery.message.attempt(), delivery.message.unsettled_deliveries()), (1, 1));
    // Dropping the source would requeue the message.
    std::mem::forget(other);
    delivery
}

#[tokio::test]
async fn a_late_action_changes_nothing() {
    for action in ["ack", "retry", "dead-letter", "requeue", "extend"] {
        let (server, broker) = with_queue().await;
        let source = broker.source("orders").await.unwrap();
        broker.publish("orders", "lamp").await.unwrap();
        let late = receive(&source).await;
        let _current = expire(&server, &broker).await;
        let before = broker.stats("orders").await.unwrap();
        let settled = match action {
            "ack" => source.ack(late.receipt),
            "retry" => source.nack(late.receipt, Nack::retry_after(Duration::from_secs(9), "test")),
            "dead-letter" => source.nack(late.receipt, Nack::dead_letter("test")),
            "requeue" => source.nack(late.receipt, Nack::requeue_now("test")),
            _ => source.extend(&late.receipt),
        };
        let error = bounded(action, settled).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Stale, "{action}: {error}");
        assert_eq!(broker.stats("orders").await.unwrap(), before, "{action}");
        assert_eq!(before.in_flight, Some(1));
        assert_eq!(broker.stats("orders.dlq").await.unwrap().ready, 0, "{action}");
    }
}

#[tokio::test]
async fn a_delivery_keeps_the_lease_of_its_source() {
    let (server, broker) = with_queue().await;
    let source = async |lease| {
        let broker = Redis::new(url(&server)).lease(lease).connect().await.unwrap();
        broker.source("orders").await.unwrap()
    };
    let (patient, hasty) = (source(Duration::MAX).await, source(Duration::from_secs(1)).await);
    broker.publish("orders", "a").await.unwrap();
    let held = receive(&patient).await;
    broker.publish("orders", "b").await.unwrap();
    // Both messages stay unsettled for more than 1 s, and only one returns.
    for unsettled in 0..3 {
        let message = receive(&hasty).await.message;
        assert_eq!(message.body(), "b");
        assert!(message.unsettled_deliveries() >= unsettled);
    }
    bounded("an ack", patient.ack(held.receipt)).await.unwrap();
}

#[tokio::test]
async fn a_stale_ack_does_not_affect_the_others_in_its_batch() {
    let (server, broker) = with_queue().await;
    let source = broker.source("orders").await.unwrap();
    for body in ["a", "b", "c"] {
        broker.publish("orders", body).await.unwrap();
    }
    let (a, b, c) = (receive(&source).await, receive(&source).await, receive(&source).await);
    let pending: Vec<(String, String, u64, u64)> =
        run(&plain(&server).await, "XPENDING orders windlass - + 10").await;
    for end in ["XACK orders windlass", "XDEL orders"] {
        assert_eq!(run::<u32>(&plain(&server).await, &format!("{end} {}", pending[1].0)).await, 1);
    }
    // The first ack is sent at once, and the others together.
    let acks = [a, b, c].map(|delivery| source.ack(delivery.receipt));
    let results = bounded("acks", futures::future::join_all(acks)).await;
    let kinds: Vec<_> = results.into_iter().map(|result| result.map_err(|error| error.kind())).collect();
    assert_eq!(kinds, [Ok(()), Err(ErrorKind::Stale), Ok(())]);
    assert_eq!(broker.stats("orders").await.unwrap().in_flight, Some(0));
}

#[tokio::test]
async fn equal_messages_with_a_delay_are_two_messages() {
    let (_server, broker) = with_queue().await;
    let message = Message::new("{}").with_id("a");
    for _ in 0..2 {
        broker.publish_after("orders", message.clone(), Duration::from_secs(1)).await.unwrap();
    }
    let source = broker.source("orders").await.unwrap();
    for _ in 0..2 {
        assert_eq!(receive(&source).await.message.id(), "a");
    }
}

/// Redis has no way to return a message to its place, so requeued messages move to the end.
#[tokio::test]
async fn a_slow_purge_finds_every_match() {
    let (server, _) = with_queue().await;
    let broker = Redis::new(url(&server)).lease(Duration::from_secs(12)).connect().await.unwrap();
    let letters = DeadLetters::new(&broker, "orders").rate(15);
    for number in 0..1_700 {
        let id = format!("letter-{number}");
        broker.publish("orders.dlq", Message::new("{}").with_id(id)).await.unwrap();
    }
    let summary = letters.ids((1_500..1_700).map(|number| format!("letter-{number}"))).purge().await.unwrap();
    assert_eq!((summary.done, summary.kept), (200, 1_500), "{summary:?}");
    assert_eq!(broker.stats("orders.dlq").await.unwrap().ready, 1_500);
}

#[tokio::test]
async fn a_fetch_moves_as_many_due_messages_as_it_has_room_for() {
    for (max_bytes, expected) in [(usize::MAX, 500..=500), (150_000, 101..=150)] {
        let (server, broker) = with_queue().await;
        for number in 0..700 {
            let message = Message::new(vec![0; 1_000]).with_id(number.to_string());
            broker.publish_after("orders", message, Duration::from_millis(1)).await.unwrap();
        }
        until("all are due", async || broker.stats("orders").await.unwrap().ready == 700).await;
        let source = broker.source("orders").await.unwrap();
        source.set_prefetch(Prefetch::default().with_messages(500).with_bytes(max_bytes));

        let batch = bounded("a batch arrives", source.receive_batch(500)).await.unwrap();
        assert!(expected.contains(&batch.len()), "{}", batch.len());
        assert!(
            batch.iter().enumerate().all(|(number, delivery)| delivery.message.id() == number.to_string())
        );
        assert!(run::<u32>(&plain(&server).await, "ZCARD {orders}.delayed").await >= 200);
    }
}
