//! Exchanges, bindings and reply addresses.

use futures::StreamExt;
use futures::future::try_join_all;
use lapin::options::{BasicConsumeOptions, ExchangeDeclareOptions};
use lapin::{BasicProperties, ExchangeKind};
use windlass::ErrorKind;
use windlass::message::Route;
use windlass::source::{Nack, SourceOptions};
use windlass::topology::Topology;

use crate::foreign::{Foreign, assert_fails, redrive_one, reject_next, table, text};
use crate::support::rabbit::QueueType;
use crate::support::{bounded, receive, until_some};

#[tokio::test]
async fn retries_and_redrives_keep_the_route() {
    let ((foreign, broker), options) = (Foreign::connect().await, SourceOptions::default());
    broker.create_queue("route-moved").await.unwrap();
    foreign.quorum("route-copied", &[]).await;
    foreign.fanout("route", &["route-moved", "route-copied"]).await;
    foreign.publish_to("route", "order.paid", BasicProperties::default()).await;
    let route = Route::new("route", "order.paid");
    for queue in ["route-moved", "route-copied"] {
        for _ in 0..2 {
            let source = broker.source(queue).await.unwrap();
            let delivery = receive(&source).await;
            assert_eq!(delivery.message.route(), Some(&route));
            assert_eq!(delivery.message.headers().get("windlass-exchange"), None);
            source.nack(delivery.receipt, Nack::retry("test")).await.unwrap();
            source.close().await.unwrap();
            assert_eq!(reject_next(&broker, queue, &options).await.route(), Some(&route));
            assert_eq!(redrive_one(&broker, queue, &options).await.route(), Some(&route));
        }
        let stored = foreign.raw.get(queue).await.unwrap();
        assert_eq!(stored.routing_key, "order.paid");
        assert_eq!(stored.header("windlass-exchange"), Some(&text("route")));
        assert_eq!(stored.header("windlass-routing-key"), Some(&text("order.paid")));
        assert_eq!(foreign.raw.get(queue).await, None);
    }
}

#[tokio::test]
async fn a_binding_passes_matching_keys_until_it_is_removed() {
    let ((foreign, broker), queue, exchange) = (Foreign::connect().await, "bound é;/", "events é;/");
    assert_fails(broker.bind(queue, exchange, "#").await, ErrorKind::NotFound, "`create_queue`");
    assert_fails(broker.publish_to(exchange, "a", "").await, ErrorKind::NotFound, "`bind`");
    broker.unbind(queue, exchange, "#").await.unwrap();
    foreign.quorum(queue, &[]).await;
    let source = broker.source(queue).await.unwrap();
    for (pattern, key) in [("order.*", "order.paid"), ("é/%;=.#", "é/%;=.a.b"), ("", "")] {
        for _ in 0..2 {
            broker.bind(queue, exchange, pattern).await.unwrap();
        }
        assert_fails(broker.publish_to(exchange, "other", "").await, ErrorKind::Unroutable, "other");
        broker.publish_to(exchange, key, "{}").await.unwrap();
        assert_eq!(receive(&source).await.message.route(), Some(&Route::new(exchange, key)));
        broker.unbind(queue, exchange, pattern).await.unwrap();
        assert_fails(broker.publish_to(exchange, key, "").await, ErrorKind::Unroutable, "`bind`");
    }
    let long = "k".repeat(256);
    assert_fails(broker.publish_to(exchange, &long, "").await, ErrorKind::Invalid, "255");
    assert_fails(broker.bind(queue, exchange, &long).await, ErrorKind::Invalid, "255");
}

#[tokio::test]
async fn existing_exchanges_keep_their_type_and_their_rules() {
    let (foreign, broker) = Foreign::connect().await;
    let full = table(&[("x-max-length", 1.into()), ("x-overflow", text("reject-publish"))]);
    foreign.raw.declare("fanned", QueueType::Classic, full).await;
    foreign.fanout("fan", &[]).await;
    broker.bind("fanned", "fan", "one").await.unwrap();
    broker.publish_to("fan", "another", "{}").await.unwrap();
    assert!(assert_fails(broker.publish("fanned", "").await, ErrorKind::Refused, "length").is_transient());
    assert_fails(broker.publish_to("fan", "", "").await, ErrorKind::Unconfirmed, "some bound queues");

    let (channel, internal) =
        (foreign.raw.channel().await, ExchangeDeclareOptions { internal: true, ..Default::default() });
    channel.exchange_declare("inner".into(), ExchangeKind::Topic, internal, table(&[])).await.unwrap();
    assert!(
        !assert_fails(broker.publish_to("inner", "", "").await, ErrorKind::Refused, "internal")
            .is_transient()
    );
}

#[tokio::test]
async fn a_direct_reply_is_confirmed() {
    let ((foreign, broker), address) = (Foreign::connect().await, "amq.rabbitmq.reply-to");
    foreign.classic("requests").await;
    let (channel, no_ack) =
        (foreign.raw.channel().await, BasicConsumeOptions { no_ack: true, ..Default::default() });
    let mut replies = channel.basic_consume(address.into(), "".into(), no_ack, table(&[])).await.unwrap();
    let properties = BasicProperties::default().with_reply_to(address.into());
    channel.basic_publish("".into(), "requests".into(), Default::default(), b"", properties).await.unwrap();
    let request = until_some("the request arrives", || foreign.raw.get("requests")).await;
    broker.publish(request.properties.reply_to().as_ref().unwrap().as_str(), "pong").await.unwrap();
    assert_eq!(bounded("the reply", replies.next()).await.unwrap().unwrap().data, b"pong");
}

/// The broker allows about 170 messages and 400 frames at once.
#[tokio::test]
async fn a_burst_respects_the_limits_of_the_broker() {
    let (foreign, broker) = Foreign::connect().await;
    foreign.classic("burst").await;
    let size = |index: usize| if index.is_multiple_of(100) { 300_000 } else { 1 };
    let burst = try_join_all((0..3_000).map(|index| broker.publish("burst", vec![7; size(index)])));
    let (burst, too_large) = tokio::join!(burst, broker.publish("burst", vec![0; 2_000_001]));
    burst.unwrap();
    assert!(!assert_fails(too_large, ErrorKind::Refused, "2000000").is_transient());
    foreign.until_ready("burst", 3_000).await;
}

#[tokio::test]
async fn declaring_a_topology_is_refused_with_the_fix() {
    let (_, broker) = Foreign::connect().await;
    assert_fails(broker.declare(&Topology::new()).await, ErrorKind::Unsupported, "amqp://");
}

#[tokio::test]
async fn a_subscriber_of_a_standard_exchange_keeps_its_dead_letters() {
    let (_foreign, broker) = Foreign::connect().await;
    let source = broker.subscribe("amq.topic").await.unwrap();
    broker.publish_to("amq.topic", "sensor.7", "{}").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!(broker.browse("amq-topic.dlq", 9).await.unwrap().len(), 1);
}
