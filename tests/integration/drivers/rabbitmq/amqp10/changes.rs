//! Queues, exchanges and logins that change while a source is open.

use std::sync::Arc;
use std::time::Duration;

use lapin::types::FieldTable;
use windlass::source::{Health, Nack, SourceOptions};
use windlass::{ErrorKind, MessageSource};

use crate::connection::observed;
use crate::foreign::{Foreign, assert_fails, text};
use crate::support::rabbit::{Node, Options, QueueType};
use crate::support::{Direction, Logs, Proxy, bounded, log_to, receive, until, until_some};
use crate::url;

/// Receives until the health of the source names `cause`. No error may end a consumer.
async fn until_not_ready(source: &Arc<dyn MessageSource>, cause: &str) {
    let names_cause =
        async || matches!(source.health(), Health::NotReady { reason } if reason.contains(cause));
    let receiving = async {
        loop {
            let error = source.receive().await.expect_err("no message arrives");
            assert!(error.is_transient(), "{error:?}");
        }
    };
    tokio::select! {
        () = until(cause, names_cause) => {}
        () = receiving => {}
    }
}

async fn until_received(source: &Arc<dyn MessageSource>) {
    let delivery = until_some("a message arrives", async || source.receive().await.ok()).await;
    source.ack(delivery.receipt).await.unwrap();
    until("the source is ready", async || source.health() == Health::Ready).await;
}

#[tokio::test]
async fn a_source_outlasts_a_queue_that_is_deleted_or_has_the_wrong_type() {
    let (foreign, broker) = Foreign::connect().await;
    foreign.quorum("replaced", &[]).await;
    let source = broker.source("replaced").await.unwrap();
    broker.delete_queue("replaced").await.unwrap();
    until_not_ready(&source, "does not exist").await;
    foreign.raw.declare("replaced", QueueType::Classic, FieldTable::default()).await;
    until_not_ready(&source, "classic queue").await;
    broker.delete_queue("replaced").await.unwrap();
    foreign.quorum("replaced", &[]).await;
    broker.publish("replaced", "{}").await.unwrap();
    until_received(&source).await;
}

#[tokio::test]
async fn a_source_outlasts_a_missing_permission() {
    let (foreign, broker) = Foreign::connect().await;
    broker.create_queue("revoked").await.unwrap();
    let source = foreign.user("revoked", ["", "", "^revoked$"]).await.source("revoked").await.unwrap();
    let management = foreign.node.management();
    management.put_permissions(foreign.node.vhost(), "revoked", [""; 3]).await;
    until_not_ready(&source, "read access").await;
    management.put_permissions(foreign.node.vhost(), "revoked", ["", "", "^revoked$"]).await;
    broker.publish("revoked", "{}").await.unwrap();
    until_received(&source).await;
}

