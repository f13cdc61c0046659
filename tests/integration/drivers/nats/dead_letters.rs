//! Dead letters, and the commands for them.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use windlass::codec::Raw;
use windlass::consumer::RetryPolicy;
use windlass::dead_letters::DeadLetters;
use windlass::source::{DeadLetter, Health, Nack};
use windlass::{Context, ErrorKind, HandlerError, Message, QueueConsumer};

use crate::steps::{ack_next, assert_error, bodies, dead_letter_next, fill, group, with_queue, with_stream};
use crate::support::broker_cases::logged_destination;
use crate::support::nats::Nats;
use crate::support::{receive, until};

/// nats-io/nats-server#7817. The module `refusals` has the consumer with `max_deliver`.
#[tokio::test]
async fn each_message_that_always_fails_is_dead_lettered_once() {
    let (nats, broker) = with_queue().await;
    fill(&broker, "orders", 200).await;
    let handle = async |body: Bytes, _: Context| match body.ends_with(b"7") {
        true => Err(HandlerError::failed("test")),
        false => Ok(()),
    };
    let consumer = QueueConsumer::with_codec(broker.source("orders").await.unwrap(), Raw, handle);
    let consumer = consumer.max_concurrent(16);
    let consumer =
        consumer.retry_policy(RetryPolicy::delays([Duration::from_millis(20); 3])).start().unwrap();
    let plain = nats.plain().await;
    until("the stream is empty", async || plain.count("orders").await == 0).await;
    let stats = consumer.stop().await.stats;
    let letters = DeadLetters::new(&broker, "orders").list().await.unwrap();
    assert_eq!((stats.acked, stats.dead_lettered, letters.len()), (180, 20, 20));
    assert_eq!(
        letters.iter().map(Message::id).filter(|id| id.ends_with('7')).collect::<BTreeSet<_>>().len(),
        20
    );
}

/// alexfrmn/murmur#141.
#[tokio::test]
async fn a_copy_is_never_taken_for_a_duplicate() {
    let (_nats, _plain, broker) = with_stream().await;
    broker.create_queue("own").await.unwrap();
    let message = Message::new("lamp").with_header("Nats-Msg-Id", "order-7");
    for _ in 0..2 {
        broker.publish("own", message.clone()).await.unwrap();
        broker.publish_to("ORDERS", "orders.paid", message.clone()).await.unwrap();
    }
    for (queue, options) in [("own", group("windlass")), ("ORDERS", group("billing"))] {
        assert_eq!(
            broker.browse_with(queue, &options, 5).await.unwrap().len(),
            1,
            "the duplicate was stored"
        );
        let source = broker.source_with(queue, &options).await.unwrap();
        let letters = DeadLetters::new(&broker, queue).options(options);
        for _ in 0..2 {
            dead_letter_next(&source).await;
            assert_eq!(letters.redrive().await.unwrap().done, 1);
        }
        let received = ack_next(&source).await;
        assert_eq!(received.headers(), message.headers());
        source.close().await.unwrap();
        broker.publish("own", received).await.unwrap();
        let source = broker.source("own").await.unwrap();
        assert_eq!(ack_next(&source).await.headers(), message.headers());
        source.close().await.unwrap();
    }
}

#[tokio::test]
async fn a_filter_finds_its_dead_letters_among_many_and_keeps_the_others() {
    let (_nats, broker) = with_queue().await;
    fill(&broker, "orders", 1_500).await;
    let (source, mut nacks) = (broker.source("orders").await.unwrap(), Vec::new());
    for _ in 0..1_500 {
        let delivery = receive(&source).await;
        let cause = if delivery.message.id().ends_with("99") { "rare" } else { "common" };
        nacks.push(source.nack(delivery.receipt, Nack::dead_letter(cause)));
    }
    futures::future::try_join_all(nacks).await.unwrap();
    source.close().await.unwrap();
    let letters = DeadLetters::new(&broker, "orders");
    assert_eq!(letters.clone().cause("rare").list().await.unwrap().len(), 15);
    let summary = letters.clone().cause("rare").redrive().await.unwrap();
    assert_eq!((summary.done, summary.kept, summary.ended_early), (15, 1_485, false));
    assert_eq!(broker.stats("orders.dlq").await.unwrap().ready, 1_485);
    assert_eq!(broker.browse("orders", 100).await.unwrap().len(), 15);
    assert_eq!(
        (letters.clone().all().purge().await.unwrap().done, letters.count().await.unwrap()),
        (1_485, 0)
    );
}

