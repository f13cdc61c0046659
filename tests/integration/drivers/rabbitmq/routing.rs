//! Exchanges, routing keys and bindings.

use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use lapin::BasicProperties;
use lapin::options::BasicConsumeOptions;
use serde_json::json;
use windlass::dead_letters::DeadLetters;
use windlass::message::Route;
use windlass::rabbitmq::Properties;
use windlass::source::Nack;
use windlass::{ErrorKind, Result};

use crate::foreign::{ALL, Foreign};
use crate::support::{bounded, receive, until_some};

fn kind(result: Result<()>) -> Option<ErrorKind> {
    result.err().map(|error| error.kind())
}

#[tokio::test]
async fn retries_and_redrives_keep_the_route_and_the_priority() {
    let queue = Foreign::new("routed", json!({"x-max-priority": 5})).await;
    let other = Foreign::new("routed-other", json!({})).await;
    queue.bind("shop", "order.paid").await;
    other.bind("shop", "order.paid").await;
    queue.publish_to("shop", "order.paid", BasicProperties::default().with_priority(3)).await;
    let broker = queue.connect(ALL).await;
    let source = broker.source("routed").await.unwrap();
    let next = async || {
        let delivery = receive(&source).await;
        let found = delivery.message.metadata::<Properties>().unwrap();
        assert_eq!((&*found.exchange, &*found.routing_key, found.priority), ("shop", "order.paid", Some(3)));
        assert_eq!(delivery.message.route(), Some(&Route::new("shop", "order.paid")));
        delivery.receipt
    };
    let later = Nack::retry_after(Duration::from_millis(10), "test");
    for nack in [later, Nack::retry("test"), Nack::dead_letter("test")] {
        source.nack(next().await, nack).await.unwrap();
    }
    assert_eq!(DeadLetters::new(&broker, "routed").redrive().await.unwrap().done, 1);
    source.ack(next().await).await.unwrap();
    other.until_counts(1, 0).await;
}

#[tokio::test]
async fn a_queue_gets_the_keys_for_which_it_is_bound() {
    let queue = Foreign::new("bound", json!({})).await;
    let broker = queue.connect(ALL).await;
    assert_eq!(kind(broker.bind("bound-missing", "orders", "#").await), Some(ErrorKind::NotFound));
    assert_eq!(kind(broker.publish_to("orders", "order.paid", "").await), Some(ErrorKind::NotFound));
    broker.unbind("bound-missing", "orders", "#").await.unwrap();
    for _ in 0..2 {
        broker.bind("bound", "orders", "order.*").await.unwrap();
    }
    broker.publish_to("orders", "order.paid", "").await.unwrap();
    assert_eq!(
        broker.browse("bound", 9).await.unwrap()[0].route(),
        Some(&Route::new("orders", "order.paid"))
    );
    for _ in 0..2 {
        broker.unbind("bound", "orders", "order.*").await.unwrap();
    }
    assert_eq!(kind(broker.publish_to("orders", "order.paid", "").await), Some(ErrorKind::Unroutable));
    assert_eq!(kind(broker.bind("bound", "orders", &"k".repeat(256)).await), Some(ErrorKind::Invalid));

    // An existing exchange keeps its type.
    queue.bind("orders-direct", "unused").await;
    broker.bind("bound", "orders-direct", "*").await.unwrap();
    assert_eq!(kind(broker.publish_to("orders-direct", "word", "").await), Some(ErrorKind::Unroutable));
}

#[tokio::test]
async fn thousands_of_keys_share_a_channel_and_have_their_own_outcomes() {
    let queue = Foreign::new("keys", json!({})).await;
    let broker = queue.connect(ALL).await;
    broker.bind("keys", "many-keys", "0.*").await.unwrap();
    let publish =
        async |number| broker.publish_to("many-keys", &format!("{}.{number}", number % 2), "").await;
    for (number, outcome) in join_all((0..4_000).map(publish)).await.into_iter().enumerate() {
        assert_eq!(kind(outcome), (number % 2 == 1).then_some(ErrorKind::Unroutable), "publish {number}");
    }
    queue.until_counts(2_000, 0).await;
    let channels = until_some("the broker lists the channel", async || {
        let all = queue.node.management().try_get("/api/channels").await?;
        let ours = all
            .as_array()?
            .iter()
            .filter(|found| found["user"] == "user-of-keys" && found["confirm"] == true);
        Some(ours.count()).filter(|count| *count > 0)
    });
    assert_eq!(channels.await, 1);
}

#[tokio::test]
async fn a_direct_reply_is_confirmed() {
    const REPLIES: &str = "amq.rabbitmq.reply-to";
    let queue = Foreign::new("requests", json!({})).await;
    let (channel, options) =
        (queue.raw.channel().await, BasicConsumeOptions { no_ack: true, ..Default::default() });
    let mut replies =
        channel.basic_consume(REPLIES.into(), "".into(), options, Default::default()).await.unwrap();
    let request = BasicProperties::default().with_reply_to(REPLIES.into());
    channel.basic_publish("".into(), "requests".into(), Default::default(), b"", request).await.unwrap();

    let broker = queue.connect(ALL).await;
    let request = receive(&broker.source("requests").await.unwrap()).await.message;
    let address = request.metadata::<Properties>().unwrap().reply_to.as_ref().unwrap();
    broker.publish(address, "pong").await.unwrap();
    assert_eq!(bounded("the reply arrives", replies.next()).await.unwrap().unwrap().data, b"pong");
}
