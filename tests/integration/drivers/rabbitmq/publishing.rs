//! Publishing: each message has its own outcome, and no password is logged.

use std::ops::Range;
use std::time::Duration;

use futures::future::join_all;
use futures::{FutureExt, StreamExt, TryStreamExt};
use lapin::types::{AMQPValue, FieldTable};
use serde_json::json;
use windlass::clock::{SystemClock, within};
use windlass::error::Chain;
use windlass::rabbitmq::{Config, Properties, RabbitMq};
use windlass::source::Nack;
use windlass::{Error, ErrorKind, Message};

use crate::foreign::{ALL, Foreign, Handled};
use crate::support::rabbit::{QueueType, Raw};
use crate::support::{Direction, Logs, Proxy, bounded, log_to, receive, until};
use crate::{broker_with, broker_with_losses, until_ready};

#[tokio::test]
async fn each_of_thousands_of_publishes_has_its_own_outcome() {
    let (_, broker) = broker_with("half").await;
    let queues = ["half", "half-missing"];
    let outcomes = join_all((0..4_000).map(|number| broker.publish(queues[number % 2], "{}"))).await;
    for (number, outcome) in outcomes.iter().enumerate() {
        let kind = outcome.as_ref().err().map(windlass::Error::kind);
        assert_eq!(kind, (number % 2 == 1).then_some(ErrorKind::Unroutable), "publish {number}");
    }
    until_ready(&broker, "half", 2_000).await;
}

#[tokio::test]
async fn a_full_queue_has_exactly_the_confirmed_messages() {
    let (node, broker) = broker_with("unused").await;
    let raw = Raw::connect(&node.uri()).await;
    let mut full = FieldTable::default();
    full.insert("x-max-length".into(), AMQPValue::LongInt(100));
    full.insert("x-overflow".into(), AMQPValue::LongString("reject-publish".into()));
    raw.declare("full", QueueType::Classic, full).await;
    let outcomes = join_all((0..1_000).map(|_| broker.publish("full", "{}"))).await;
    assert_eq!(outcomes.iter().filter(|outcome| outcome.is_ok()).count(), 100);
    assert!(
        outcomes.iter().flat_map(|outcome| outcome.as_ref().err()).all(|e| e.kind() == ErrorKind::Refused)
    );
    until_ready(&broker, "full", 100).await;
}

#[tokio::test]
async fn dropping_a_publish_does_not_affect_the_others() {
    let (_, broker) = broker_with("dropped-publish").await;
    broker.publish("dropped-publish", "{}").await.unwrap();
    let publishes = (0..1_000).map(|number| {
        let publish = broker.publish("dropped-publish", "{}");
        async move { if number % 2 == 0 { publish.now_or_never() } else { Some(publish.await) } }
    });
    let outcomes = join_all(publishes).await;
    assert!(outcomes.iter().flatten().all(Result::is_ok));
    assert!(outcomes.iter().flatten().count() >= 500);
    broker.close().await.unwrap();
}

#[tokio::test]
async fn properties_are_published_with_and_without_a_delay() {
    let broker = Foreign::new("reply", json!({"x-max-priority": 5})).await.connect(ALL).await;
    let mut properties = Properties::default();
    properties.reply_to = Some("answers".to_owned());
    properties.priority = Some(3);
    let message = Message::new("{}").with_metadata(properties);
    broker.publish("reply", message.clone()).await.unwrap();
    broker.publish_after("reply", message, Duration::from_millis(10)).await.unwrap();
    let source = broker.source("reply").await.unwrap();
    for _ in 0..2 {
        let delivery = receive(&source).await;
        let found = delivery.message.metadata::<Properties>().unwrap();
        assert_eq!((found.reply_to.as_deref(), found.priority), (Some("answers"), Some(3)));
    }
}

