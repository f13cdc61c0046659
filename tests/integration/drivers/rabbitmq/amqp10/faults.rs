//! Errors, and faults of the broker and the network.

use std::collections::HashSet;
use std::time::Duration;

use fe2o3_amqp::types::primitives::{Array, Value};
use futures::FutureExt;
use futures::future::{join_all, try_join_all};
use lapin::options::QueueDeclareOptions;
use lapin::types::{AMQPValue, FieldTable};
use windlass::clock::{Clock, SystemClock, within};
use windlass::source::Nack;
use windlass::{Broker, ErrorKind, Message};

use crate::foreign::connect_plain;
use crate::foreign::{assert_fails, table, text};
use crate::support::rabbit::{Node, Options, QueueType, Raw};
use crate::support::{Direction, Logs, Proxy, bounded, log_to, receive, until, until_some};
use crate::url;

async fn broker_with(queue: &str) -> (&'static Node, Broker) {
    let node = Node::shared().await;
    let broker = windlass::open(&url(&node.uri())).await.unwrap();
    broker.create_queue(queue).await.unwrap();
    (node, broker)
}

#[tokio::test]
async fn errors_name_the_fix_and_hide_the_password() {
    let (node, broker) = broker_with("errors").await;
    let port = node.amqp_port();
    for (url, kind, text) in [
        (
            format!("amqp10://guest:secret@127.0.0.1:{port}/"),
            ErrorKind::Unauthorized,
            "check the credentials",
        ),
        (format!("amqp10://127.0.0.1:{port}/missing"), ErrorKind::NotFound, "missing"),
        ("amqp10://guest:secret@host:port".to_owned(), ErrorKind::Invalid, "port"),
        ("amqp10://guest:secret@localhost:1?colour=1".to_owned(), ErrorKind::Invalid, "`colour`"),
    ] {
        let error = windlass::open(&url).await.unwrap_err();
        let text_of_error = windlass::error::Chain(&error).to_string();
        assert_eq!(error.kind(), kind, "{text_of_error}");
        assert!(text_of_error.contains(text) && !text_of_error.contains("secret"), "{text_of_error}");
    }
    let error = broker.publish("errors", Message::new("").with_header("ratio", f64::NAN)).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("`ratio`"), "{error}");
    let error = broker.publish_after("errors", "", Duration::from_secs(1)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);

    Raw::connect(&node.uri()).await.declare("classic", QueueType::Classic, FieldTable::default()).await;
    for error in
        [broker.source("classic").await.err().unwrap(), broker.create_queue("classic").await.unwrap_err()]
    {
        assert_eq!(error.kind(), ErrorKind::Unsupported);
        assert!(error.to_string().contains("`amqp://`"), "{error}");
    }
}

#[tokio::test]
async fn percent_encoded_urls_are_decoded() {
    let node = Node::shared().await;
    let management = node.management();
    management.put_vhost("a/b").await;
    management.put_user("j@ne", "p:/%").await;
    management.put_permissions("a/b", "j@ne", [".*"; 3]).await;
    let url = format!("amqp10://j%40ne:p%3A%2F%25@localhost:{}/a%2Fb", node.amqp_port());
    let broker = windlass::open(&url).await.unwrap();
    broker.create_queue("é ü/%").await.unwrap();
    broker.publish("é ü/%", "{}").await.unwrap();
    let stats = async || broker.stats("é ü/%").await.unwrap().ready;
    until("the message is in the queue", async || stats().await == 1).await;
    broker.delete_queue("é ü/%").await.unwrap();
    assert_eq!(broker.stats("é ü/%").await.unwrap_err().kind(), ErrorKind::NotFound);
}

