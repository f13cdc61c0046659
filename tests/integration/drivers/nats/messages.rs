//! Odd messages: from other programs, and with text that looks like the protocol.

use bytes::Bytes;
use futures::TryStreamExt;
use tokio::sync::mpsc;
use windlass::dead_letters::DeadLetters;
use windlass::message::HeaderValue;
use windlass::source::{DeadLetter, Nack};
use windlass::{Context, ErrorKind, HandlerError, Message, QueueConsumer};

use crate::steps::{
    ack_next, assert_error, dead_letter_next, group, nack_next, subject, with_queue, with_stream,
};
use crate::support::{bounded, until};

/// Lines that a server stores, and that some clients cannot read.
const ODD: &[u8] = b"raw: \xff\xfe\r\na name: 1\r\n\xc3\xa4:\r\ntwice: 1\r\nno colon\r\n  folded\r\ntwice:\t2 \r\n\xff: 3\r\n";

#[tokio::test]
async fn bad_messages_are_dead_lettered_and_hold_up_no_good_one() {
    let (nats, plain, broker) = with_stream().await;
    let huge = [&b"huge: "[..], &[b'x'; 65_500], b"\r\n"].concat();
    // The subject, the headers, the body and the expected cause.
    let bad = [
        (&b"orders.a"[..], &b""[..], &b"\xff{"[..], "validation:input"),
        (b"orders.a", b"", b"", "validation:input"),
        (b"orders.\xff\xc2\xa0", ODD, b"odd", "validation:input"),
        (b"orders.a", &huge[..], b"huge", "validation:input"),
        (b"orders.a", b"", &[0xff; (1 << 20) - 12], "validation:input"),
        (b"orders.a", b"windlass-properties: {\r\n", b"7", "invalid_properties"),
    ];
    for (number, (subject, lines, body, _)) in bad.iter().enumerate() {
        nats.publish_raw(subject, lines, body).await;
        plain.publish("orders.good", number.to_string()).await;
    }
    let (report, mut handled) = mpsc::unbounded_channel();
    let handle = move |number: usize, _: Context| {
        std::future::ready(report.send(number).map_err(HandlerError::failed))
    };
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    let consumer = QueueConsumer::new(source, handle).max_concurrent(1).start().unwrap();
    for number in 0..bad.len() {
        assert_eq!(bounded("a good message", handled.recv()).await, Some(number));
    }
    let letters = DeadLetters::new(&broker, "ORDERS").options(group("billing"));
    until("all are dead letters", async || letters.count().await.unwrap() == 6).await;
    consumer.stop().await;
    let letters = letters.list().await.unwrap();
    for (_, lines, body, cause) in bad {
        let letter = letters.iter().find(|letter| letter.body() == body).unwrap();
        assert_eq!(DeadLetter::of(letter).unwrap().cause.code(), cause);
        assert_eq!(letter.headers().get("huge").is_some(), lines == huge);
    }
}

#[tokio::test]
async fn odd_headers_stay_the_same_bytes_in_each_copy() {
    let (nats, plain, broker) = with_stream().await;
    nats.publish_raw(b"orders.paid", &[ODD, b"Nats-Msg-Id: order-7\r\n"].concat(), b"lamp").await;
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    let first = dead_letter_next(&source).await;
    assert_eq!((first.id(), subject(&first)), ("order-7", "orders.paid"));
    let header = |name| first.headers().get(name).cloned().unwrap();
    assert_eq!(header("raw"), HeaderValue::RawText(Bytes::from_static(b"\xff\xfe")));
    assert_eq!((header("a name"), header("ä")), ("1".into(), "".into()));
    assert_eq!(header("twice"), vec!["1".into(), "2".into()].into());

    let mut sizes = Vec::new();
    for _ in 0..3 {
        let (block, _) = plain.last("ORDERS@billing~dlq", ">").await;
        assert!(block.windows(ODD.len()).any(|lines| lines == ODD), "{}", block.escape_ascii());
        sizes.push(block.len());
        DeadLetters::new(&broker, "ORDERS").options(group("billing")).redrive().await.unwrap();
        assert_eq!(dead_letter_next(&source).await.headers(), first.headers());
    }
    assert_eq!(sizes, [sizes[0]; 3], "headers pile up");
}