/// A source looks again after a lost connection.
#[tokio::test]
async fn a_deleted_dead_letter_queue_is_noticed_and_no_dead_letter_is_dropped() {
    let ((foreign, broker), logs) = (Foreign::connect().await, Logs::default());
    let _guard = log_to(logs.clone());
    broker.create_queue("orphan").await.unwrap();
    foreign.classic("tomb").await;
    let arguments = [("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text("tomb"))];
    foreign.quorum("orphan-native", &arguments).await;
    let proxy = Proxy::start(foreign.node.amqp_port());
    let remote = windlass::open(&url(&foreign.node.uri_at(proxy.port()))).await.unwrap();
    let options = SourceOptions::default().with_native_dead_letters(true);
    let (usual, native) = (
        remote.source("orphan").await.unwrap(),
        remote.source_with("orphan-native", &options).await.unwrap(),
    );
    for (queue, source, letters) in [("orphan", &usual, "orphan.dlq"), ("orphan-native", &native, "tomb")] {
        broker.publish(queue, "{}").await.unwrap();
        source.ack(receive(source).await.receipt).await.unwrap();
        broker.delete_queue(letters).await.unwrap();
    }
    proxy.cut().await;

    // The cut can undo an ack.
    let drain = async |source: &Arc<dyn MessageSource>| loop {
        if let Ok(delivery) = source.receive().await {
            let _ = source.ack(delivery.receipt).await;
        }
    };
    let is_noticed = async || {
        logs.count("\"orphan.dlq\" does not exist, so the broker will hold") == 1
            && matches!(native.health(), Health::NotReady { reason } if reason.contains("\"tomb\""))
    };
    tokio::select! {
        () = until("both sources notice it", is_noticed) => {}
        _ = futures::future::join(drain(&usual), drain(&native)) => {}
    }
    broker.publish("orphan-native", "{}").await.unwrap();
    let refused = native.nack(receive(&native).await.receipt, Nack::dead_letter("test")).await;
    assert_fails(refused, ErrorKind::NotFound, "tomb");
}

/// A suspended queue is like one that has lost the majority of its nodes.
#[tokio::test]
#[ignore = "slow"]
async fn a_queue_that_does_not_answer_is_not_taken_for_an_empty_one() {
    let node = Node::start(Options::new()).await;
    let broker = windlass::open(&url(&node.uri())).await.unwrap();
    broker.create_queue("silent").await.unwrap();
    broker.publish("silent", "{}").await.unwrap();
    let source = broker.source("silent").await.unwrap();
    let held = receive(&source).await;
    node.suspend("silent").await;
    until_not_ready(&source, "majority").await;
    assert_fails(bounded("open", broker.source("silent")).await, ErrorKind::Timeout, "majority");
    node.resume("silent").await;
    source.ack(held.receipt).await.unwrap();
    broker.publish("silent", "{}").await.unwrap();
    until_received(&source).await;
}

/// The source's host is slower than the probed one, so the recovered queue answers the probe first.
#[tokio::test]
#[ignore = "slow"]
async fn a_source_keeps_its_messages_when_its_queue_regains_the_majority() {
    let node = Node::start(Options::new()).await;
    let own = Proxy::start(node.amqp_port());
    let probed = Proxy::start(node.amqp_port());
    let hosts = format!("amqp10://127.0.0.1:{},127.0.0.1:{}", own.port(), probed.port());
    let broker = windlass::open(&hosts).await.unwrap();
    broker.create_queue("recovers").await.unwrap();
    broker.publish("recovers", "{}").await.unwrap();
    let source = broker.source("recovers").await.unwrap();
    let held = receive(&source).await;

    node.suspend("recovers").await;
    until_not_ready(&source, "majority").await;
    probed.until(|counts| counts.accepted > 0).await;
    own.delay(Direction::ToClient, Duration::from_millis(300));
    node.resume("recovers").await;

    broker.publish("recovers", "{}").await.unwrap();
    until_received(&source).await;
    source.ack(held.receipt).await.expect("the link is still open");
}

/// A suspended session is like one on a node that is cut off from its cluster: only its heartbeats arrive.
#[tokio::test]
#[ignore = "slow"]
async fn a_host_that_cannot_reach_the_queue_is_left() {
    let node = Node::start(Options::new()).await;
    let (first, second) = (Proxy::start(node.amqp_port()), format!("127.0.0.1:{}", node.amqp_port()));
    let (broker, count) = observed(format!("amqp10://127.0.0.1:{},{second}", first.port())).await;
    broker.create_queue("cut-off").await.unwrap();
    broker.publish("cut-off", "{}").await.unwrap();
    let source = broker.source("cut-off").await.unwrap();
    let _in_flight = receive(&source).await;
    node.ctl(&["eval", "[catch sys:suspend(Pid) || Pid <- rabbit_amqp_session:list_local()]."]).await;

    assert_eq!(broker.publish("cut-off", "{}").await.unwrap_err().kind(), ErrorKind::Unconfirmed);
    until("the publisher leaves", async || count("lost") == 1).await;
    broker.publish("cut-off", "{}").await.unwrap();
    until_received(&source).await;
    assert_eq!((count("lost"), count(&format!("connected to {second}"))), (2, 2));
}
