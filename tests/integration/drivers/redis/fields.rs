//! Entries that have their body in other fields.

use bytes::Bytes;
use windlass::ErrorKind;
use windlass::dead_letters::DeadLetters;
use windlass::message::{HeaderValue, Headers};
use windlass::source::{Body, Nack, SourceOptions};

use crate::support::{Logs, log_to, receive, until};
use crate::{ack_next, after, end_leases, fail_in_each_way, plain, with_queue};

fn payload() -> SourceOptions {
    SourceOptions::default().with_body(Body::Field("payload".into()))
}

fn all_fields() -> SourceOptions {
    SourceOptions::default().with_body(Body::AllFields)
}

#[tokio::test]
async fn one_field_is_the_body_and_the_others_are_headers() {
    // Other programs use these names for their own data.
    let others = [("id", "7"), ("body", "steel"), ("properties", "red"), ("attempt", "9")];
    let (server, broker) = with_queue().await;
    let mut add = redis::cmd("XADD");
    add.arg("orders").arg(1).arg("payload").arg(b"\x00\xff").arg("hash").arg(b"\xfe").arg(&others);
    add.exec_async(&mut plain(&server).await).await.unwrap();
    let message = fail_in_each_way(&broker, "orders", &payload()).await;
    let mut headers = Headers::from_iter(others);
    headers.insert("hash", Bytes::from_static(b"\xfe"));
    assert_eq!((message.id(), &message.body()[..], message.headers()), ("1-0", &b"\x00\xff"[..], &headers));

    broker.publish("orders", "published").await.unwrap();
    assert_eq!(fail_in_each_way(&broker, "orders", &payload()).await.body(), "published");
}

#[tokio::test]
async fn further_fields_beside_the_standard_body_are_headers() {
    let (_server, _, broker) = after(&["XADD orders 1 body lamp tenant acme"]).await;
    let message = fail_in_each_way(&broker, "orders", &SourceOptions::default()).await;
    assert_eq!(*message.headers(), Headers::from_iter([("tenant", "acme")]));
}

#[tokio::test]
async fn all_fields_are_a_json_object() {
    let (_server, _, broker) = after(&["XADD orders 1 body steel id 3 item lamp n 7"]).await;
    let message = fail_in_each_way(&broker, "orders", &all_fields()).await;
    assert_eq!(message.body(), r#"{"body":"steel","id":"3","item":"lamp","n":"7"}"#);
}

#[tokio::test]
async fn all_fields_keep_their_bytes() {
    // Two Protobuf messages, of which the second happens to be UTF-8.
    let (large, small) = (&b"\x08\x96\x01"[..], &b"\x08\x07"[..]);
    let (server, broker) = with_queue().await;
    let mut add = redis::cmd("XADD");
    add.arg("orders").arg(1).arg(("large", large)).arg(("small", small));
    add.arg((b"n\xfe", "a")).arg((b"n\xff", "b"));
    add.exec_async(&mut plain(&server).await).await.unwrap();
    let message = fail_in_each_way(&broker, "orders", &all_fields()).await;
    assert_eq!(message.body(), r#"{"large":[8,150,1],"n\\xfe":"a","n\\xff":"b","small":"\b\u0007"}"#);
    let header = |name| message.headers().get(name).and_then(HeaderValue::as_bytes);
    assert_eq!([header("large"), header("small")], [Some(large), Some(small)]);
}

#[tokio::test]
async fn binary_ids_stay_distinct_and_binary_properties_are_dead_lettered() {
    let (server, broker) = with_queue().await;
    for (name, value) in
        [("properties", &b"{\"correlation_id\": \"caf\xe9\"}"[..]), ("id", b"\x01\xfe"), ("id", b"\x01\xff")]
    {
        let add = redis::cmd("XADD").arg(&["orders", "*", "body", "lamp", name]).arg(value).take();
        add.exec_async(&mut plain(&server).await).await.unwrap();
    }
    let source = broker.source("orders").await.unwrap();
    for id in ["\x01\\xfe", "\x01\\xff"] {
        assert_eq!(ack_next(&source).await.id(), id);
    }
    until("the first is dead-lettered", async || broker.stats("orders.dlq").await.unwrap().ready == 1).await;
    let letter = broker.browse("orders.dlq", 1).await.unwrap().remove(0);
    let kept = letter.headers().get("windlass-invalid-properties").and_then(HeaderValue::as_str);
    assert_eq!(kept, Some(r#"{"correlation_id": "caf\xe9"}"#));
}

#[tokio::test]
async fn the_end_of_a_lease_adds_no_field() {
    let (server, _, broker) = after(&["XADD orders 1 n 7"]).await;
    let source = broker.source_with("orders", &all_fields()).await.unwrap();
    let _late = receive(&source).await;
    end_leases(&server).await;
    let message = ack_next(&source).await;
    assert_eq!(message.body(), r#"{"n":"7"}"#);
    assert_eq!((message.id(), message.unsettled_deliveries()), ("1-0", 1));
}

#[tokio::test]
async fn a_missing_option_is_named_once_and_a_redrive_recovers_the_bodies() {
    for (options, body) in [(payload(), "lamp"), (all_fields(), r#"{"id":"3","payload":"lamp"}"#)] {
        let ((_server, _, broker), logs) =
            (after(&["XADD orders * id 3 payload lamp"; 2]).await, Logs::default());
        let _guard = log_to(logs.clone());
        let source = broker.source("orders").await.unwrap();
        for _ in 0..2 {
            source.nack(receive(&source).await.receipt, Nack::dead_letter("decode")).await.unwrap();
        }
        source.close().await.unwrap();
        let text = logs.text();
        assert!(text.matches("Body::Field").count() == 1 && text.contains("payload"), "{text}");
        DeadLetters::new(&broker, "orders").redrive().await.unwrap();
        assert_eq!(ack_next(&broker.source_with("orders", &options).await.unwrap()).await.body(), body);
    }
}

#[tokio::test]
async fn options_of_other_brokers_are_refused() {
    let (_server, broker) = with_queue().await;
    for options in [payload().with_body(Body::Sns), payload().with_native_dead_letters(true)] {
        assert_eq!(
            broker.source_with("orders", &options).await.err().unwrap().kind(),
            ErrorKind::Unsupported
        );
    }
}

#[tokio::test]
async fn an_entry_without_a_body_has_the_id_in_its_field() {
    let (_server, _, broker) = after(&["XADD orders 1 id order-7 tenant acme"]).await;
    assert_eq!(fail_in_each_way(&broker, "orders", &SourceOptions::default()).await.id(), "order-7");
}
