//! Claimed queues and subscriptions, which end with their connection, and which both protocols share.

use std::sync::Arc;
use std::time::Duration;

use lapin::{BasicProperties, ExchangeKind};
use windlass::clock::{Clock, SystemClock};
use windlass::source::{DeadLetter, Nack};
use windlass::{Broker, ErrorKind, Message, MessageSource, Result};

use crate::foreign::{Foreign, assert_fails};
use crate::support::rabbit::Node;
use crate::support::topic_cases::topic_tests;
use crate::support::{Logs, Proxy, log_to, receive, until, until_some};
use crate::url;

const DELAY: Duration = Duration::from_millis(100);

topic_tests! {
    async { url(&Node::shared().await.uri()) };
    skip a_claimed_queue_receives_delayed_messages_of_other_connections: "only retries can be delayed over AMQP 1.0";
}

/// Connects over AMQP 1.0 through a proxy, and directly over AMQP 0-9-1.
async fn connect() -> (Proxy, Broker, Broker) {
    let node = Node::shared().await;
    let proxy = Proxy::start(node.amqp_port());
    let proxied = windlass::open(&url(&node.uri_at(proxy.port()))).await.unwrap();
    (proxy, proxied, windlass::open(&node.uri()).await.unwrap())
}

/// Publishes until a source that has lost its connection receives a message.
async fn until_back(source: Arc<dyn MessageSource>, publish: impl AsyncFn() -> Result<()>) {
    let received = tokio::spawn(async move { while source.receive().await.is_err() {} });
    until("the source gets a message", async || {
        // Until the broker has deleted the queue of the lost connection, it may refuse a message, or delete it.
        let _ = publish().await;
        received.is_finished()
    })
    .await;
    received.await.unwrap();
}

#[tokio::test]
async fn a_broadcast_over_either_protocol_reaches_the_subscribers_of_both() {
    let (_proxy, new, old) = connect().await;
    for (topic, first, second) in [("both-1", &new, &old), ("both/2 ü", &old, &new)] {
        let subscribers = [first.subscribe(topic).await.unwrap(), second.subscribe(topic).await.unwrap()];
        for publisher in [first, second] {
            publisher.broadcast(topic, Message::new("{}").with_header("tenant", "acme")).await.unwrap();
            for subscriber in &subscribers {
                let message = receive(subscriber).await.message;
                assert_eq!(message.headers().get("tenant"), Some(&"acme".into()));
                assert_eq!(message.route().unwrap().exchange, topic);
            }
        }
    }
}

#[tokio::test]
async fn a_claim_excludes_the_other_protocol_and_shares_its_wait_queues() {
    let (_proxy, new, old) = connect().await;
    for (owner, rival) in [(&new, &old), (&old, &new)] {
        let source = owner.claim("contested").await.unwrap();
        assert_fails(rival.claim("contested").await, ErrorKind::AlreadyClaimed, "contested");
        assert_fails(rival.source("contested").await, ErrorKind::AlreadyClaimed, "contested");
        old.publish_after("contested", "{}", DELAY).await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::retry_after(DELAY, "test")).await.unwrap();
        assert_eq!(receive(&source).await.message.attempt(), 2);
        source.close().await.unwrap();
    }
}

#[tokio::test]
async fn retries_wait_in_the_broker_and_dead_letters_outlive_the_queue() {
    let ((_proxy, broker, _), logs) = (connect().await, Logs::default());
    let _guard = log_to(logs.clone());
    let (claim, subscriber) = (broker.claim("own").await.unwrap(), broker.subscribe("told").await.unwrap());
    broker.publish("own", "{}").await.unwrap();
    broker.broadcast("told", "{}").await.unwrap();
    for source in [claim, subscriber] {
        let (start, later) = (SystemClock.now(), Nack::retry_after(DELAY, "test"));
        for (attempt, nack) in
            (1..).zip([later.clone(), Nack::retry("test"), later, Nack::dead_letter("test")])
        {
            let delivery = receive(&source).await;
            assert_eq!(delivery.message.attempt(), attempt);
            source.nack(delivery.receipt, nack).await.unwrap();
        }
        assert!(SystemClock.now() - start >= DELAY * 2);
        source.close().await.unwrap();
        let letters = broker.source(&format!("{}.dlq", source.queue_name())).await.unwrap();
        let record = DeadLetter::of(&receive(&letters).await.message).unwrap();
        assert_eq!((&*record.queue, record.attempts), (source.queue_name(), 4));
    }
    assert!(!logs.text().contains("retries are waiting in this process"), "{}", logs.text());
}

