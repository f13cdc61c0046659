//! Declared quorum queues and dead-letter queues keep their messages, also beside the queues of earlier releases.

use std::collections::BTreeSet;
use std::sync::Mutex;
use std::time::Duration;

use serde_json::{Value, json};
use windlass::clock::{Clock, SystemClock};
use windlass::source::{Health, Nack, Risk, SourceOptions};
use windlass::topology::{QueueSpec, Topology};
use windlass::{Broker, Context, HandlerError, Message, QueueConsumer};

use crate::foreign::Foreign;
use crate::recovery::Site;
use crate::support::child::{self, Child};
use crate::support::rabbit::limits::limit_all_queues;
use crate::support::rabbit::{Node, Raw, Series};
use crate::support::{Logs, log_to, receive, until};
use crate::until_ready;

fn orders() -> Topology {
    Topology::new().queue(QueueSpec::quorum("orders"))
}

/// The arguments with which 0.2 declares `QueueSpec::quorum`.
fn bare() -> Value {
    json!({"x-queue-type": "quorum"})
}

/// The arguments with which 0.2 creates a dead-letter queue.
fn only_the_limit() -> Value {
    json!({"x-queue-type": "quorum", "x-delivery-limit": 1_000_000})
}

async fn connect() -> (&'static Node, Broker) {
    let node = Node::shared().await;
    (node, windlass::open(&format!("{}?publish_timeout_ms=60000", node.uri())).await.unwrap())
}

async fn arguments_of(node: &Node, queue: &str) -> Value {
    node.management().try_get(&node.api_path("queues", queue)).await.unwrap()["arguments"].take()
}

async fn publish(broker: &Broker, ids: std::ops::Range<usize>) {
    let publish = |id: usize| broker.publish("orders", Message::new("7").with_id(id.to_string()));
    futures::future::try_join_all(ids.map(publish)).await.unwrap();
}

/// Delivers all messages to a client that closes its channel, more often than RabbitMQ 4 allows by default.
async fn lose_deliveries(node: &Node, count: u32) {
    let raw = Raw::connect(&node.uri()).await;
    let until_ready = async |count| {
        let has_count = async || raw.count("orders").await.is_some_and(|found| found.0 == count);
        until(&format!("{count} messages are ready"), has_count).await;
    };
    for _ in 0..25 {
        let channel = raw.channel().await;
        let consume =
            channel.basic_consume("orders".into(), "".into(), Default::default(), Default::default());
        let _consumer = consume.await.unwrap();
        until_ready(0).await;
        channel.close(200, "".into()).await.unwrap();
        until_ready(count).await;
    }
}

/// Removes the messages of these queues, and returns their ids.
async fn take_ids(node: &Node, queues: &[&str]) -> BTreeSet<String> {
    let (raw, mut ids) = (Raw::connect(&node.uri()).await, BTreeSet::new());
    for queue in queues {
        if raw.count(queue).await.is_some() {
            while let Some(message) = raw.get(queue).await {
                ids.insert(message.id().to_owned());
            }
        }
    }
    ids
}

#[tokio::test]
async fn a_declared_quorum_queue_outlasts_the_default_delivery_limit() {
    let (node, broker) = connect().await;
    broker.declare(&orders()).await.unwrap();
    publish(&broker, 0..10).await;
    lose_deliveries(node, 10).await;
}

