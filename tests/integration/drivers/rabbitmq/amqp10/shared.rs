//! Queues that the drivers for AMQP 1.0 and for AMQP 0-9-1 share.

use std::sync::Arc;
use std::time::Duration;

use windlass::admin::{Admin, Deployment};
use windlass::dead_letters::DeadLetters;
use windlass::message::{HeaderValue, Headers};
use windlass::source::{Cause, DeadLetter, Delivery, Nack};
use windlass::{Broker, Message, MessageSource};

use crate::foreign::{Foreign, text};
use crate::support::rabbit::Node;
use crate::support::{Logs, Proxy, log_to, receive, until, until_some};
use crate::url;

/// Returns a broker for each protocol: first AMQP 1.0.
pub(crate) async fn brokers() -> [Broker; 2] {
    let uri = Node::shared().await.uri();
    [windlass::open(&url(&uri)).await.unwrap(), windlass::open(&uri).await.unwrap()]
}

fn reversed([one, two]: [Broker; 2]) -> [Broker; 2] {
    [two, one]
}

async fn receive_from(broker: &Broker, queue: &str) -> (Arc<dyn MessageSource>, Delivery) {
    let source = broker.source(queue).await.unwrap();
    let delivery = receive(&source).await;
    (source, delivery)
}

/// The first driver creates, publishes and retries. The second one reads, loses its connection, and retries again.
#[tokio::test]
async fn a_retry_is_understood_by_the_other_driver() {
    let node = Node::shared().await;
    for (case, [one, two]) in [("retry-1", brokers().await), ("retry-2", reversed(brokers().await))] {
        one.create_queue(case).await.unwrap();
        two.create_queue(case).await.unwrap();
        let sent = Message::new("body")
            .with_id("a")
            .with_correlation_id("request-3")
            .with_content_type("text/plain")
            .with_header("tenant", "acme")
            .with_header("x-source", "web");
        one.publish(case, sent).await.unwrap();

        let (source, delivery) = receive_from(&one, case).await;
        source.nack(delivery.receipt, Nack::retry_after(Duration::from_millis(100), "test")).await.unwrap();
        source.close().await.unwrap();

        // A lost connection counts as an unsettled delivery of the second attempt.
        let proxy = Proxy::start(node.amqp_port());
        let uri = if case == "retry-1" { node.uri_at(proxy.port()) } else { url(&node.uri_at(proxy.port())) };
        let lost = windlass::open(&uri).await.unwrap();
        let (held, delivery) = receive_from(&lost, case).await;
        assert_eq!((delivery.message.attempt(), delivery.message.unsettled_deliveries()), (2, 0), "{case}");
        proxy.cut().await;
        let _ = held.close().await;

        let (source, delivery) = receive_from(&two, case).await;
        let message = &delivery.message;
        assert_eq!((message.attempt(), message.unsettled_deliveries()), (2, 1), "{case}");
        assert_eq!((message.id(), &message.body()[..]), ("a", &b"body"[..]));
        assert_eq!(
            (message.correlation_id(), message.content_type()),
            (Some("request-3"), Some("text/plain"))
        );
        assert_eq!(message.headers().get("tenant"), Some(&"acme".into()));
        assert_eq!(message.headers().get("x-source"), Some(&"web".into()));
        // The closed source must not have the next attempt, because that would count.
        source.release().await.unwrap();
        source.nack(delivery.receipt, Nack::retry("test")).await.unwrap();
        source.close().await.unwrap();

        let (source, delivery) = receive_from(&one, case).await;
        let message = &delivery.message;
        assert_eq!((message.attempt(), message.unsettled_deliveries()), (3, 0), "{case}");
        source.ack(delivery.receipt).await.unwrap();
    }
}

/// Each driver dead-letters from a queue that each of them has created, and each lists and redrives.
#[tokio::test]
async fn dead_letters_are_understood_by_the_other_driver() {
    for case in 0..8 {
        let brokers = brokers().await;
        let [creates, rejects, reads] = [0, 1, 2].map(|bit| &brokers[case >> bit & 1]);
        let queue = format!("letters-{case}");
        creates.create_queue(&queue).await.unwrap();
        rejects.create_queue(&queue).await.unwrap();
        rejects
            .publish(&queue, Message::new("body").with_id("a").with_header("tenant", "acme"))
            .await
            .unwrap();
        let (source, delivery) = receive_from(rejects, &queue).await;
        source.nack(delivery.receipt, Nack::retry("first")).await.unwrap();
        let delivery = receive(&source).await;
        let cause = Cause::new("terminal").with_detail("card declined");
        source.nack(delivery.receipt, Nack::dead_letter(cause.clone())).await.unwrap();
        source.close().await.unwrap();

        let letters = DeadLetters::new(reads, &queue).cause("terminal").newer_than(Duration::from_secs(60));
        let list = async || letters.list().await.ok().filter(|letters| !letters.is_empty());
        let list = until_some("the dead letter arrives", list).await;
        let record = DeadLetter::of(&list[0]).unwrap();
        assert_eq!((record.cause, record.attempts, record.queue), (cause, 2, queue.clone()), "{case}");
        assert_eq!(list[0].headers().get("tenant"), Some(&"acme".into()));
        assert_eq!((list[0].attempt(), list[0].unsettled_deliveries()), (1, 0));

        // The other driver returns what it has browsed a moment later.
        until("the dead letter is back", async || letters.count().await.is_ok_and(|count| count == 1)).await;
        assert_eq!(letters.redrive().await.unwrap().done, 1, "{case}");
        let (source, delivery) = receive_from(reads, &queue).await;
        assert_eq!((delivery.message.id(), delivery.message.attempt()), ("a", 1));
        assert_eq!(DeadLetter::of(&delivery.message), None);
        source.ack(delivery.receipt).await.unwrap();
        assert_eq!(letters.count().await.unwrap(), 0);
    }
}

