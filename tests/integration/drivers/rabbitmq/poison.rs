//! Poison messages, and the copies that count crashes in a classic queue or reset the count in a quorum queue.

use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use lapin::BasicProperties;
use lapin::types::{AMQPValue, FieldTable};
use tokio::sync::mpsc;
use windlass::codec::Raw as RawCodec;
use windlass::{Broker, Context, HandlerError, QueueConsumer};

use crate::support::child::{Child, has_aborted};
use crate::support::rabbit::{Node, QueueType, Raw};
use crate::support::{Logs, Proxy, bounded, crashes, log_to, until_some};
use crate::{broker_with, until_ready};

fn single_active_consumer() -> FieldTable {
    let mut arguments = FieldTable::default();
    arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
    arguments
}

async fn classic_queue(queue: &str, arguments: FieldTable) -> (&'static Node, Broker) {
    let (node, broker) = broker_with("any").await;
    let raw = Raw::connect(&node.uri()).await;
    raw.declare(queue, QueueType::Classic, arguments).await;
    raw.declare(&format!("{queue}.dlq"), QueueType::Classic, FieldTable::default()).await;
    raw.close().await;
    (node, broker)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killer_is_dead_lettered_within_25_crashes() {
    for (queue, configure) in [("classic-killer", ".*"), ("classic-killer-of-guest", "")] {
        let (node, broker) = classic_queue(queue, FieldTable::default()).await;
        let url = node.uri_of(queue, [configure, ".*", ".*"]).await;
        let ids = crashes::publish(&broker, queue, &[0]).await;
        let crashes = crashes::check_published(&broker, &url, queue, &ids, None).await;
        assert!(crashes <= 25, "{queue}: {crashes}");
    }
}

/// A shovel or another program has copied the header from a quorum queue.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killer_with_the_delivery_count_of_its_publisher_is_dead_lettered() {
    let queue = "classic-shovelled";
    let (node, broker) = classic_queue(queue, FieldTable::default()).await;
    let mut headers = FieldTable::default();
    headers.insert("x-delivery-count".into(), AMQPValue::LongLongInt(1));
    let properties = BasicProperties::default().with_message_id("killer-00".into()).with_headers(headers);
    assert!(Raw::connect(&node.uri()).await.publish_with(queue, b"killer", properties).await);
    let crashes = crashes::check_published(&broker, &node.uri(), queue, &["killer-00".into()], None).await;
    assert!(crashes <= 25, "{crashes}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn several_killers_are_dead_lettered_once() {
    let (node, broker) = classic_queue("classic-killers", FieldTable::default()).await;
    let ids = crashes::publish(&broker, "classic-killers", &crashes::SPREAD).await;
    crashes::check_published(&broker, &node.uri(), "classic-killers", &ids, None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killer_that_must_not_be_copied_is_isolated_and_named() {
    for (queue, arguments, permission, key) in [
        ("classic-ordered", FieldTable::default(), ".*", Some("key")),
        ("classic-single", single_active_consumer(), ".*", None),
        ("classic-read-only", FieldTable::default(), "", None),
    ] {
        let (node, broker) = classic_queue(queue, arguments).await;
        let url = node.uri_of(queue, [permission, permission, ".*"]).await;
        crashes::publish(&broker, queue, &[0]).await;
        crashes::check_isolated(&url, queue, key).await;
        until_ready(&broker, queue, 1).await;
        assert_eq!(broker.browse(queue, 1).await.unwrap()[0].unsettled_deliveries(), 0, "{queue}");
        if !permission.is_empty() {
            crashes::check_removed(&broker, &url, queue, key).await;
        }
    }
}

/// Runs a consumer until it crashes. Returns the id of the suspect that it has named.
pub(crate) async fn crash_once(url: &str, queue: &str) -> Option<String> {
    let mut child = Child::start("mixed::child_that_aborts", &[url, queue, ""]);
    let mut suspect = None;
    while let Some(line) = child.receive().await {
        if line.contains("WINDLASS_POISON_IDS") {
            let (_, rest) = line.split_once(" id=\"").unwrap();
            suspect = rest.split('"').next().map(str::to_owned);
        }
    }
    assert!(has_aborted(child.stop().await));
    suspect
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_logged_id_of_a_killer_without_one_also_matches_its_copies() {
    let queue = "classic-unnamed";
    let (node, broker) = classic_queue(queue, FieldTable::default()).await;
    let url = node.uri();
    let raw = Raw::connect(&url).await;
    assert!(raw.publish_with(queue, b"killer", BasicProperties::default()).await);
    let id = until_some("the log names a suspect", || crash_once(&url, queue)).await;
    assert_eq!(crash_once(&url, queue).await.as_ref(), Some(&id));

    let mut child = Child::start_with("mixed::child_that_aborts", &[&url, queue, ""], |command| {
        command.env("WINDLASS_POISON_IDS", &id);
    });
    while !child.receive().await.expect("the child survives").contains("cause=poison_message") {}
    assert!(child.stop().await.success());
    until_ready(&broker, "classic-unnamed.dlq", 1).await;
}

#[tokio::test]
async fn deploys_count_no_crash_and_keep_the_order() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (_, broker) = classic_queue("classic-deploys", FieldTable::default()).await;
    let ids = crashes::publish(&broker, "classic-deploys", &[]).await;
    for _ in 0..22 {
        let source = broker.source("classic-deploys").await.unwrap();
        let mut deliveries = source.clone().deliveries();
        let mut held = Vec::new();
        for id in &ids[..3] {
            let delivery = bounded("a message arrives", deliveries.try_next()).await.unwrap().unwrap();
            assert_eq!((delivery.message().id(), delivery.message().unsettled_deliveries()), (&**id, 0));
            held.push(delivery);
        }
        source.close().await.unwrap();
        until_ready(&broker, "classic-deploys", 20).await;
    }
    assert_eq!(logs.count("possible poison message"), 0, "{}", logs.text());
    assert_eq!(logs.count("will redeliver the unsettled messages"), 0, "{}", logs.text());
    assert!(broker.stats("classic-deploys.wait.redelivered").await.is_err());
}

/// The next consumer is already waiting, so it looks at the marker while the last one is leaving it.
#[tokio::test]
async fn rolling_deploys_of_a_single_active_consumer_suspect_no_message() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let queue = "classic-rolling";
    let (node, broker) = classic_queue(queue, single_active_consumer()).await;
    crashes::publish(&broker, queue, &[]).await;
    let (started, mut starts) = mpsc::channel(100);
    let start = async || {
        let started = started.clone();
        let source = windlass::open(&node.uri()).await.unwrap().source(queue).await.unwrap();
        let consumer = QueueConsumer::with_codec(source, RawCodec, move |_: Bytes, context: Context| {
            started.try_send(context.message().clone()).unwrap();
            async move {
                context.cancellation().cancelled().await;
                Err::<(), _>(HandlerError::failed("cancelled"))
            }
        });
        consumer.max_concurrent(1).drain_timeout(Duration::ZERO).start().unwrap()
    };
    let mut active = start().await;
    for _ in 0..12 {
        let message = bounded("the active consumer works", starts.recv()).await.unwrap();
        assert_eq!(message.unsettled_deliveries(), 0);
        let next = start().await;
        std::mem::replace(&mut active, next).stop().await;
    }
    active.stop().await;
    assert_eq!(logs.count("possible poison message"), 0, "{}", logs.text());
}

/// After many lost connections, a copy with a new id replaces the message.
#[tokio::test]
async fn the_copy_of_a_running_message_without_an_id_gets_no_second_worker() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let queue = "unnamed-copy";
    let (node, broker) = broker_with(queue).await;
    assert!(Raw::connect(&node.uri()).await.publish_with(queue, b"hang", BasicProperties::default()).await);
    let proxy = Proxy::start(node.amqp_port());
    let source = windlass::open(&node.uri_at(proxy.port())).await.unwrap().source(queue).await.unwrap();
    let (started, mut starts) = mpsc::channel(100);
    let consumer = QueueConsumer::with_codec(source, RawCodec, move |body: Bytes, _: Context| {
        started.try_send(body.clone()).unwrap();
        async move { if body == "hang" { pending().await } else { Ok::<_, HandlerError>(()) } }
    });
    let _consumer = consumer.max_concurrent(4).start().unwrap();
    assert_eq!(bounded("the handler starts", starts.recv()).await.unwrap(), "hang");
    for round in 0..60 {
        // A cut between the copy and the ack would leave two messages.
        if logs.count("messages to the end of the queue") == 0 {
            proxy.cut().await;
        }
        let healthy = round.to_string();
        broker.publish(queue, healthy.clone()).await.unwrap();
        loop {
            let body = bounded("a later message starts", starts.recv()).await.unwrap();
            assert_ne!(body, "hang", "a second worker in round {round}");
            if body == healthy {
                break;
            }
        }
    }
    assert_eq!(logs.count("messages to the end of the queue"), 1, "{}", logs.text());
}
