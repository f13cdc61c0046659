//! Claimed queues and subscriptions, which end with their connection.

use std::sync::Arc;
use std::time::Duration;

use lapin::types::FieldTable;
use windlass::clock::{SystemClock, within};
use windlass::source::{Health, Nack};
use windlass::{Broker, ErrorKind, Message, MessageSource, Result};

use crate::broker_with;
use crate::support::rabbit::{Node, QueueType, Raw};
use crate::support::topic_cases::{receive_id, topic_tests};
use crate::support::{Proxy, receive, until, until_some};

topic_tests! {
    async { Node::shared().await.uri() };
}

/// Connects through a proxy and directly.
async fn connect() -> (Proxy, Broker, Broker) {
    let node = Node::shared().await;
    let proxy = Proxy::start(node.amqp_port());
    let proxied = windlass::open(&node.uri_at(proxy.port())).await.unwrap();
    (proxy, proxied, windlass::open(&node.uri()).await.unwrap())
}

/// Cuts the connection of a source, and publishes until it receives a message.
async fn until_back(proxy: Proxy, source: Arc<dyn MessageSource>, publish: impl AsyncFn() -> Result<()>) {
    proxy.cut().await;
    let received = tokio::spawn(async move { receive_id(&*source).await });
    until("the source gets a message", async || {
        // Until the broker has deleted the queue of the lost connection, it may refuse a message, or delete it.
        let _ = publish().await;
        received.is_finished()
    })
    .await;
    received.await.unwrap();
}

#[tokio::test]
async fn a_claimed_queue_is_created_again_after_a_lost_connection() {
    let (proxy, broker, other) = connect().await;
    let owner = broker.claim("claimed-cut").await.unwrap();
    until_back(proxy, owner, async || other.publish("claimed-cut", "{}").await).await;
}

#[tokio::test]
async fn a_subscription_is_created_again_after_a_lost_connection() {
    let (proxy, broker, other) = connect().await;
    let subscriber = broker.subscribe("news-cut").await.unwrap();
    until_back(proxy, subscriber, async || other.broadcast("news-cut", "{}").await).await;
}

/// Returns the names of the queues that belong to the subscribers of a topic.
async fn queues_of(topic: &str) -> Vec<String> {
    let node = Node::shared().await;
    let queues = node.management().queues(node.vhost()).await;
    let names = queues.iter().filter_map(|queue| queue["name"].as_str());
    names.filter(|name| name.starts_with(&format!("{topic}."))).map(str::to_owned).collect()
}

/// RabbitMQ 4.2 and later keep the name for the lost connection while a node of the cluster is down.
#[tokio::test]
async fn a_subscription_takes_another_name_if_its_own_is_taken() {
    let (proxy, broker, other) = connect().await;
    let subscriber = broker.subscribe("news-taken").await.unwrap();
    let names = queues_of("news-taken").await;
    proxy.refuse(true).await;
    proxy.cut().await;
    let _rival = until_some("the name is free", async || other.claim(&names[0]).await.ok()).await;
    proxy.refuse(false).await;
    until_back(proxy, subscriber, async || other.broadcast("news-taken", "{}").await).await;
}

/// The node of the earlier wait queues may be down.
#[tokio::test]
async fn a_subscription_has_new_wait_queues_after_a_lost_connection() {
    let (proxy, broker, other) = connect().await;
    let subscriber = broker.subscribe("news-retried").await.unwrap();
    for connections in 1..=2 {
        let delivery = until_some("a message arrives", async || {
            other.broadcast("news-retried", "{}").await.ok()?;
            within(&SystemClock, Duration::from_secs(1), subscriber.receive()).await?.ok()
        })
        .await;
        subscriber.nack(delivery.receipt, Nack::retry_after(Duration::from_secs(5), "test")).await.unwrap();
        let waiting = queues_of("news-retried").await.into_iter().filter(|name| name.contains(".wait."));
        assert_eq!(waiting.count(), connections);
        proxy.cut().await;
    }
}