#[tokio::test]
async fn a_deployment_accepts_existing_queues() {
    let [new, _] = brokers().await;
    new.create_queue("deployed").await.unwrap();
    let node = Node::shared().await;
    let admin = Admin::new(node.management().url(), "guest", "guest");
    let plan = admin.apply(&Deployment::new(node.vhost()).queue("deployed")).await.unwrap();
    assert_eq!(plan.conflicts, [""; 0]);
}

#[tokio::test]
async fn headers_cross_the_protocols() {
    let [new, old] = brokers().await;
    new.create_queue("headers").await.unwrap();
    let table: Headers = [("inner", HeaderValue::I64(-1))].into_iter().collect();
    let simple: Headers = [
        ("null", HeaderValue::Null),
        ("bool", true.into()),
        ("u8", 255_u8.into()),
        ("i64", i64::MIN.into()),
        ("f64", (-1.5).into()),
        ("timestamp", HeaderValue::Timestamp(1_700_000_000)),
        ("text", "äöü".into()),
        ("x-correlation-id", "request-3".into()),
    ]
    .into_iter()
    .collect();
    let mut all = simple.clone();
    all.insert("list", vec![1_i32.into(), "a".into()]);
    all.insert("table", table);
    new.publish("headers", Message::new("").with_headers(all.clone())).await.unwrap();
    let (source, delivery) = receive_from(&old, "headers").await;
    for (name, value) in all.iter() {
        assert_eq!(delivery.message.headers().get(name), Some(value), "{name}");
    }
    source.ack(delivery.receipt).await.unwrap();
    source.close().await.unwrap();
    // AMQP 1.0 has no lists and tables in headers, but the message keeps them.
    old.publish("headers", Message::new("").with_headers(all.clone())).await.unwrap();
    let (source, delivery) = receive_from(&new, "headers").await;
    for (name, value) in simple.iter() {
        assert_eq!(delivery.message.headers().get(name), Some(value), "{name}");
    }
    source.nack(delivery.receipt, Nack::retry("test")).await.unwrap();
    source.close().await.unwrap();
    let (_source, delivery) = receive_from(&old, "headers").await;
    assert_eq!(delivery.message.headers().get("list"), all.get("list"));
    assert_eq!(delivery.message.attempt(), 2);
}

#[tokio::test]
async fn long_headers_stay_text() {
    let [new, old] = brokers().await;
    new.create_queue("long-header").await.unwrap();
    let token = "x".repeat(5_000);
    old.publish("long-header", Message::new("").with_header("token", token.as_str())).await.unwrap();
    let (_source, delivery) = receive_from(&new, "long-header").await;
    assert_eq!(delivery.message.headers().get("token"), Some(&token.as_str().into()));
}

#[tokio::test]
async fn both_drivers_give_the_same_warnings_about_a_queue() {
    let (foreign, _) = Foreign::connect().await;
    let unlimited = ("x-delivery-limit", (-1).into());
    let ttl = ("x-message-ttl", 60_000.into());
    let length = ("x-max-length", 10.into());
    let cases: [(&[_], &[_]); 6] = [
        (&[], &["after 20 redeliveries"]),
        (
            &[
                length.clone(),
                ("x-max-length-bytes", 999.into()),
                ttl.clone(),
                ("x-delivery-limit", 50.into()),
            ],
            &["`x-max-length`", "`x-message-ttl`", "`x-delivery-limit`"],
        ),
        (&[unlimited.clone(), length, ("x-overflow", text("reject-publish"))], &[]),
        (&[ttl.clone(), ("x-dead-letter-exchange", text("amq.direct"))], &[]),
        (&[unlimited.clone(), ttl, ("x-dead-letter-exchange", text(""))], &["`x-message-ttl`"]),
        (
            &[unlimited, ("x-delayed-retry-type", text("all")), ("x-delayed-retry-min", 1_000.into())],
            &["`x-delayed-retry-type`"],
        ),
    ];
    for (case, (arguments, expected)) in cases.into_iter().enumerate() {
        let queue = format!("warned-{case}");
        foreign.quorum(&queue, arguments).await;
        foreign.classic(&format!("{queue}.dlq")).await;
        let brokers = brokers().await; // each one warns only once of a risk
        let warnings = warnings_about(&brokers[0], &queue).await;
        assert_eq!(warnings, warnings_about(&brokers[1], &queue).await);
        assert_eq!(warnings.len(), expected.len(), "{warnings:?}");
        assert!(warnings.iter().zip(expected).all(|(warning, part)| warning.contains(part)), "{warnings:?}");
    }
}

async fn warnings_about(broker: &Broker, queue: &str) -> Vec<String> {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    broker.source(queue).await.unwrap().close().await.unwrap();
    let logs = logs.text().replace("amqp10", "rabbitmq");
    logs.lines().filter(|line| line.starts_with("WARN")).map(str::to_owned).collect()
}