#[tokio::test]
async fn ids_subjects_and_header_names_that_are_not_utf_8_stay_distinct() {
    let (nats, _, broker) = with_stream().await;
    nats.publish_raw(b"orders.\xff", b"Nats-Msg-Id: \xff\r\n\xff: 1\r\n\xfe: 2\r\n", b"").await;
    nats.publish_raw(b"orders.\xfe", b"Nats-Msg-Id: \xfe\r\n", b"").await;
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    let (first, second) = (ack_next(&source).await, ack_next(&source).await);
    assert_eq!([first.id(), second.id()], [r"\xff", r"\xfe"]);
    assert_eq!([subject(&first), subject(&second)], [r"orders.\xff", r"orders.\xfe"]);
    assert_eq!(
        [r"\xff", r"\xfe"].map(|name| first.headers().get(name)),
        [Some(&"1".into()), Some(&"2".into())]
    );
}

#[tokio::test]
async fn text_is_never_a_command() {
    let (nats, broker) = with_queue().await;
    broker.publish("orders", "older").await.unwrap();
    let attack = " a\r\nNats-Rollup: all\r\n\r\nPING\r\n%41 ";
    let mut message =
        Message::new(attack).with_id(attack).with_content_type(attack).with_header("text", attack);
    let names = [
        "Nats-Rollup",
        "nats-rollup",
        "Nats-Expected-Stream",
        "Nats-Schedule",
        "windlass-id",
        "windlass-parts",
    ];
    for name in names.into_iter().chain(["", "a:b", attack]) {
        message = message.with_header(name, "all");
    }
    broker.publish("orders", message.clone()).await.unwrap();
    assert_eq!(nats.plain().await.count("orders").await, 2);

    let source = broker.source("orders").await.unwrap();
    assert_eq!(ack_next(&source).await.body(), "older");
    let cause = windlass::source::Cause::new(attack).with_detail(attack);
    let first = nack_next(&source, Nack::dead_letter(cause.clone())).await;
    let letters = DeadLetters::new(&broker, "orders");
    assert_eq!(DeadLetter::of(&letters.list().await.unwrap()[0]).unwrap().cause, cause);
    letters.redrive().await.unwrap();
    for found in [first, ack_next(&source).await] {
        assert_eq!(
            (found.id(), found.content_type(), found.headers()),
            (attack, Some(attack), message.headers())
        );
    }
}

#[tokio::test]
async fn a_changed_header_of_a_forwarded_message_replaces_the_received_one() {
    let (nats, broker) = with_queue().await;
    nats.publish_raw(b"windlass.orders", b"step: 1\r\ngone: 1\r\nkept: 1\r\n", b"").await;
    let source = broker.source("orders").await.unwrap();
    let headers = [("step", "2"), ("kept", "1")].into_iter().collect();
    let changed = ack_next(&source).await.with_headers(headers);
    broker.publish("orders", changed.clone()).await.unwrap();
    assert_eq!(ack_next(&source).await.headers(), changed.headers());
}

#[tokio::test]
async fn a_message_that_is_too_large_is_refused_and_the_connection_lives() {
    let (nats, broker) = with_queue().await;
    let (large, small) =
        tokio::join!(broker.publish("orders", vec![0; 1 << 20]), broker.publish("orders", ""));
    assert!(!assert_error(large, ErrorKind::Refused, "`max_payload`").is_transient());
    small.unwrap();
    nats.plain().await.edit_stream("orders", serde_json::json!({ "max_msg_size": 500 })).await;
    let refused = broker.publish("orders", vec![0; 500]).await;
    assert!(!assert_error(refused, ErrorKind::Refused, "`max_msg_size`").is_transient());
}

#[tokio::test]
async fn a_message_that_names_missing_parts_keeps_its_headers() {
    let (nats, broker) = with_queue().await;
    nats.publish_raw(b"windlass.orders", b"windlass-parts: 99\r\ntenant: acme\r\n", b"").await;
    assert_eq!(broker.browse("orders", 1).await.unwrap()[0].headers().get("tenant"), Some(&"acme".into()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_messages_are_published_in_their_order() {
    let (_nats, broker) = with_queue().await;
    let ids: Vec<_> = (0..6_000).map(|number| number.to_string()).collect();
    let messages = ids.iter().map(|id| Message::new("").with_id(id));
    broker.publish_all("orders", messages).try_collect::<()>().await.unwrap();
    let (source, mut found) = (broker.source("orders").await.unwrap(), Vec::new());
    while found.len() < ids.len() {
        found.extend(source.receive_batch(1_000).await.unwrap());
    }
    assert_eq!(found.iter().zip(&ids).position(|(delivery, id)| delivery.message.id() != id), None);
}