#[tokio::test]
async fn a_memory_alarm_blocks_publishing_and_not_consuming() {
    let node = Node::start(Options::new()).await;
    let broker = windlass::open(&url(&node.uri())).await.unwrap();
    broker.create_queue("alarm").await.unwrap();
    for _ in 0..3 {
        broker.publish("alarm", "{}").await.unwrap();
    }
    let open = broker.source("alarm").await.unwrap();
    let raw = Raw::connect(&node.uri()).await;
    let channel = raw.channel().await;
    let durable = QueueDeclareOptions { durable: true, ..Default::default() };
    channel.queue_declare("log".into(), durable, table(&[("x-queue-type", text("stream"))])).await.unwrap();
    node.memory_alarm(true).await;
    let error = bounded("publish", broker.publish("alarm", "late")).await.unwrap_err();
    assert!(matches!(error.kind(), ErrorKind::Refused | ErrorKind::Unconfirmed), "{error}");
    open.ack(receive(&open).await.receipt).await.unwrap();
    open.release().await.unwrap();
    // A service that starts now can consume, too.
    let late = windlass::open(&url(&node.uri())).await.unwrap();
    let source = late.source("alarm").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    let held = receive(&source).await;
    let stream = late.source("log").await.unwrap();
    assert_fails(bounded("receive", stream.receive()).await, ErrorKind::Unsupported, "is a stream,");
    node.memory_alarm(false).await;
    until("publishing works again", async || broker.publish("alarm", "{}").await.is_ok()).await;
    // The source learns only now that the broker moves its dead letters.
    source.nack(held.receipt, Nack::dead_letter("test")).await.unwrap();
    assert!(until_some("the dead letter arrives", || raw.get("alarm.dlq")).await.header("x-death").is_some());
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn a_frozen_broker_ends_every_call() {
    let node = Node::start(Options::new()).await;
    let broker = windlass::open(&url(&node.uri())).await.unwrap();
    broker.create_queue("frozen").await.unwrap();
    broker.publish("frozen", "{}").await.unwrap();
    let source = broker.source("frozen").await.unwrap();
    let delivery = receive(&source).await;
    node.freeze();
    let calls = async {
        assert!(broker.publish("frozen", "{}").await.is_err());
        assert!(broker.stats("frozen").await.is_err());
        let _ = source.ack(delivery.receipt).await;
        let _ = source.close().await;
        let _ = broker.close().await;
    };
    bounded("every call ends", calls).await;
    node.thaw();
}

/// Also checks that a pause does not count as an unsettled delivery.
#[tokio::test]
async fn a_paused_consumer_returns_what_the_broker_still_sends() {
    let (_, broker) = broker_with("paused").await;
    let (paused, other) = (broker.source("paused").await.unwrap(), broker.source("paused").await.unwrap());
    for number in 0..300 {
        broker.publish("paused", number.to_string()).await.unwrap();
    }
    // A fast consumer makes the broker send ahead.
    for _ in 0..100 {
        drop(paused.ack(receive(&paused).await.receipt));
    }
    let held = receive(&paused).await;
    paused.release().await.unwrap();
    for number in 300..310 {
        broker.publish("paused", number.to_string()).await.unwrap();
    }
    for _ in 0..209 {
        let delivery = receive(&other).await;
        assert_eq!(delivery.message.unsettled_deliveries(), 0);
        other.ack(delivery.receipt).await.unwrap();
    }
    paused.ack(held.receipt).await.unwrap();
    paused.close().await.unwrap();
    other.close().await.unwrap();
    assert_eq!(broker.stats("paused").await.unwrap().ready, 0);
}

#[tokio::test]
async fn a_cancelled_browse_returns_its_messages() {
    let (node, broker) = broker_with("browsed").await;
    try_join_all((0..1_000).map(|_| broker.publish("browsed", "{}"))).await.unwrap();
    let raw = Raw::connect(&node.uri()).await;
    let ready = async || raw.count("browsed").await.unwrap().0;
    let mut browse = broker.browse("browsed", 1_000).boxed();
    let start = async {
        while ready().await == 1_000 {
            assert!((&mut browse).now_or_never().is_none());
        }
    };
    bounded("the browse takes messages", start).await;
    drop(browse);
    until("the messages are back", async || ready().await == 1_000).await;
}

/// A login service may be down for a moment.
#[tokio::test]
async fn a_source_recovers_when_its_login_works_again() {
    let (node, broker) = broker_with("login").await;
    let management = node.management();
    let uri = node.uri_of("changing", [".*"; 3]).await;
    let source = windlass::open(&url(&uri)).await.unwrap().source("login").await.unwrap();
    management.put_user("changing", "other").await;
    let error = bounded("receive", source.receive()).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Unauthorized && error.is_transient(), "{error}");
    management.put_user("changing", "secret").await;
    broker.publish("login", "{}").await.unwrap();
    let delivery = until_some("the message arrives", async || source.receive().await.ok()).await;
    source.ack(delivery.receipt).await.unwrap();
}

