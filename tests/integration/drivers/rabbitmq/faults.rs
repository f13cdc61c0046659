//! Faults of the broker, of the network and of other programs.

use std::future::{pending, ready};
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::join_all;
use lapin::types::{AMQPValue, FieldTable};
use windlass::clock::{Clock, SystemClock, within};
use windlass::codec::Raw as RawCodec;
use windlass::connection::{Credentials, Settings};
use windlass::rabbitmq::{Config, RabbitMq};
use windlass::source::{Delivery, Health, Nack};
use windlass::{Broker, Connector, Context, ErrorKind, HandlerError, Message, MessageSource, QueueConsumer};

use crate::support::ledger::Ledger;
use crate::support::rabbit::{Node, Options, QueueType, Raw};
use crate::support::{Proxy, bounded, receive, until, until_some};
use crate::{broker_with, broker_with_losses, until_ready};

#[tokio::test(start_paused = true)]
async fn an_unreachable_broker_is_an_error_after_30_seconds() {
    let start = SystemClock.now();
    let error = windlass::open("amqp://127.0.0.1:1,127.0.0.1:2").await.unwrap_err().to_string();
    let took = SystemClock.now() - start;
    assert!(error.contains("127.0.0.1:1") && error.contains("127.0.0.1:2"), "{error}");
    assert!((25..40).contains(&took.as_secs()), "{took:?}");
}

#[tokio::test]
async fn a_dead_host_is_skipped() {
    let node = Node::shared().await;
    let mut config = Config::from_uri(&node.uri()).unwrap();
    config.hosts.insert(0, "127.0.0.1:1".to_owned());
    let broker = bounded("connect", RabbitMq::new(config).connect()).await.unwrap();
    broker.create_queue("second-host").await.unwrap();
}

#[tokio::test]
async fn a_rotated_password_is_used_after_a_lost_connection() {
    let node = Node::shared().await;
    let management = node.management();
    management.put_user("rotated", "first").await;
    management.put_permissions(node.vhost(), "rotated", [".*"; 3]).await;
    let proxy = Proxy::start(node.amqp_port());
    let password = Arc::new(Mutex::new("first".to_owned()));
    let (current, uri) = (Arc::clone(&password), node.uri_at(proxy.port()));
    let login = move || ready(Ok(Credentials::new(current.lock().unwrap().clone()).with_user("rotated")));
    let broker = Connector::new(Settings::new(uri)).credentials(login).connect().await.unwrap();
    broker.create_queue("rotated").await.unwrap();
    let ledger = Ledger::default();
    let _consumer = ledger.consume(&broker, "rotated").await;
    management.put_user("rotated", "second").await;
    "second".clone_into(&mut password.lock().unwrap());
    proxy.cut().await;
    until("the message is published", async || broker.publish("rotated", "1").await.is_ok()).await;
    ledger.until(1).await;
}

#[tokio::test]
async fn a_full_dead_letter_queue_does_not_stop_healthy_messages() {
    let node = Node::shared().await;
    let raw = Raw::connect(&node.uri()).await;
    let mut full = FieldTable::default();
    full.insert("x-max-length".into(), AMQPValue::LongInt(1));
    full.insert("x-overflow".into(), AMQPValue::LongString("reject-publish".into()));
    raw.declare("mixed.dlq", QueueType::Classic, full).await;
    let (_, broker) = broker_with("mixed").await;
    for number in 0..2_000 {
        let body = if number % 50 == 0 { "bad" } else { "good" };
        broker.publish("mixed", Message::new(body).with_id(number.to_string())).await.unwrap();
    }
    let reject = |body: Bytes, _: Context| {
        std::future::ready(if body == "bad" { Err(HandlerError::terminal("bad")) } else { Ok(()) })
    };
    let source = broker.source("mixed").await.unwrap();
    let consumer = QueueConsumer::with_codec(source, RawCodec, reject).max_concurrent(16).start().unwrap();
    until("all healthy messages are acked", async || consumer.stats().acked == 1_960).await;
    assert!(matches!(consumer.health(), Health::NotReady { .. }), "{:?}", consumer.health());
}

