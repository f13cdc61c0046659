//! One count on RabbitMQ reaches a verdict, from the history that the management API keeps.

use std::time::Duration;

use serde_json::json;
use tokio::task::JoinSet;
use windlass::Broker;
use windlass::overview::{Overview, StuckReason, Verdict};
use windlass::source::Nack;

use super::table::PAUSE;
use crate::sites::{Site, numbered};
use crate::support::rabbit::Node;
use crate::support::{receive, until};

const HOUR: Duration = Duration::from_secs(3_600);

/// Publishes messages, and settles each with the nack, or with an ack.
async fn work(broker: Broker, queue: &str, nack: fn() -> Option<Nack>) {
    let source = broker.source(queue).await.unwrap();
    loop {
        broker.publish(queue, "{}").await.unwrap();
        let receipt = receive(&source).await.receipt;
        match nack() {
            Some(nack) => source.nack(receipt, nack).await.unwrap(),
            None => source.ack(receipt).await.unwrap(),
        }
        broker.clock().sleep(PAUSE).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn rabbitmq_tells_a_busy_queue_from_failing_ones() {
    let site = Site::rabbitmq().await;
    let queues = ["busy", "marked", "retried", "dead-lettered"];
    for queue in queues {
        site.fill(queue, numbered(1)).await;
    }
    site.broker.publish_after("busy", "{}", HOUR).await.unwrap();
    // A source declares this marker only after 20 s.
    let path = format!("/api/queues/{}/marked.wait.failing", site.url.rsplit('/').next().unwrap());
    let marker = json!({ "durable": true, "arguments": { "x-queue-type": "classic", "x-expires": 150_000 } });
    assert_eq!(Node::shared().await.management().request("PUT", &path, Some(&marker)).await.0, 201);
    let mut workers = JoinSet::new();
    workers.spawn(work(site.broker.clone(), "busy", || None));
    workers.spawn(work(site.broker.clone(), "marked", || Some(Nack::retry_after(HOUR, "down"))));
    workers.spawn(work(site.broker.clone(), "retried", || Some(Nack::retry_after(HOUR, "down"))));
    workers.spawn(work(site.broker.clone(), "dead-lettered", || Some(Nack::dead_letter("invalid"))));

    let overview = Overview::new(&site.on_call().await).queues(queues);
    until("one count has the verdicts", async || {
        let statuses = overview.read().await.unwrap();
        assert!(statuses[1..].iter().all(|status| status.verdict != Verdict::Moving), "{statuses:?}");
        statuses[0].verdict == Verdict::Moving && statuses[1].stuck == Some(StuckReason::Failing)
    })
    .await;
    assert!(workers.try_join_next().is_none(), "a worker has failed");
}