/// The broker hangs up without a reason.
#[tokio::test]
async fn too_many_connections_are_not_a_missing_queue() {
    let node = Node::shared().await;
    node.add_vhost("crowded").await;
    let uri = format!("amqp10://127.0.0.1:{}/crowded", node.amqp_port());
    let broker = windlass::open(&uri).await.unwrap();
    broker.create_queue("few").await.unwrap();
    let source = broker.source("few").await.unwrap();
    node.ctl(&["set_vhost_limits", "-p", "crowded", r#"{"max-connections": 0}"#]).await;
    let error = bounded("receive", source.receive()).await.unwrap_err();
    assert!(error.is_transient() && error.to_string().contains("connection limit"), "{error}");
}

/// The client cannot read arrays of maps.
#[tokio::test]
async fn an_unreadable_message_is_dead_lettered() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (node, broker) = broker_with("unreadable").await;
    let table = Value::Map([(Value::from("a"), Value::from(1))].into_iter().collect());
    let body = Value::Array(Array(vec![table.clone(), table]));
    let mut connection = connect_plain(node).await;
    let mut session = fe2o3_amqp::Session::begin(&mut connection).await.unwrap();
    let mut sender = fe2o3_amqp::Sender::attach(&mut session, "test", "/queues/unreadable").await.unwrap();
    sender.send(body).await.unwrap();
    broker.publish("unreadable", Message::new("{}").with_id("a")).await.unwrap();
    let source = broker.source("unreadable").await.unwrap();
    let delivery = receive(&source).await;
    assert_eq!(delivery.message.id(), "a");
    source.ack(delivery.receipt).await.unwrap();
    // The broker has moved the message as it is.
    let raw = Raw::connect(&node.uri()).await;
    let letter = until_some("the message is dead-lettered", async || raw.get("unreadable.dlq").await).await;
    assert!(!letter.body.is_empty());
    let cause = letter.header("x-opt-header-windlass-cause");
    assert_eq!(cause, Some(&AMQPValue::LongString("unreadable".into())));
    source.close().await.unwrap();
    let [warning] = &logs.dead_letters()[..] else { panic!("{}", logs.text()) };
    assert!(warning.contains("attempt=1 cause=unreadable: "), "{warning}");
}

/// The broker takes a message back if it is not settled within `consumer_timeout`, which is 30 minutes by default.
#[tokio::test]
async fn a_handler_that_hangs_does_not_stop_its_source() {
    let node = Node::start(Options::new().config("consumer_timeout = 3000")).await;
    node.check_timeouts_often().await;
    let broker = windlass::open(&url(&node.uri())).await.unwrap();
    broker.create_queue("hanging").await.unwrap();
    broker.publish("hanging", Message::new("{}").with_id("a")).await.unwrap();
    let source = broker.source("hanging").await.unwrap();
    let hanging = receive(&source).await;
    let again = receive(&source).await;
    assert_eq!(again.message.id(), "a");
    source.ack(again.receipt).await.unwrap();
    assert_eq!(source.ack(hanging.receipt).await.unwrap_err().kind(), ErrorKind::Stale);
}

#[tokio::test]
async fn dead_letters_survive_if_another_service_creates_the_queue_again() {
    let (node, broker) = broker_with("again").await;
    let other = windlass::open(&node.uri()).await.unwrap();
    let source = broker.source("again").await.unwrap();
    broker.delete_queue("again").await.unwrap();
    other.create_queue("again").await.unwrap();
    other.publish("again", "{}").await.unwrap();
    let delivery = until_some("the message arrives", async || source.receive().await.ok()).await;
    source.nack(delivery.receipt, Nack::dead_letter("test")).await.unwrap();
    until("the message is dead-lettered", async || broker.stats("again.dlq").await.unwrap().ready == 1).await;
}

/// Callers drop `publish` in `select!`, or because their client hangs up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancelled_publish_does_not_fail_others() {
    let (_, broker) = broker_with("cancelled").await;
    let large = || broker.publish("cancelled", Message::new(vec![0; 1_000_000]));
    for spent in 0..20 {
        // At some point, the budget of the task ends in the middle of a message.
        for _ in 0..spent {
            tokio::task::consume_budget().await;
        }
        assert!(join_all((0..20).map(|_| large())).now_or_never().is_none());
        broker.publish("cancelled", "{}").await.unwrap();
    }
}

