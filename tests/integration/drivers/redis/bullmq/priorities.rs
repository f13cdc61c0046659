//! The priority of a message, beside BullMQ's own priorities and its workers.

use std::time::Duration;

use futures::future::try_join_all;
use serde_json::json;
use windlass::bullmq::JobOptions;
use windlass::overview::Overview;
use windlass::source::Nack;
use windlass::{Broker, ErrorKind, Message};

use crate::broker::{LEASE, connect};
use crate::permissions::{rules, user};
use crate::support::priority_cases::priority_tests;
use crate::{Shop, ack_next, counts, end_leases, plain, receive, run, with_queue};

priority_tests!(connect(LEASE));

/// Its body is its id, as JSON.
fn job(id: &str, priority: u8) -> Message {
    Message::new(json!(id).to_string()).with_id(id).with_priority(priority)
}

async fn publish(broker: &Broker, jobs: &[(&str, u8)]) {
    for (id, priority) in jobs {
        broker.publish("orders", job(id, *priority)).await.unwrap();
    }
}

/// Publishes more urgent jobs than the front of the list holds. Returns their ids in the order of their priorities.
async fn publish_many(broker: &Broker) -> Vec<String> {
    let mut jobs = Vec::from_iter((0..300).map(|id| (id.to_string(), [0, 5, 255, 1, 9][id % 5])));
    try_join_all(jobs.iter().map(|(id, priority)| broker.publish("orders", job(id, *priority))))
        .await
        .unwrap();
    jobs.sort_by_key(|(_, priority)| std::cmp::Reverse(*priority));
    jobs.into_iter().map(|(id, _)| id).collect()
}

async fn assert_order(broker: &Broker, expected: &[&str]) {
    for limit in [expected.len(), expected.len() / 3] {
        let browsed = broker.browse("orders", limit).await.unwrap();
        assert_eq!(Vec::from_iter(browsed.iter().map(Message::id)), expected[..limit]);
    }
    let source = broker.source("orders").await.unwrap();
    for id in expected {
        assert_eq!(ack_next(&source).await.id(), *id);
    }
}

#[tokio::test]
async fn any_number_of_urgent_jobs_precedes_plain_ones_and_then_those_with_a_priority_of_bullmq() {
    let (server, broker) = with_queue().await;
    let last = Message::new("1").with_id("last").with_metadata(JobOptions::default().with_priority(1));
    broker.publish("orders", last).await.unwrap();
    let publisher = user(&server, "publisher", &rules(&["publish", "publish with a priority"])).await;
    let ids = publish_many(&publisher).await;
    assert_eq!(counts(&broker).await, (301, 0, 0));
    assert_order(&broker, &Vec::from_iter(ids.iter().map(String::as_str).chain(["last"]))).await;
}

#[tokio::test]
async fn stalled_and_requeued_jobs_return_to_the_front_of_their_priority() {
    let (server, broker) = with_queue().await;
    publish(&broker, &[("5a", 5), ("5b", 5), ("0a", 0), ("0b", 0)]).await;
    let source = broker.source("orders").await.unwrap();
    let (_stalled, requeued) =
        ([receive(&source).await, receive(&source).await, receive(&source).await], receive(&source).await);
    source.release().await.unwrap();
    publish(&broker, &[("0c", 0), ("5c", 5), ("9", 9)]).await;
    source.nack(requeued.receipt, Nack::requeue_now("test")).await.unwrap();
    end_leases(&server).await;
    let next = broker.source("orders").await.unwrap();
    for id in ["9", "5a", "5b", "5c", "0a", "0b", "0c"] {
        assert_eq!(ack_next(&next).await.id(), id);
    }
}

#[tokio::test]
async fn urgent_jobs_do_not_hide_the_age_of_a_backlog() {
    let (server, broker) = with_queue().await;
    publish(&broker, &[("old", 0), ("urgent", 9)]).await;
    run::<()>(&plain(&server).await, "HINCRBY bull:orders:1 timestamp -3600000").await;
    let counts = Overview::new(&broker).read().await.unwrap().remove(0).counts.unwrap();
    assert!(counts.oldest >= Some(Duration::from_hours(1)), "{:?}", counts.oldest);
}

#[tokio::test]
async fn a_message_cannot_have_both_kinds_of_priority() {
    let (_server, broker) = with_queue().await;
    let with_both = |priority| job("a", priority).with_metadata(JobOptions::default().with_priority(1));
    let error = broker.publish("orders", with_both(9)).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("remove one"), "{error}");
    broker.publish("orders", with_both(0)).await.unwrap();
    assert_eq!(counts(&broker).await, (1, 0, 0));
}

with_both_versions!(a_node_worker_takes_urgent_jobs_first, a_node_worker_takes_the_surplus_and_its_retries);

async fn a_node_worker_takes_urgent_jobs_first(mut shop: Shop) {
    shop.node.run("await kept.queue.add('job', 'ranked', { priority: 1 }); await kept.queue.pause()").await;
    publish(&shop.broker, &[("0a", 0), ("5a", 5), ("9a", 9), ("0b", 0), ("9b", 9), ("5b", 5)]).await;
    let work = "await kept.queue.resume();
        const seen = [];
        work('orders', async (job) => void seen.push(job.data));
        return until(() => seen.length === 7 && seen)";
    assert_eq!(shop.node.run(work).await, json!(["9a", "9b", "5a", "5b", "0a", "0b", "ranked"]));
}

async fn a_node_worker_takes_the_surplus_and_its_retries(mut shop: Shop) {
    publish_many(&shop.broker).await;
    let stubborn = job("stubborn", 9).with_metadata(JobOptions::default().with_attempts(2));
    shop.broker.publish("orders", stubborn).await.unwrap();
    let work = "const listed = (await kept.queue.getJobs(['waiting', 'prioritized'])).length;
        work('orders', async (job) => {
            if (job.data === 'stubborn' && job.attemptsMade === 0) throw new Error('again');
        }, { concurrency: 8 });
        await until(async () => (await kept.queue.getCompletedCount()) === listed);
        return listed";
    assert_eq!(shop.node.run(work).await, json!(301));
}