#[tokio::test]
async fn a_deleted_dead_letter_queue_is_created_again() {
    let (_, broker) = broker_with("letters").await;
    broker.delete_queue("letters.dlq").await.unwrap();
    broker.publish("letters", Message::new("{}").with_id("a")).await.unwrap();
    let source = broker.source("letters").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!(broker.browse("letters.dlq", 10).await.unwrap()[0].id(), "a");
}

#[tokio::test]
async fn nan_and_infinity_in_headers_are_refused() {
    let (_, broker) = broker_with("headers").await;
    for value in [f64::NAN, f64::INFINITY] {
        let error =
            broker.publish("headers", Message::new("").with_header("ratio", value)).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("`ratio`"), "{error}");
    }
    broker.publish("headers", "{}").await.unwrap();
}

#[tokio::test]
async fn a_message_above_the_size_limit_does_not_affect_other_publishes() {
    let (_, broker) = broker_with("sizes").await;
    let publishes = (0..200).map(|number| {
        let body = vec![0; if number == 100 { 3_000_000 } else { 100 }];
        broker.publish("sizes", Message::new(body))
    });
    let outcomes = join_all(publishes).await.into_iter().enumerate();
    let failed = outcomes.filter_map(|(number, outcome)| Some((number, outcome.err()?.kind())));
    assert_eq!(Vec::from_iter(failed), [(100, ErrorKind::Refused)]);
    until_ready(&broker, "sizes", 199).await;
}

/// RabbitMQ closes the connection if an error has more than 255 bytes, but fewer characters.
#[tokio::test]
async fn a_missing_queue_with_a_long_name_does_not_end_the_connection() {
    let (broker, lost) = broker_with_losses().await;
    for (name, kind) in [
        ("a".repeat(237), ErrorKind::NotFound),
        ("é".repeat(50), ErrorKind::NotFound),
        ("é".repeat(51), ErrorKind::Invalid),
    ] {
        assert_eq!(broker.source(&name).await.err().unwrap().kind(), kind, "{name}");
        assert!(broker.publish(&name, "{}").await.is_err(), "{name}");
    }
    assert!(lost.lock().unwrap().is_empty(), "{lost:?}");
}

#[tokio::test]
async fn messages_behind_a_hung_handler_go_to_another_consumer() {
    let (_, broker) = broker_with("hanging").await;
    let fast = async |numbers: Range<u32>| {
        for number in numbers {
            broker.publish("hanging", number.to_string()).await.unwrap();
        }
    };
    let hangs = Arc::new(AtomicBool::new(false));
    let has_started = Arc::clone(&hangs);
    let hang = move |body: Bytes, _: Context| {
        let has_started = Arc::clone(&has_started);
        async move {
            if body == "hang" {
                has_started.store(true, Ordering::Relaxed);
                std::future::pending::<()>().await;
            }
            Ok::<_, HandlerError>(())
        }
    };
    fast(0..300).await;
    broker.publish("hanging", "hang").await.unwrap();
    fast(300..400).await;
    let source = broker.source("hanging").await.unwrap();
    let consumer = QueueConsumer::with_codec(source, RawCodec, hang).start().unwrap();
    until("a handler hangs", async || hangs.load(Ordering::Relaxed)).await;
    let other = Ledger::default().consume(&broker, "hanging").await;
    let all = async || consumer.stats().acked + other.stats().acked >= 400;
    until("the other messages are acked", all).await;
    other.stop().await;
    drop(consumer);
}

/// lapin never reuses the number of a channel that the broker closed, and there are 2,047.
#[tokio::test]
async fn the_connection_survives_thousands_of_refused_commands() {
    let (_, broker) = broker_with("found").await;
    for _ in 0..50 {
        for stats in join_all((0..50).map(|_| broker.stats("missing"))).await {
            assert_eq!(stats.unwrap_err().kind(), ErrorKind::NotFound);
        }
        broker.stats("found").await.unwrap();
    }
}