#[tokio::test]
async fn an_exclusive_queue_is_created_again_after_a_lost_connection() {
    let (proxy, broker, other) = connect().await;
    let (claim, subscriber) =
        (broker.claim("own-cut").await.unwrap(), broker.subscribe("cut").await.unwrap());
    proxy.cut().await;
    until_back(claim, async || other.publish("own-cut", "{}").await).await;
    until_back(subscriber, async || other.broadcast("cut", "{}").await).await;
}

#[tokio::test]
async fn a_lost_claim_is_regained_when_the_new_owner_leaves() {
    let (proxy, broker, other) = connect().await;
    let owner = broker.claim("regained").await.unwrap();
    proxy.cut().await;
    let rival = until_some("the queue is free", async || other.claim("regained").await.ok()).await;
    until("the loss is reported", async || {
        let error = owner.receive().await.err().unwrap();
        assert!(error.is_transient(), "{error}");
        error.kind() == ErrorKind::AlreadyClaimed
    })
    .await;
    rival.close().await.unwrap();
    until_back(owner, async || other.publish("regained", "{}").await).await;
}

#[tokio::test]
async fn a_topic_needs_the_documented_permissions() {
    let (foreign, broker) = Foreign::connect().await;
    let (topic, queues) = ("^guarded$", r"^guarded\.");
    let reader = foreign.user("subscribes", [queues, queues, "^guarded"]).await;
    assert!(!assert_fails(reader.subscribe("guarded").await, ErrorKind::Refused, "configure").is_transient());
    assert_fails(reader.claim("other").await, ErrorKind::Refused, "configure");
    broker.subscribe("guarded").await.unwrap().close().await.unwrap();
    let subscriber = reader.subscribe("guarded").await.unwrap();
    foreign.user("broadcasts", ["", topic, ""]).await.broadcast("guarded", "{}").await.unwrap();
    // This user may not publish the copy, so the retry waits in the process.
    subscriber.nack(receive(&subscriber).await.receipt, Nack::retry_after(DELAY, "test")).await.unwrap();
    assert_eq!(receive(&subscriber).await.message.attempt(), 2);

    broker.create_queue("routed-only").await.unwrap();
    assert!(
        !assert_fails(broker.claim("routed-only").await, ErrorKind::AlreadyClaimed, "exists").is_transient()
    );
}

#[tokio::test]
async fn a_subscriber_gets_every_message_of_the_exchange_of_another_program() {
    let (foreign, broker) = Foreign::connect().await;
    let blind = foreign.user("sees-no-type", [r"\.", r"\.", ".*"]).await;
    for (name, kind) in
        [("fanout", ExchangeKind::Fanout), ("topic", ExchangeKind::Topic), ("headers", ExchangeKind::Headers)]
    {
        foreign.transient_exchange(name, kind).await;
        let subscribers = [broker.subscribe(name).await.unwrap(), blind.subscribe(name).await.unwrap()];
        for key in ["", "order.paid"] {
            foreign.publish_to(name, key, BasicProperties::default()).await;
            for subscriber in &subscribers {
                assert_eq!(receive(subscriber).await.message.route().unwrap().key, key);
            }
        }
    }
    foreign.transient_exchange("keyed", ExchangeKind::Direct).await;
    let error = assert_fails(broker.subscribe("keyed").await, ErrorKind::Unsupported, "type \"direct\"");
    assert!(!error.is_transient());
}

#[tokio::test]
async fn binding_a_claimed_queue_keeps_its_messages_even_if_it_is_forbidden() {
    let (foreign, other) = Foreign::connect().await;
    let broker = foreign.user("binds-claim", ["^own$", "^own$", r"^own$|^amq\.topic$"]).await;
    let source = broker.claim("own").await.unwrap();
    other.publish("own", "{}").await.unwrap();
    let held = receive(&source).await;
    assert_fails(broker.bind("own", "amq.direct", "a").await, ErrorKind::Refused, "read access");
    assert_fails(other.bind("own", "amq.topic", "a").await, ErrorKind::AlreadyClaimed, "own");
    broker.bind("own", "amq.topic", "a").await.unwrap();
    other.publish_to("amq.topic", "a", "{}").await.unwrap();
    assert_eq!(receive(&source).await.message.route().unwrap().key, "a");
    source.ack(held.receipt).await.unwrap();
}
