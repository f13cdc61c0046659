//! What a start writes into the log of the program, and into that of the broker.

use std::sync::Arc;

use serde_json::json;
use windlass::source::{Health, Risk, SourceOptions};
use windlass::topology::{ExchangeSpec, QueueSpec, Topology};
use windlass::{Broker, Message};

use crate::foreign::{ALL, Foreign, Handled, READ_ONLY};
use crate::support::rabbit::{Node, Series};
use crate::support::{Logs, Proxy, log_to, receive, until};

/// Returns each kind of queue that the broker allows.
fn all_kinds(series: Series) -> Vec<QueueSpec> {
    let mut queues = vec![
        QueueSpec::new("untyped"),
        QueueSpec::quorum("quorum"),
        QueueSpec::classic("auto-delete").auto_delete(true).argument("x-message-ttl", 60_000),
        QueueSpec::exclusive("exclusive").argument("x-max-length", 10),
        QueueSpec::classic("bytes").argument("x-max-length-bytes", 1_000),
        QueueSpec::classic("priorities").argument("x-max-priority", 5),
        QueueSpec::classic("parking").argument("x-dead-letter-exchange", "failed"),
        QueueSpec::quorum("limited").argument("x-delivery-limit", 3),
        QueueSpec::classic("single").argument("x-single-active-consumer", true),
    ];
    queues.push(match series >= Series(4, 3) {
        true => QueueSpec::quorum("delaying")
            .argument("x-delayed-retry-type", "all")
            .argument("x-delayed-retry-min", 1_000),
        false => QueueSpec::classic("transient").durable(false),
    });
    queues
}

/// Returns the number of commands about these queues that the broker has refused so far.
async fn refusals(node: &Node, broker: &Broker, prefix: &str) -> usize {
    let log = || std::fs::read_to_string(node.folder().join("log/node.log")).unwrap();
    let last = format!("end-of-{prefix}");
    broker.stats(&last).await.unwrap_err();
    until("the broker has written its log", async || log().contains(&last)).await;
    log().lines().filter(|line| line.contains("exception") && line.contains(&format!("'{prefix}"))).count()
}

#[tokio::test]
async fn a_service_that_declares_its_queues_starts_without_a_warning() {
    let (node, logs) = (Node::shared().await, Logs::default());
    let (queues, _guard) = (all_kinds(node.series()), log_to(logs.clone()));
    let topology = Topology::new().exchange(ExchangeSpec::fanout("failed"));
    let broker = windlass::open(&node.uri()).await.unwrap();
    broker.declare(&queues.iter().cloned().fold(topology, Topology::queue)).await.unwrap();
    broker.create_queue("quorum").await.unwrap();

    let (handled, mut consumers) = (Handled::default(), Vec::new());
    for queue in &queues {
        consumers.push(handled.consume(broker.source(queue.name()).await.unwrap()));
        broker.publish(queue.name(), Message::new("").with_id("0")).await.unwrap();
    }
    handled.until(queues.len()).await;
    assert_eq!(logs.count("WARN") + logs.count("risk="), 0, "{}", logs.text());
}

#[tokio::test]
async fn a_declared_queue_with_the_arguments_of_a_keyed_one_needs_no_keys() {
    let arguments =
        json!({"x-queue-type": "quorum", "x-single-active-consumer": true, "x-delivery-limit": 1_000_000});
    let (queue, logs) = (Foreign::new("single", arguments).await, Logs::default());
    let (broker, _guard) = (queue.connect(ALL).await, log_to(logs.clone()));
    let single = QueueSpec::quorum("single")
        .argument("x-single-active-consumer", true)
        .argument("x-delivery-limit", 1_000_000);
    broker.declare(&Topology::new().queue(single)).await.unwrap();
    queue.fill(0..20, 1).await;
    let handled = Handled::default();
    let _consumer = handled.consume(broker.source("single").await.unwrap());
    handled.until(20).await;
    assert_eq!(logs.count("WARN"), 0, "{}", logs.text());
}