#[tokio::test]
async fn a_paused_source_leaves_the_queue_to_the_next_single_active_consumer() {
    let node = Node::shared().await;
    let mut arguments = FieldTable::default();
    arguments.insert("x-single-active-consumer".into(), AMQPValue::Boolean(true));
    Raw::connect(&node.uri()).await.declare("single", QueueType::Quorum, arguments).await;
    // No heartbeat comes to the aid of the paused source.
    let broker = windlass::open(&format!("{}?heartbeat=3600", url(&node.uri()))).await.unwrap();
    let (paused, other) = (broker.source("single").await.unwrap(), broker.source("single").await.unwrap());
    try_join_all((0..2).map(|_| broker.publish("single", "{}"))).await.unwrap();
    let delivery = receive(&paused).await;
    paused.release().await.unwrap();
    SystemClock.sleep(Duration::from_millis(50)).await;
    paused.nack(delivery.receipt, Nack::retry("test")).await.unwrap();
    let _next = bounded("the paused source leaves the queue", other.receive()).await.unwrap();
}

#[tokio::test]
async fn a_slow_handler_leaves_later_messages_to_others() {
    let (_, broker) = broker_with("later").await;
    let publish = async || broker.publish("later", "{}").await.unwrap();
    let (slow, other) = (broker.source("later").await.unwrap(), broker.source("later").await.unwrap());
    // At this pace, the source asks for more than one message.
    for _ in 0..40 {
        publish().await;
        slow.ack(receive(&slow).await.receipt).await.unwrap();
        SystemClock.sleep(Duration::from_millis(45)).await;
    }
    publish().await;
    let _slow = receive(&slow).await;
    for _ in 0..5 {
        publish().await;
        let next = within(&SystemClock, Duration::from_secs(30), receive(&other)).await;
        assert!(next.is_some(), "the slow source holds a message");
    }
}

/// A queue that has lost most of its nodes confirms nothing.
#[tokio::test]
async fn an_unavailable_queue_does_not_stop_publishing_to_others() {
    let node = Node::shared().await;
    let broker = windlass::open(&url(&node.uri())).await.unwrap();
    for queue in ["stuck", "healthy"] {
        broker.create_queue(queue).await.unwrap();
    }
    node.suspend("stuck").await;
    assert_eq!(broker.publish("stuck", "{}").await.unwrap_err().kind(), ErrorKind::Unconfirmed);
    broker.publish("healthy", "{}").await.unwrap();
    node.resume("stuck").await;
}

/// The client would call itself once for every two bytes of these maps.
#[tokio::test]
async fn a_long_array_of_maps_does_not_end_the_process() {
    let (node, broker) = broker_with("maps").await;
    let table =
        Value::Map([(Value::from("a".repeat(200).as_str()), Value::from("bb"))].into_iter().collect());
    let mut connection = connect_plain(node).await;
    let mut session = fe2o3_amqp::Session::begin(&mut connection).await.unwrap();
    let mut sender = fe2o3_amqp::Sender::attach(&mut session, "test", "/queues/maps").await.unwrap();
    sender.send(Value::Array(Array(vec![table; 1_000]))).await.unwrap();
    broker.publish("maps", Message::new("{}").with_id("a")).await.unwrap();
    let source = broker.source("maps").await.unwrap();
    assert_eq!(receive(&source).await.message.id(), "a");
    until("the array is dead-lettered", async || broker.stats("maps.dlq").await.unwrap().ready == 1).await;
}

/// The network fails while handlers fail, so that the socket takes no more retries.
#[tokio::test]
async fn a_lost_connection_is_noticed_while_the_socket_is_full() {
    let (node, broker) = broker_with("full").await;
    // A retry sends headers with this prefix.
    let note = "x".repeat(100_000);
    let publish = |_| broker.publish("full", Message::new("").with_header("windlass-note", note.as_str()));
    try_join_all((0..150).map(publish)).await.unwrap();
    let proxy = Proxy::start(node.amqp_port());
    let remote = windlass::open(&url(&node.uri_at(proxy.port()))).await.unwrap();
    let source = remote.source("full").await.unwrap();
    let mut held = Vec::new();
    for _ in 0..150 {
        held.push(receive(&source).await.receipt);
    }
    let accepted = proxy.counts().accepted;
    let stall = |on| [Direction::ToBroker, Direction::ToClient].map(|direction| proxy.stall(direction, on));
    stall(true);
    let retries = async {
        for receipt in held {
            let sent = source.nack(receipt, Nack::retry("test"));
            if within(&SystemClock, Duration::from_secs(1), sent).await.is_none() {
                break;
            }
        }
        proxy.until(|counts| counts.accepted > accepted).await;
        stall(false);
    };
    let again = until_some("a message arrives", async || source.receive().await.ok());
    let (again, ()) = tokio::join!(again, retries);
    source.ack(again.receipt).await.unwrap();
}