#[tokio::test]
async fn a_refused_dead_letter_stays_in_its_queue_and_others_go_on() {
    let nats = Nats::start().await;
    let broker = windlass::open(&format!("{}?max_bytes=1000000", nats.url())).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders.dlq", vec![0; 999_000]).await.unwrap();
    assert_error(broker.publish("orders.dlq", vec![0; 2_000]).await, ErrorKind::Refused, "maximum bytes");
    broker.publish("orders", Message::new(vec![0; 2_000]).with_id("bad")).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let nacked = source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await;
    assert_error(nacked, ErrorKind::Refused, "orders.dlq");
    assert!(matches!(source.health(), Health::NotReady { .. }));
    broker.publish("orders", "good").await.unwrap();
    assert_eq!(ack_next(&source).await.body(), "good");
    source.close().await.unwrap();

    broker.delete_queue("orders.dlq").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    broker.delete_queue("orders.dlq").await.unwrap();
    let nacked = source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await;
    assert_error(nacked, ErrorKind::NotFound, "\"orders.dlq\" does not exist");
    source.close().await.unwrap();
    assert_eq!(ack_next(&broker.source("orders").await.unwrap()).await.id(), "bad");
}

#[tokio::test]
async fn a_message_of_the_largest_size_is_dead_lettered_and_redriven_unchanged() {
    for (settings, size) in [(json!({}), 1 << 20), (json!({ "max_msg_size": 5_000 }), 5_000)] {
        let (_nats, plain, broker) = with_stream().await;
        let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
        for stream in ["ORDERS", "ORDERS@billing", "ORDERS@billing~dlq"] {
            plain.edit_stream(stream, settings.clone()).await;
        }
        let body: Bytes = b"\r\n\r\n".iter().copied().chain((0..=250).cycle()).take(size).collect();
        plain.publish("orders.paid", body.clone()).await;
        let letters = DeadLetters::new(&broker, "ORDERS").options(group("billing"));
        for _ in 0..2 {
            assert!(dead_letter_next(&source).await.body() == &body);
            let listed = letters.list().await.unwrap();
            assert!(listed.len() == 1 && listed[0].body() == &body && listed[0].id() == "ORDERS-1");
            assert_eq!(DeadLetter::of(&listed[0]).unwrap().cause.code(), "test");
            assert_eq!(letters.redrive().await.unwrap().done, 1);
        }
        assert!(ack_next(&source).await.body() == &body);
        assert_eq!((plain.count("ORDERS@billing").await, plain.count("ORDERS@billing~dlq").await), (0, 0));
    }
}

#[tokio::test]
async fn a_header_that_names_other_messages_as_its_parts_deletes_none_of_them() {
    let (nats, broker) = with_queue().await;
    nats.publish_raw(b"windlass.orders", b"windlass-parts: 2,x\r\n", b"").await;
    broker.publish("orders", "good").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let _held = receive(&source).await;
    let letters = DeadLetters::new(&broker, "orders").cause("unreadable");
    until("it is dead-lettered", async || letters.list().await.unwrap().len() == 1).await;
    source.close().await.unwrap();
    until("the good one is left", async || bodies(&broker.browse("orders", 5).await.unwrap()) == ["good"])
        .await;
}

#[tokio::test]
async fn a_redrive_warns_of_the_maximum_age_of_its_stream() {
    let (nats, broker) = with_queue().await;
    let caveats =
        async || DeadLetters::new(&broker, "orders").plan_redrive().await.unwrap().caveats().concat();
    assert!(!caveats().await.contains("max_age"));
    nats.plain().await.edit_stream("orders", json!({ "max_age": 3_600_000_000_000_u64 })).await;
    assert!(caveats().await.contains("has `max_age`"));
}

#[tokio::test]
async fn discarding_adds_no_stream_to_an_existing_one_but_reads_earlier_redrives() {
    let (_nats, _plain, broker) = with_stream().await;
    let discarding = group("billing").with_discard_dead_letters(true);
    broker.publish_to("ORDERS", "orders.paid", "discarded").await.unwrap();
    let source = broker.source_with("ORDERS", &discarding).await.unwrap();
    dead_letter_next(&source).await;
    source.close().await.unwrap();
    for queue in ["ORDERS@billing", "ORDERS@billing.dlq"] {
        assert_eq!(broker.stats(queue).await.unwrap_err().kind(), ErrorKind::NotFound, "{queue}");
    }

    broker.publish_to("ORDERS", "orders.paid", "kept").await.unwrap();
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    assert_eq!(logged_destination(&source).await, r#"dead_letter_queue="ORDERS@billing.dlq""#);
    source.close().await.unwrap();
    DeadLetters::new(&broker, "ORDERS").options(group("billing")).redrive().await.unwrap();
    assert_eq!(ack_next(&broker.source_with("ORDERS", &discarding).await.unwrap()).await.body(), "kept");
}