#[tokio::test]
async fn each_kind_of_risk_gets_one_warning_that_a_reconnect_does_not_repeat() {
    let (node, logs) = (Node::shared().await, Logs::default());
    let (proxy, _guard) = (Proxy::start(node.amqp_port()), log_to(logs.clone()));
    let broker = windlass::open(&node.uri_at(proxy.port())).await.unwrap();
    let (handled, mut queues) = (Handled::default(), Vec::new());
    for (name, limit) in
        [("a", "x-max-length"), ("b", "x-max-length-bytes"), ("c", "x-message-ttl"), ("d", "x-message-ttl")]
    {
        let queue = Foreign::new(name, json!({limit: 60_000})).await;
        let consumer = handled.consume(broker.source(name).await.unwrap());
        queue.until_counts(0, 1).await;
        queues.push((queue, consumer));
    }
    proxy.cut().await;
    for (queue, _) in &queues {
        queue.fill(0..1, 1).await;
    }
    handled.until(queues.len()).await;

    let text = logs.text();
    let lines = text.lines().filter(|line| line.contains("risk="));
    let found = Vec::from_iter(lines.map(|line| (&line[..4], line.split_once(" queue=").unwrap().1)));
    let expected = [
        ("WARN", r#""a" risk=MaxLength"#),
        ("INFO", r#""b" risk=MaxLength"#),
        ("WARN", r#""c" risk=MessageTtl"#),
        ("INFO", r#""d" risk=MessageTtl"#),
    ];
    assert_eq!(found, expected);
}

#[tokio::test]
async fn an_accepted_risk_hides_neither_other_risks_nor_other_queues() {
    let arguments = json!({"x-max-length": 10, "x-message-ttl": 60_000});
    let (queue, logs) = (Foreign::new("known", arguments.clone()).await, Logs::default());
    let (broker, _guard) = (queue.connect(ALL).await, log_to(logs.clone()));
    let options = SourceOptions::default().with_accepted_risk(Risk::MaxLength);
    broker.source_with("known", &options).await.unwrap();
    let advice = ["MaxLength", "MessageTtl"].map(|name| format!("with_accepted_risk(Risk::{name})"));
    assert_eq!([logs.count(&advice[0]), logs.count(&advice[1]), logs.count("risk=")], [0, 1, 1]);

    Foreign::new("unknown", arguments).await;
    broker.source("unknown").await.unwrap();
    assert_eq!(advice.map(|advice| logs.count(&advice)), [1, 1]);
}

#[tokio::test]
async fn a_user_who_may_only_read_can_accept_that_crashes_are_not_detected() {
    let (queue, logs) = (Foreign::new("returned", json!({})).await, Logs::default());
    let (broker, _guard) = (queue.connect(READ_ONLY).await, log_to(logs.clone()));
    let accepting = SourceOptions::default().with_accepted_risk(Risk::NoCrashMarker);
    for (options, warnings) in [(accepting, 0), (SourceOptions::default(), 1), (SourceOptions::default(), 1)]
    {
        queue.fill(0..1, 1).await;
        let earlier = broker.source("returned").await.unwrap();
        let _held = receive(&earlier).await;
        earlier.close().await.unwrap();

        let handled = Handled::default();
        let consumer = handled.consume(broker.source_with("returned", &options).await.unwrap());
        handled.until(1).await;
        consumer.stop().await;
        assert_eq!(logs.count("Risk::NoCrashMarker"), warnings, "{}", logs.text());
    }
}

#[tokio::test]
async fn a_queue_that_is_like_the_last_one_costs_at_most_one_refused_command() {
    let node = Node::shared().await;
    let broker = windlass::open(&node.uri()).await.unwrap();
    for (kind, expected) in [("classic", 3), ("quorum", 0)] {
        let arguments = json!({"x-queue-type": kind, "x-max-length-bytes": 1_000, "x-message-ttl": 60_000});
        let prefix = format!("alike-{kind}");
        for name in
            [format!("first-{kind}")].into_iter().chain((0..3).map(|index| format!("{prefix}-{index}")))
        {
            Foreign::new(&name, arguments.clone()).await;
            broker.source(&name).await.unwrap();
        }
        assert_eq!(refusals(node, &broker, &prefix).await, expected, "{kind}");
    }
}

/// A classic queue does not compare the arguments of a quorum queue, so it would seem to have them.
#[tokio::test]
async fn a_queue_inherits_no_risk_from_the_last_one() {
    if Node::shared().await.series() < Series(4, 3) {
        return crate::support::skip("the server cannot delay requeues");
    }
    let arguments =
        json!({"x-queue-type": "quorum", "x-delayed-retry-type": "all", "x-delayed-retry-min": 1});
    let (delaying, logs) = (Foreign::new("delaying", arguments).await, Logs::default());
    let (broker, _guard) = (delaying.connect(ALL).await, log_to(logs.clone()));
    broker.source("delaying").await.unwrap();
    Foreign::new("plain", json!({})).await;
    broker.source("plain").await.unwrap();
    assert_eq!(logs.count("risk=DelayedRequeues"), 1, "{}", logs.text());
}

#[tokio::test]
async fn each_outage_gets_one_warning_for_all_sources() {
    let (node, logs) = (Node::shared().await, Logs::default());
    let (proxy, _guard) = (Proxy::start(node.amqp_port()), log_to(logs.clone()));
    let broker = windlass::open(&node.uri_at(proxy.port())).await.unwrap();
    let (handled, mut queues) = (Handled::default(), Vec::new());
    for name in ["a", "b", "c"] {
        let (queue, source) = (Foreign::new(name, json!({})).await, broker.source(name).await.unwrap());
        queues.push((queue, handled.consume(Arc::clone(&source)), source));
    }
    for outages in 1..=2 {
        for (queue, ..) in &queues {
            queue.fill(0..1, 1).await;
            queue.until_counts(0, 1).await;
        }
        proxy.refuse(true).await;
        proxy.cut().await;
        for (.., source) in &queues {
            let cannot_connect = async || matches!(source.health(), Health::NotReady { reason } if reason.starts_with("connect"));
            until("the source has failed to connect", cannot_connect).await;
        }
        assert_eq!(logs.count("WARN"), outages, "{}", logs.text());
        proxy.refuse(false).await;
        for (.., source) in &queues {
            until("the source has recovered", async || source.health() == Health::Ready).await;
        }
    }
}