#[tokio::test]
async fn a_large_message_arrives_over_a_slow_network() {
    let (node, broker) = broker_with("slow-network").await;
    let proxy = Proxy::start(node.amqp_port());
    let remote = windlass::open(&url(&node.uri_at(proxy.port()))).await.unwrap();
    let source = remote.source("slow-network").await.unwrap();
    broker.publish("slow-network", "{}").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    // 40 KB per second.
    proxy.delay(Direction::ToClient, Duration::from_millis(400));
    broker.publish("slow-network", vec![0; 1_000_000]).await.unwrap();
    let delivery = until_some("the message arrives", async || source.receive().await.ok()).await;
    assert_eq!(delivery.message.body().len(), 1_000_000);
}

#[tokio::test]
async fn a_lost_connection_repeats_no_message_in_a_browse() {
    let (node, broker) = broker_with("repeated").await;
    let publish =
        |id: usize| broker.publish("repeated", Message::new(vec![0; 1_000]).with_id(id.to_string()));
    try_join_all((0..400).map(publish)).await.unwrap();
    let proxy = Proxy::start(node.amqp_port());
    let remote = windlass::open(&url(&node.uri_at(proxy.port()))).await.unwrap();
    proxy.cut_after(100_000, Direction::ToClient);
    match remote.browse("repeated", 400).await {
        // The browse can go on only if it had seen no message before the cut.
        Ok(browsed) => {
            assert_eq!(browsed.iter().map(Message::id).collect::<HashSet<_>>().len(), browsed.len())
        }
        Err(error) => assert_eq!(error.kind(), ErrorKind::Disconnected, "{error}"),
    }
}

#[tokio::test]
async fn a_dead_letter_starts_without_unsettled_deliveries() {
    let (node, broker) = broker_with("crashed").await;
    broker.publish("crashed", "{}").await.unwrap();
    let proxy = Proxy::start(node.amqp_port());
    let remote = windlass::open(&url(&node.uri_at(proxy.port()))).await.unwrap();
    let lost = remote.source("crashed").await.unwrap();
    let _unsettled = receive(&lost).await;
    proxy.cut().await;
    let source = broker.source("crashed").await.unwrap();
    let delivery = receive(&source).await;
    assert_eq!(delivery.message.unsettled_deliveries(), 1);
    source.nack(delivery.receipt, Nack::dead_letter("test")).await.unwrap();
    let letter = async || broker.browse("crashed.dlq", 1).await.unwrap().pop();
    assert_eq!(until_some("the dead letter arrives", letter).await.unsettled_deliveries(), 0);
}

/// While a paused consumer waits for a handler, the engine calls the driver every 10 s, and there is nothing to send.
#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn a_released_source_keeps_its_connection() {
    // The broker ends connections that are silent for 16 to 24 s.
    let node = Node::start(Options::new().config("heartbeat = 8")).await;
    let broker = windlass::open(&url(&node.uri())).await.unwrap();
    broker.create_queue("released").await.unwrap();
    broker.publish("released", "{}").await.unwrap();
    let source = broker.source("released").await.unwrap();
    let held = receive(&source).await;
    for _ in 0..30 {
        source.release().await.unwrap();
        SystemClock.sleep(Duration::from_secs(1)).await;
    }
    source.ack(held.receipt).await.unwrap();
}

/// Dead letters are copies in a queue that was created over `amqp://`.
#[tokio::test]
async fn a_dead_letter_after_the_time_limit_of_the_broker_is_not_copied() {
    let node = Node::start(Options::new().config("consumer_timeout = 3000")).await;
    node.check_timeouts_often().await;
    let other = windlass::open(&node.uri()).await.unwrap();
    other.create_queue("late").await.unwrap();
    other.publish("late", "{}").await.unwrap();
    let broker = windlass::open(&url(&node.uri())).await.unwrap();
    let source = broker.source("late").await.unwrap();
    let late = receive(&source).await;
    until("the message is back", async || other.stats("late").await.unwrap().ready == 1).await;
    let error = source.nack(late.receipt, Nack::dead_letter("test")).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Stale);
    assert!(other.browse("late.dlq", 1).await.unwrap().is_empty());
}