/// lapin cancels a dropped consumer in another thread. After the channel is closed, this cancel ends the connection.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn closing_many_sources_ends_no_connection() {
    let (broker, lost) = broker_with_losses().await;
    broker.create_queue("closed").await.unwrap();
    let close = async || {
        for _ in 0..100 {
            let source = broker.source("closed").await.unwrap();
            let _ = source.receive().now_or_never(); // starts the consumer
            source.close().await.unwrap();
        }
    };
    bounded("close 800 sources", join_all((0..8).map(|_| close()))).await;
    assert!(lost.lock().unwrap().is_empty(), "{lost:?}");
}

#[tokio::test]
async fn an_existing_queue_is_accepted_and_a_stream_is_refused() {
    let node = Node::shared().await;
    let raw = Raw::connect(&node.uri()).await;
    raw.declare("limited", QueueType::Quorum, FieldTable::default()).await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    broker.create_queue("limited").await.unwrap();
    let mut stream = FieldTable::default();
    stream.insert("x-queue-type".into(), AMQPValue::LongString("stream".into()));
    let options = lapin::options::QueueDeclareOptions { durable: true, ..Default::default() };
    raw.channel().await.queue_declare("log".into(), options, stream).await.unwrap();
    let error = broker.create_queue("log").await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("stream"), "{error}");
}

#[tokio::test]
async fn a_memory_alarm_blocks_publishing_and_not_consuming() {
    let node = Node::start(Options::new()).await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    broker.create_queue("alarm").await.unwrap();
    for number in 0..10 {
        broker.publish("alarm", number.to_string()).await.unwrap();
    }
    node.memory_alarm(true).await;
    let error = broker.publish("alarm", "{}").await.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Refused | ErrorKind::Unconfirmed), "{error}");
    let health = broker.health().await;
    assert!(matches!(&health, Health::NotReady { reason } if reason.contains("alarm")), "{health:?}");
    // A retry needs a copy of the message. It waits in the process, and does not hold up the others.
    let source = broker.source("alarm").await.unwrap();
    let failed = receive(&source).await;
    source.nack(failed.receipt, Nack::retry("failed")).await.unwrap();
    source.close().await.unwrap();
    let ledger = Ledger::default();
    let consumer = ledger.consume(&broker, "alarm").await;
    ledger.until(10).await;
    let report = consumer.stop().await;
    assert!(report.error.is_none() && report.stats.acked >= 10, "{report:?}");
    node.memory_alarm(false).await;
    until("publishing works again", async || broker.publish("alarm", "{}").await.is_ok()).await;
    until("the broker is ready again", async || broker.health().await == Health::Ready).await;

    node.memory_alarm(true).await;
    for _ in 0..3 {
        let published = within(&SystemClock, Duration::from_millis(200), broker.publish("alarm", "{}")).await;
        assert!(published.is_none());
    }
    let closed = within(&SystemClock, Duration::from_secs(15), broker.close()).await;
    assert!(closed.is_some(), "closing takes more than 15 s");
}

#[tokio::test]
async fn the_credentials_are_read_once_for_each_connection() {
    let node = Node::shared().await;
    let (uri, reads) = (node.uri(), Arc::new(AtomicUsize::new(0)));
    let count = Arc::clone(&reads);
    let login = move || {
        count.fetch_add(1, Ordering::Relaxed);
        ready(Ok(Credentials::new("guest")))
    };
    let broker = Connector::new(Settings::new(uri)).credentials(login).connect().await.unwrap();
    broker.create_queue("settings").await.unwrap();
    for _ in 0..10 {
        broker.publish("settings", "{}").await.unwrap();
    }
    assert_eq!(reads.load(Ordering::Relaxed), 2); // one to consume, and one to publish
}