#[tokio::test]
async fn a_lost_claim_is_regained_when_the_new_owner_leaves() {
    let (proxy, broker, other) = connect().await;
    let owner = broker.claim("taken").await.unwrap();
    proxy.refuse(true).await;
    proxy.cut().await;
    let rival = until_some("the queue is free", async || other.claim("taken").await.ok()).await;
    proxy.refuse(false).await;
    let waiting = tokio::spawn(async move {
        let id = receive_id(&*owner).await;
        (id, owner.health())
    });
    // The first owner keeps trying, and takes nothing from the new one.
    other.publish("taken", Message::new("{}").with_id("a")).await.unwrap();
    assert_eq!(receive_id(&*rival).await, "a");
    rival.close().await.unwrap();
    let publish = async || broker.publish("taken", Message::new("{}").with_id("b")).await.is_ok();
    until("the first owner has the queue again", publish).await;
    assert_eq!(waiting.await.unwrap(), ("b".to_owned(), Health::Ready));
}

/// The broker deletes an unused wait queue. Here, this takes 8 s, and the second retry starts after 5 s.
#[tokio::test]
async fn retries_of_a_subscription_outlive_the_time_limit_of_their_queue() {
    let (node, broker) = broker_with("unused").await;
    let policy = [
        "set_policy",
        "-p",
        node.vhost(),
        "short",
        r"^expiring\..*\.wait\.",
        r#"{"expires": 8000}"#,
        "--apply-to",
        "queues",
    ];
    node.ctl(&policy).await;
    let subscriber = broker.subscribe("expiring").await.unwrap();
    broker.broadcast("expiring", "{}").await.unwrap();
    for attempt in 1..=3 {
        let delivery = receive(&subscriber).await;
        assert_eq!(delivery.message.attempt(), attempt);
        subscriber.nack(delivery.receipt, Nack::retry_after(Duration::from_secs(5), "test")).await.unwrap();
    }
}

#[tokio::test]
async fn a_claim_without_permission_is_refused() {
    let node = Node::shared().await;
    let broker = windlass::open(&node.uri_of("claimant", ["", ".*", ".*"]).await).await.unwrap();
    let error = broker.claim("forbidden").await.err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Refused, "{error}");
}

/// An exclusive queue ends with its connection, not with its channel.
#[tokio::test]
async fn a_claim_is_free_again_if_its_channel_was_closed_before() {
    let (node, other) = broker_with("unused").await;
    let management = node.management();
    let broker = windlass::open(&node.uri_of("owner", [".*"; 3]).await).await.unwrap();
    let owner = broker.claim("abandoned").await.unwrap();
    management.put_permissions(node.vhost(), "owner", [".*", ".*", ""]).await;
    let error = until_some("the broker closes the channel", async || {
        // Starts the consumer again. The broker remembers the permissions of a channel until it is idle for a second.
        owner.release().await.ok()?;
        within(&SystemClock, Duration::from_secs(2), owner.receive()).await?.err()
    });
    assert_eq!(error.await.kind(), ErrorKind::Refused);
    management.put_permissions(node.vhost(), "owner", [".*"; 3]).await;
    owner.close().await.unwrap();
    other.claim("abandoned").await.unwrap();
}

#[tokio::test]
async fn closing_a_lost_claim_keeps_a_queue_that_another_program_created() {
    let (proxy, broker, _) = connect().await;
    let owner = broker.claim("replaced").await.unwrap();
    proxy.refuse(true).await;
    proxy.cut().await;
    let raw = Raw::connect(&Node::shared().await.uri()).await;
    until("the queue is gone", async || raw.count("replaced").await.is_none()).await;
    raw.declare("replaced", QueueType::Classic, FieldTable::default()).await;
    raw.publish("replaced", "a", b"{}").await;
    proxy.refuse(false).await;
    // The first errors can be those of the lost connection.
    until("the broker refuses the claim", async || {
        matches!(owner.receive().await.unwrap_err().kind(), ErrorKind::AlreadyClaimed | ErrorKind::Refused)
    })
    .await;
    let _ = owner.close().await;
    assert_eq!(raw.count("replaced").await, Some((1, 0)));
}
