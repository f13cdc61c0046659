//! Publishing leaves no channels, connections or surplus wait queues behind.

use std::time::Duration;

use futures::future::{join_all, try_join_all};
use futures::{FutureExt, TryStreamExt};
use lapin::options::QueueDeclareOptions;
use windlass::backoff::Backoff;
use windlass::clock::{SystemClock, within};
use windlass::consumer::RetryPolicy;
use windlass::source::Health;
use windlass::{Broker, Context, ErrorKind, HandlerError, Message, QueueConsumer};

use crate::support::rabbit::{Node, Raw};
use crate::support::{Direction, Proxy, until};
use crate::{broker_with, until_ready};

/// Connects through a proxy, which counts the connections.
async fn connect(node: &Node, channel_max: u16) -> (Proxy, Broker) {
    let proxy = Proxy::start(node.amqp_port());
    let url = format!("{}?channel_max={channel_max}&publish_timeout_ms=60000", node.uri_at(proxy.port()));
    (proxy, windlass::open(&url).await.unwrap())
}

/// Replies to each caller twice: in turn, and concurrently. Every tenth caller has gone.
async fn reply_to_callers(count: usize, channel_max: u16) {
    let node = Node::shared().await;
    let raw = Raw::connect(&node.uri()).await;
    let channel = raw.channel().await;
    let callers = Vec::from_iter((0..count).map(|number| (format!("caller-{number}"), number % 10 == 9)));
    let exclusive = QueueDeclareOptions { exclusive: true, ..QueueDeclareOptions::default() };
    let assert_replies = async |replies| {
        for (queue, _) in callers.iter().filter(|(_, has_gone)| !has_gone) {
            let declared = channel.queue_declare(queue.as_str().into(), exclusive, Default::default()).await;
            assert_eq!(declared.unwrap().message_count(), replies, "{queue}");
        }
    };
    assert_replies(0).await;

    let (proxy, broker) = connect(node, channel_max).await;
    let reply = async |(queue, has_gone): &(String, bool)| {
        let error = broker.publish(queue, "{}").await.err();
        assert_eq!(error.map(|error| error.kind()), has_gone.then_some(ErrorKind::Unroutable), "{queue}");
    };
    for caller in &callers {
        reply(caller).await;
    }
    join_all(callers.iter().map(&reply)).await;
    assert_replies(2).await;

    // These need a channel of their own.
    assert_eq!(broker.health().await, Health::Ready);
    try_join_all(callers[..6].iter().map(|(queue, _)| broker.publish(queue, vec![0_u8; 1 << 20])))
        .await
        .unwrap();
    assert_eq!(proxy.counts().accepted, 2);
}

#[tokio::test]
async fn replies_to_more_callers_than_channels_need_no_further_connection() {
    reply_to_callers(30, 4).await;
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn replies_to_600_callers_need_no_further_connection() {
    reply_to_callers(666, 32).await;
}

#[tokio::test]
async fn a_stuck_queue_that_has_the_last_channel_does_not_block_others() {
    let (node, _) = broker_with("stuck").await;
    let (proxy, broker) = connect(node, 1).await;
    broker.publish("stuck", "{}").await.unwrap();
    node.suspend("stuck").await;
    // The channel stays busy, although the caller gives up.
    assert!(broker.publish("stuck", "{}").now_or_never().is_none());
    let published = broker.publish("stuck.dlq", "{}").await;
    node.resume("stuck").await;
    published.unwrap();
    assert_eq!(proxy.counts().accepted, 3);
}

#[tokio::test]
async fn publishing_goes_on_after_the_broker_has_closed_every_channel() {
    let (_proxy, broker) = connect(Node::shared().await, 4).await;
    for _ in 0..20 {
        assert_eq!(broker.broadcast_to("missing", "", "{}").await.unwrap_err().kind(), ErrorKind::NotFound);
        broker.broadcast_to("amq.topic", "", "{}").await.unwrap();
    }
}

#[tokio::test]
async fn bulk_keeps_its_order_if_another_queue_takes_its_channel() {
    let (node, direct) = broker_with("ordered").await;
    let (_proxy, broker) = connect(node, 1).await;
    let mut results =
        broker.publish_all("ordered", (0..300).map(|id| Message::new("").with_id(id.to_string())));
    results.try_next().await.unwrap();
    futures::try_join!(broker.publish("ordered.dlq", "{}"), results.try_collect::<()>()).unwrap();

    until_ready(&direct, "ordered", 300).await;
    let found = direct.browse("ordered", 300).await.unwrap();
    let ids: Vec<usize> = found.iter().map(|message| message.id().parse().unwrap()).collect();
    assert_eq!(ids, Vec::from_iter(0..300));
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn the_idle_connection_for_bulk_closes_and_opens_again() {
    let (node, _) = broker_with("far").await;
    let (proxy, broker) = connect(node, 32).await;
    proxy.delay(Direction::ToClient, Duration::from_millis(20));
    let publish = || broker.publish_all("far", (0..4_000).map(|_| "{}")).try_collect::<()>();
    publish().await.unwrap();
    proxy.until(|counts| counts.open() == 3).await;
    proxy.until(|counts| counts.open() == 2).await;
    publish().await.unwrap();
    proxy.until(|counts| counts.open() == 3).await;
    until_ready(&broker, "far", 8_000).await;
}

async fn count_channels(node: &Node) -> usize {
    node.ctl(&["list_channels", "vhost"]).await.matches(node.vhost()).count()
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn retries_of_three_replicas_leave_a_wait_queue_for_each_step_and_no_idle_channels() {
    let (node, broker) = broker_with("work-0").await;
    let queues = Vec::from_iter((0..10).map(|number| format!("work-{number}")));
    let policy = RetryPolicy::backoff(Backoff::new(Duration::from_secs(1)), 6);
    let mut consumers = Vec::new();
    for _ in 0..3 {
        let (_, replica) = broker_with("work-0").await;
        for queue in &queues {
            replica.create_queue(queue).await.unwrap();
            let fail = |_: u8, _: Context| async { Err::<(), _>(HandlerError::failed("down")) };
            let consumer = QueueConsumer::new(replica.source(queue).await.unwrap(), fail);
            consumers.push(consumer.retry_policy(policy.clone()).start().unwrap());
        }
    }
    for queue in &queues {
        broker.publish_all(queue, ["1"; 6]).try_collect::<()>().await.unwrap();
    }
    for queue in &queues {
        until_ready(&broker, &format!("{queue}.dlq"), 6).await;
    }
    broker.close().await.unwrap();

    let closed =
        until("only the consumers have channels", async || count_channels(node).await <= consumers.len());
    within(&SystemClock, Duration::from_secs(60), closed).await.expect("idle channels close within a minute");
    let all = node.management().queues(node.vhost()).await;
    let delays = all.iter().filter(|queue| queue["name"].as_str().unwrap().contains(".wait."));
    let delays = delays.filter(|queue| queue["type"] == "quorum");
    assert_eq!(delays.count(), 6 * queues.len());
}