#[tokio::test]
async fn credentials_that_never_arrive_are_read_again_after_10_seconds() {
    let (node, direct) = broker_with("no-settings").await;
    let proxy = Proxy::start(node.amqp_port());
    let (uri, reads) = (node.uri_at(proxy.port()), AtomicUsize::new(0));
    let login = move || {
        let hangs = reads.fetch_add(1, Ordering::Relaxed) == 1;
        async move { if hangs { pending().await } else { Ok(Credentials::new("guest")) } }
    };
    let broker = Connector::new(Settings::new(uri)).credentials(login).connect().await.unwrap();
    let source = broker.source("no-settings").await.unwrap();
    proxy.cut().await;
    direct.publish("no-settings", "{}").await.unwrap();
    let received = async { until_some("a message comes", async || source.receive().await.ok()).await };
    assert!(within(&SystemClock, Duration::from_secs(30), received).await.is_some());
}

/// Like an OAuth 2 token that has expired. Up to RabbitMQ 4.2.5, its connection stays open.
#[tokio::test]
async fn a_login_that_is_refused_is_replaced_by_the_current_one() {
    let (node, _) = broker_with("logins").await;
    let management = node.management();
    for user in ["login-1", "login-2"] {
        management.put_user(user, "secret").await;
        management.put_permissions(node.vhost(), user, [".*"; 3]).await;
    }
    let (uri, current) = (node.uri(), Arc::new(AtomicUsize::new(1)));
    let number = Arc::clone(&current);
    let login = move || {
        let user = format!("login-{}", number.load(Ordering::Relaxed));
        ready(Ok(Credentials::new("secret").with_user(user)))
    };
    let broker = Connector::new(Settings::new(uri)).credentials(login).connect().await.unwrap();
    broker.publish("logins", "{}").await.unwrap();
    management.put_permissions(node.vhost(), "login-1", [""; 3]).await;
    current.store(2, Ordering::Relaxed);
    let published = until_some("the new login is used", async || {
        // Without this pause, the refused channels would use up their numbers, and that alone would cause a new login.
        SystemClock.sleep(Duration::from_secs(1)).await;
        // Needs a new channel. The broker remembers the permissions of the first one.
        broker.publish("logins.dlq", "{}").await.ok()
    });
    published.await;
}

/// Returns a source with a message of a queue that is deleted and created again.
async fn source_of_recreated(queue: &str) -> (Broker, Arc<dyn MessageSource>, Delivery) {
    let (_, broker) = broker_with(queue).await;
    broker.publish(queue, "{}").await.unwrap();
    let source = broker.source(queue).await.unwrap();
    let held = receive(&source).await;
    broker.delete_queue(queue).await.unwrap();
    // RabbitMQ 3.10 does not end the consumer if the queue is back at once.
    until("the broker ends the consumer", async || source.extend(&held.receipt).await.is_err()).await;
    broker.create_queue(queue).await.unwrap();
    (broker, source, held)
}

/// The engine releases a source by itself if it is not read for 10 s.
#[tokio::test]
async fn a_source_that_is_released_after_its_consumer_ended_receives_again() {
    let (broker, source, held) = source_of_recreated("ended-released").await;
    assert_eq!(source.ack(held.receipt).await.unwrap_err().kind(), ErrorKind::Stale);
    source.release().await.unwrap();
    broker.publish("ended-released", "{}").await.unwrap();
    let _ = until_some("a message arrives", async || source.receive().await.ok()).await;
}

/// The second `receive` needs a new consumer.
#[tokio::test]
async fn a_new_consumer_does_not_revive_old_deliveries() {
    let (broker, source, held) = source_of_recreated("ended-revived").await;
    broker.publish("ended-revived", "{}").await.unwrap();
    let _next = until_some("a message arrives", async || source.receive().await.ok()).await;
    let retried = source.nack(held.receipt, Nack::retry_after(Duration::from_millis(10), "test")).await;
    assert_eq!(retried.unwrap_err().kind(), ErrorKind::Stale);
}