/// A service whose `main` fails 50 ms after its consumer has started. No call has ended by then.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the test of a crash loop"]
async fn child_that_fails_after_its_start() {
    let broker = windlass::open(&child::arguments()[0]).await.unwrap();
    broker.declare(&orders()).await.unwrap();
    let ship = |_: u32, _: Context| std::future::pending::<Result<(), HandlerError>>();
    let source = broker.source("orders").await.unwrap();
    let _consumer = QueueConsumer::new(source, ship).max_concurrent(16).start().unwrap();
    SystemClock.sleep(Duration::from_millis(50)).await;
    std::process::exit(1);
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn a_crash_loop_loses_no_message_of_a_declared_quorum_queue() {
    let (node, broker) = connect().await;
    broker.declare(&orders()).await.unwrap();
    publish(&broker, 0..100).await;
    for _ in 0..100 {
        let mut service = Child::start("declared::child_that_fails_after_its_start", &[&node.uri()]);
        while service.receive().await.is_some() {}
    }
    let raw = Raw::connect(&node.uri()).await;
    until("the last consumer has gone", async || raw.count("orders").await.unwrap().1 == 0).await;
    assert_eq!(take_ids(node, &["orders", "orders.dlq"]).await.len(), 100);
}

/// A service that every tenth message kills. It sends the id of each other one.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the test of poison messages"]
async fn child_that_poison_messages_kill() {
    let broker = windlass::open(&child::arguments()[0]).await.unwrap();
    broker.declare(&orders()).await.unwrap();
    let ship = async |_: u32, context: Context| {
        if context.message().id().ends_with('0') {
            std::process::exit(1);
        }
        child::send(context.message().id());
        Ok::<_, HandlerError>(())
    };
    let consumer = QueueConsumer::new(broker.source("orders").await.unwrap(), ship).max_concurrent(16);
    consumer.stop_when_idle(Duration::from_secs(2)).run(std::future::pending::<()>()).await.unwrap();
    child::send("idle");
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn poison_messages_take_no_healthy_one_from_a_declared_quorum_queue() {
    let (node, broker) = connect().await;
    broker.declare(&orders()).await.unwrap();
    publish(&broker, 0..100).await;
    let (mut handled, mut starts) = (BTreeSet::new(), 0..500);
    while !handled.remove("idle") {
        starts.next().expect("the crash loop ends");
        let mut service = Child::start("declared::child_that_poison_messages_kill", &[&node.uri()]);
        while let Some(id) = service.receive().await {
            handled.insert(id);
        }
    }
    let (poison, healthy) = (0..100).map(|id| id.to_string()).partition(|id| id.ends_with('0'));
    assert_eq!((take_ids(node, &["orders.dlq"]).await, handled), (poison, healthy));
}

#[tokio::test]
async fn a_message_that_a_policy_removes_from_a_declared_queue_becomes_a_dead_letter() {
    let (node, broker) = connect().await;
    limit_all_queues(node, "operator-policies", json!({"delivery-limit": 1})).await;
    broker.declare(&orders()).await.unwrap();
    publish(&broker, 0..1).await;
    let raw = Raw::connect(&node.uri()).await;
    for _ in 0..2 {
        until_ready(&broker, "orders", 1).await;
        let channel = raw.channel().await;
        channel.basic_get("orders".into(), Default::default()).await.unwrap().unwrap();
        channel.close(200, "".into()).await.unwrap();
    }
    until_ready(&broker, "orders.dlq", 1).await;
}

#[tokio::test]
async fn the_queues_of_0_2_stay_as_they_are_and_a_source_names_their_risk() {
    let (node, broker) = connect().await;
    Foreign::new("orders", bare()).await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    broker.declare(&orders()).await.unwrap();
    assert_eq!(arguments_of(node, "orders").await, bare());
    assert_eq!(logs.count("`x-delivery-limit`, `x-overflow`"), 1, "{}", logs.text());

    let accepting = SourceOptions::default().with_accepted_risk(Risk::DefaultDeliveryLimit);
    broker.source_with("orders", &accepting).await.unwrap();
    assert_eq!(logs.count("WARN"), 0, "{}", logs.text());
    broker.source("orders").await.unwrap();
    let has_default_limit = node.series() >= Series(4, 0);
    assert_eq!(logs.count("set_operator_policy"), usize::from(has_default_limit), "{}", logs.text());
}

#[tokio::test]
async fn a_dead_letter_queue_of_0_2_keeps_working() {
    // The broker ends the connection if it refuses a declaration with the second name.
    for name in ["orders".to_owned(), "é".repeat(50)] {
        let ((_, broker), logs) = (connect().await, Logs::default());
        let old = Foreign::new(&format!("{name}.dlq"), only_the_limit()).await;
        let _guard = log_to(logs.clone());
        broker.create_queue(&name).await.unwrap();
        broker.declare(&Topology::new().queue(QueueSpec::quorum(&name))).await.unwrap();
        broker.publish(&name, "7").await.unwrap();
        let source = broker.source(&name).await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
        old.until_counts(1, 0).await;
        assert!(logs.count("lacks `x-overflow`") > 0 && logs.count("WARN") == 0, "{}", logs.text());
    }
}

#[tokio::test]
async fn a_queue_of_0_2_with_a_long_non_ascii_name_is_accepted() {
    let name = "é".repeat(50);
    Foreign::new(&name, bare()).await;
    connect().await.1.declare(&Topology::new().queue(QueueSpec::quorum(name))).await.unwrap();
}

#[tokio::test]
async fn the_policy_of_the_upgrade_page_protects_a_queue_of_0_2() {
    let (node, broker) = connect().await;
    let queue = Foreign::new("orders", bare()).await;
    broker.declare(&orders()).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    publish(&broker, 0..10).await;
    let policy = json!({
        "delivery-limit": 1_000_000, "dead-letter-exchange": "", "dead-letter-routing-key": "orders.dlq",
        "dead-letter-strategy": "at-least-once", "overflow": "reject-publish",
    });
    queue.set_policy(policy).await;
    broker.publish("orders", Message::new("7").with_expiration(Duration::from_millis(1))).await.unwrap();
    until("the other messages are ready", async || queue.raw.count("orders").await.unwrap().0 >= 10).await;
    let channel = queue.raw.channel().await;
    let consume = channel.basic_consume("orders".into(), "".into(), Default::default(), Default::default());
    let _consumer = consume.await.unwrap();
    until_ready(&broker, "orders.dlq", 1).await;
    channel.close(200, "".into()).await.unwrap();
    queue.until_counts(10, 0).await;
    lose_deliveries(node, 10).await;
}

#[tokio::test]
async fn a_user_who_may_only_configure_the_queue_gets_its_delivery_limit() {
    let (node, logs) = (Node::shared().await, Logs::default());
    for (queue, configure) in [("alone", "^alone$"), ("both", "^both")] {
        let uri = node.uri_of(&format!("configures-{queue}"), [configure, "", ""]).await;
        let (broker, _guard) = (windlass::open(&uri).await.unwrap(), log_to(logs.clone()));
        for _ in 0..2 {
            broker.declare(&Topology::new().queue(QueueSpec::quorum(queue))).await.unwrap();
        }
        assert_eq!(arguments_of(node, queue).await, only_the_limit());
    }
    assert_eq!([logs.count("WARN"), logs.count("`write` on `amq.default`")], [2, 2], "{}", logs.text());
}

#[tokio::test]
async fn a_lost_queue_returns_with_its_dead_letter_queue() {
    let site = Site::new().await;
    site.service.declare(&orders()).await.unwrap();
    let before = [arguments_of(site.node, "orders").await, arguments_of(site.node, "orders.dlq").await];
    site.lose(&["orders", "orders.dlq"], &[]).await;
    site.reconnect().await;
    site.until_restored().await;
    assert_eq!(
        [arguments_of(site.node, "orders").await, arguments_of(site.node, "orders.dlq").await],
        before
    );
}

#[tokio::test]
async fn a_reconnect_accepts_the_queue_that_a_new_replica_has_created_in_place_of_an_old_one() {
    let (site, logs) = (Site::new().await, Logs::default());
    Foreign::new("orders", bare()).await;
    site.service.declare(&orders()).await.unwrap();
    let _guard = log_to(logs.clone());
    site.lose(&["orders"], &[]).await;
    site.other.declare(&orders()).await.unwrap();
    site.reconnect().await;
    site.until_restored().await;
    assert_eq!(logs.count("different settings"), 0, "{}", logs.text());

    site.lose(&["orders"], &[]).await;
    site.reconnect().await;
    site.until_restored().await;
    assert_eq!(arguments_of(site.node, "orders").await["x-dead-letter-routing-key"], "orders.dlq");
}

/// Sends 300 invalid orders to a consumer whose dead-letter queue has room for 100.
async fn overfill_the_dead_letter_queue(node: &Node, broker: &Broker) {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    broker.create_queue("orders").await.unwrap();
    let ship = |_: String, _: Context| async { Ok::<(), HandlerError>(()) };
    let consumer = QueueConsumer::new(broker.source("orders").await.unwrap(), ship).start().unwrap();
    for start in (0..300).step_by(50) {
        publish(broker, start..start + 50).await;
        until_ready(broker, "orders", 0).await;
    }
    broker.publish("orders", Message::json("lamp").unwrap()).await.unwrap();
    until("a valid order passes", async || consumer.stats().acked == 1).await;
    let health = consumer.health();
    consumer.stop().await;

    // The refused letters move between the queue and a wait queue.
    let ids = Mutex::new(BTreeSet::new());
    until("all orders are found", async || {
        let queues = node.management().queues(node.vhost()).await;
        let quorum_queues = queues.iter().filter(|queue| queue["type"] == "quorum");
        let names = Vec::from_iter(quorum_queues.map(|queue| queue["name"].as_str().unwrap()));
        let found = take_ids(node, &names).await;
        let mut ids = ids.lock().unwrap();
        ids.extend(found);
        ids.len() == 300
    })
    .await;
    assert!(logs.dead_letters().len() < 300, "a refused letter is not logged as a dead one");
    assert!(matches!(health, Health::NotReady { .. }), "{health:?}");
    let warnings =
        logs.text().lines().filter(|line| line.starts_with("WARN") && line.contains("orders.dlq")).count();
    assert!((1..20).contains(&warnings), "{}", logs.text());
}

#[tokio::test]
async fn a_length_limit_for_all_queues_drops_no_dead_letter() {
    let (node, broker) = connect().await;
    limit_all_queues(node, "policies", json!({"max-length": 100})).await;
    overfill_the_dead_letter_queue(node, &broker).await;
}

#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn the_policy_of_the_upgrade_page_protects_a_dead_letter_queue_of_0_2() {
    let (node, broker) = connect().await;
    let old = Foreign::new("orders.dlq", only_the_limit()).await;
    old.set_policy(json!({"max-length": 100, "overflow": "reject-publish"})).await;
    overfill_the_dead_letter_queue(node, &broker).await;
}