#[tokio::test]
async fn headers_that_exceed_a_frame_are_refused_before_sending() {
    let (broker, lost) = broker_with_losses().await;
    broker.create_queue("frames").await.unwrap();
    broker.publish("frames", "{}").await.unwrap();
    for bytes in [131_072, 1_000_000] {
        let large = Message::new("{}").with_header("large", "x".repeat(bytes));
        let (refused, other) =
            futures::join!(broker.publish("frames", large), broker.publish("frames", "{}"));
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::Invalid);
        other.unwrap();
    }
    assert!(lost.lock().unwrap().is_empty(), "{lost:?}");
}

#[tokio::test]
async fn a_user_without_permission_to_write_is_refused() {
    let (node, _) = broker_with("unwritten").await;
    let broker = windlass::open(&node.uri_of("silent", [".*", "", ".*"]).await).await.unwrap();
    for outcome in join_all((0..10).map(|_| broker.publish("unwritten", "{}"))).await {
        assert_eq!(outcome.unwrap_err().kind(), ErrorKind::Refused);
    }
}

#[tokio::test]
async fn a_publish_without_a_connection_is_not_sent_later() {
    let (node, direct) = broker_with("offline").await;
    let proxy = Proxy::start(node.amqp_port());
    let broker =
        windlass::open(&format!("{}?publish_timeout_ms=2000", node.uri_at(proxy.port()))).await.unwrap();
    broker.publish("offline", "{}").await.unwrap();
    // The broker gets this message, and its confirmation does not arrive.
    proxy.stall(Direction::ToClient, true);
    assert_eq!(broker.publish("offline", "{}").await.unwrap_err().kind(), ErrorKind::Unconfirmed);
    until_ready(&direct, "offline", 2).await;
    proxy.refuse(true).await;
    proxy.stall(Direction::ToClient, false);
    proxy.cut().await;
    let is_offline =
        async || broker.publish("offline", "{}").await.unwrap_err().kind() == ErrorKind::Disconnected;
    let are_offline = async || join_all((0..10).map(|_| is_offline())).await == [true; 10];
    until("the client has noticed the cut", are_offline).await;
    proxy.refuse(false).await;
    until("publishing works again", async || broker.publish("offline", "{}").await.is_ok()).await;
    until_ready(&direct, "offline", 3).await;
    broker.close().await.unwrap();
    assert_eq!(broker.publish("offline", "{}").await.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test]
async fn the_longest_queue_name_works_and_invalid_names_are_errors() {
    let (_, broker) = broker_with("unused").await;
    let longest = "n".repeat(237);
    broker.create_queue(&longest).await.unwrap();
    broker.publish(&longest, "{}").await.unwrap();
    let source = broker.source(&longest).await.unwrap();
    let delivery = receive(&source).await;
    let retry = Nack::retry_after(Duration::from_millis(10), "test");
    source.nack(delivery.receipt, retry).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    for name in ["n".repeat(256), String::new()] {
        assert_eq!(broker.source(&name).await.err().unwrap().kind(), ErrorKind::Invalid);
        assert_eq!(broker.stats(&name).await.unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(broker.browse(&name, 1).await.unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(broker.delete_queue(&name).await.unwrap_err().kind(), ErrorKind::Invalid);
    }
}

#[tokio::test]
async fn errors_and_logs_contain_no_password_and_no_user() {
    let (logs, mut shown) = (Logs::default(), String::new());
    let _guard = log_to(logs.clone());
    let mut show = |error: Error| shown += &format!("{error:?} {}\n", Chain(&error));
    let (node, _) = broker_with("shown").await;
    let (management, proxy) = (node.management(), Proxy::start(node.amqp_port()));
    management.put_user("Tom", "Sesame").await;
    management.put_permissions(node.vhost(), "Tom", ["", "", ".*"]).await;
    management.put_vhost("closed").await;
    let mut config = Config::from_uri(&node.uri_at(proxy.port())).unwrap();
    (config.user, config.password) = ("Tom".to_owned(), "Sesame".to_owned());
    for (virtual_host, password, kind) in [
        ("/", "Sesame2", ErrorKind::Unauthorized),
        ("missing", "Sesame", ErrorKind::NotFound),
        ("closed", "Sesame", ErrorKind::Unauthorized),
    ] {
        let mut config = config.clone();
        (config.virtual_host, config.password) = (virtual_host.to_owned(), password.to_owned());
        // A connect that is repeated takes 30 s.
        let connected = within(&SystemClock, Duration::from_secs(20), RabbitMq::new(config).connect()).await;
        let error = connected.expect("connecting fails at once").unwrap_err();
        assert_eq!(error.kind(), kind, "{virtual_host}: {error}");
        show(error);
    }
    let settings = format!("{config:?}");
    let broker = RabbitMq::new(config).connect().await.unwrap();
    show(broker.publish("shown", "{}").await.unwrap_err());
    show(broker.create_queue("other").await.unwrap_err());
    let source = broker.source("shown").await.unwrap();
    management.put_user("Tom", "Sesame3").await;
    proxy.cut().await;
    show(bounded("receive", source.receive()).await.unwrap_err());
    until("the lost connection is logged", async || logs.text().contains("lost the connection")).await;
    shown += &(settings + &logs.text());
    assert!(!shown.contains("Sesame") && !shown.contains("Tom"), "{shown}");
}

/// Like a quorum queue that has lost the majority of its nodes.
#[tokio::test]
async fn a_queue_that_confirms_nothing_leaves_room_for_others() {
    let (node, _) = broker_with("suspended").await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    broker.create_queue("healthy").await.unwrap();
    node.suspend("suspended").await;
    let stuck = join_all((0..1_000).map(|_| broker.publish("suspended", "{}"))).await;
    let published = broker.publish("healthy", "{}").await;
    node.resume("suspended").await;
    assert!(stuck.iter().all(Result::is_err), "the suspended queue has confirmed a message");
    published.unwrap();
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn bulk_to_a_distant_broker_keeps_its_order_and_needs_few_round_trips() {
    let queue = Foreign::new("far-bulk", json!({})).await;
    let proxy = Proxy::start(queue.node.amqp_port());
    let broker = windlass::open(&format!("{}?publish_timeout_ms=60000", queue.node.uri_at(proxy.port())))
        .await
        .unwrap();
    proxy.delay(Direction::ToClient, Duration::from_millis(20));
    let messages = |ids: Range<usize>| ids.map(|id| Message::new("").with_id(id.to_string()));
    broker.publish_all(&queue.name, messages(0..6_000)).try_collect::<()>().await.unwrap();

    // The first message goes alone. No confirmation arrives for the others.
    let mut results = broker.publish_all(&queue.name, messages(6_000..8_000));
    results.next().await.unwrap().unwrap();
    proxy.stall(Direction::ToClient, true);
    let resume = async {
        queue.until_counts(7_601, 0).await;
        proxy.stall(Direction::ToClient, false);
    };
    tokio::join!(results.try_collect::<()>(), resume).0.unwrap();

    let handled = Handled::default();
    let _consumer = handled.consume(queue.connect(ALL).await.source(&queue.name).await.unwrap());
    handled.until(8_000).await;
    assert!(handled.ids().is_sorted());
}

/// Each message from 1 MiB on has its own channel, and the broker keeps no order between channels.
#[tokio::test]
async fn bulk_keeps_the_order_of_large_and_small_messages() {
    let (_, broker) = broker_with("bulk-large").await;
    let messages = (0..300).map(|number| {
        let size = if [0, 100, 101, 200, 299].contains(&number) { 1 << 20 } else { 10 };
        Message::new(vec![b'x'; size]).with_id(number.to_string())
    });
    broker.publish_all("bulk-large", messages).try_collect::<()>().await.unwrap();

    until_ready(&broker, "bulk-large", 300).await;
    let found = broker.browse("bulk-large", 300).await.unwrap();
    let numbers: Vec<usize> = found.iter().map(|message| message.id().parse().unwrap()).collect();
    assert_eq!(numbers, Vec::from_iter(0..300));
}
