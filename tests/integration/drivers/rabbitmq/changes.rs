//! Queues that change while a source is open.

use serde_json::json;
use windlass::source::{Health, SourceOptions};

use crate::foreign::{ALL, Foreign, Handled};
use crate::support::rabbit::Node;
use crate::support::{Logs, Proxy, log_to, until};

#[tokio::test]
async fn a_source_adapts_to_a_queue_that_was_replaced() {
    let (queue, handled) =
        (Foreign::new("migrated", json!({"x-queue-type": "quorum"})).await, Handled::default());
    let (proxy, owner) = (Proxy::start(queue.node.amqp_port()), queue.connect(ALL).await);
    let broker = windlass::open(&queue.node.uri_at(proxy.port())).await.unwrap();
    let consumer = handled.consume(broker.source(&queue.name).await.unwrap());
    queue.until_counts(0, 1).await;
    proxy.refuse(true).await;
    proxy.cut().await;
    owner.delete_queue(&queue.name).await.unwrap();
    let queue = Foreign::auto_delete("migrated").await;
    proxy.refuse(false).await;
    queue.fill(0..500, 10).await;
    handled.until(500).await;
    consumer.pause().await;
    queue.until_counts(0, 1).await;
}

#[tokio::test]
async fn a_source_is_not_ready_while_its_queue_is_a_stream() {
    let (queue, handled) = (Foreign::new("streamed", json!({})).await, Handled::default());
    let broker = queue.connect(ALL).await;
    let consumer = handled.consume(broker.source(&queue.name).await.unwrap());
    queue.until_counts(0, 1).await;
    for (kind, cause) in [("stream", "is a stream"), ("quorum", "")] {
        broker.delete_queue(&queue.name).await.unwrap();
        until("the source fails", async || consumer.health() != Health::Ready).await;
        Foreign::new("streamed", json!({"x-queue-type": kind})).await;
        until("the health has the cause", async || format!("{:?}", consumer.health()).contains(cause)).await;
    }
    queue.fill(0..1, 10).await;
    handled.until(1).await;
    until("the source is ready", async || consumer.health() == Health::Ready).await;
}

#[tokio::test]
async fn a_look_finds_a_deleted_dead_letter_queue_and_adds_no_other_line_to_the_log_of_the_broker() {
    let queue = Foreign::new("watched", json!({"x-queue-type": "quorum", "x-expires": 600_000})).await;
    let (_letters, logs) = (Foreign::new("their-letters", json!({})).await, Logs::default());
    let (proxy, _guard) = (Proxy::start(queue.node.amqp_port()), log_to(logs.clone()));
    let broker = windlass::open(&queue.node.uri_at(proxy.port())).await.unwrap();
    let mut options = SourceOptions::default();
    options.dead_letter_queue = Some("their-letters".to_owned());
    let _consumer = Handled::default().consume(broker.source_with(&queue.name, &options).await.unwrap());
    queue.until_counts(0, 1).await;
    broker.delete_queue("their-letters").await.unwrap();
    proxy.cut().await;
    until("the source warns", async || logs.count("messages cannot be dead-lettered") == 1).await;

    let log = || std::fs::read_to_string(queue.node.folder().join("log/node.log")).unwrap();
    until("the broker has written its log", async || log().contains("no queue 'their-letters'")).await;
    // The first inspection has dropped the dead-letter arguments of windlass, adopted two others, and asked for the
    // type.
    let refusals =
        log().lines().filter(|line| line.contains("exception") && line.contains("'watched'")).count();
    assert!(refusals <= 4, "{refusals} refusals");
}

#[tokio::test]
async fn a_deleted_virtual_host_is_named() {
    let node = Node::shared().await;
    node.management().put_vhost("short-lived").await;
    let url = format!("amqp://guest:guest@127.0.0.1:{}/short-lived", node.amqp_port());
    let broker = windlass::open(&url).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let deleting = async {
        assert_eq!(node.management().request("DELETE", "/api/vhosts/short-lived", None).await.0, 204);
        until("the health names the virtual host", async || {
            format!("{:?}", source.health()).contains("short-lived not found")
        })
        .await;
    };
    let receiving = async {
        loop {
            source.receive().await.unwrap_err();
        }
    };
    tokio::select! {
        () = deleting => {}
        () = receiving => {}
    }
}
