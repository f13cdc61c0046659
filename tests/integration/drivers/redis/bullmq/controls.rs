//! The controls of a queue in Node: its pause, its global concurrency and its rate limit. Also flows and deduplication.

use std::sync::Arc;

use futures::future::BoxFuture;
use serde_json::{Value, json};
use windlass::bullmq::job_name;
use windlass::consumer::{Progress, StallReason};
use windlass::source::{Delivery, Nack, Prefetch, Receipt};
use windlass::{Context, HandlerError, MessageSource, QueueConsumer};

use crate::support::bullmq::Node;
use crate::support::{Logs, log_to, receive, until};
use crate::traffic::calls;
use crate::{Shop, ack_next, counts, end_leases, plain, wake};

with_both_versions!(
    a_pause_and_a_resume_lose_no_job,
    the_global_concurrency_limits_the_active_jobs,
    the_global_rate_limit_holds,
    a_manual_rate_limit_holds_without_a_global_one,
    a_duplicate_that_came_during_the_work_runs_next,
    a_parent_with_an_unfinished_child_fails_instead_of_completing,
);

/// Waits until the sources have fetched twice without finding a job.
async fn two_fetches(shop: &Shop) {
    let redis = plain(&shop.server).await;
    for _ in 0..2 {
        let before = calls(&redis, "xrevrange").await;
        wake(&redis).await;
        until("a source fetches", async || calls(&redis, "xrevrange").await > before).await;
    }
}

#[tokio::test]
async fn a_consumer_reports_jobs_that_wait_in_a_paused_queue() {
    let (mut shop, logs) = (Shop::open(6).await, Logs::default());
    let _guard = log_to(logs.clone());
    shop.node.run("await kept.queue.pause()").await;
    shop.source().await;
    assert_eq!(logs.count("is paused"), 0, "no job waits");

    shop.broker.publish("orders", "{}").await.unwrap();
    let handle = async |_: Value, _: Context| Ok::<_, HandlerError>(());
    let consumer = QueueConsumer::new(shop.source().await, handle).start().unwrap();
    until("the source and the consumer warn", async || logs.count("is paused") == 2).await;
    assert!(matches!(consumer.progress(), Progress::Stalled(stall) if stall.reason == StallReason::Blocked));
    shop.node.run("await kept.queue.resume()").await;
    until("it goes on", async || consumer.stats().acked == 1 && consumer.progress() == Progress::Idle).await;
}

struct Wrapper {
    source: Arc<dyn MessageSource>,
    names_inner_source: bool,
}

impl MessageSource for Wrapper {
    fn inner_source(&self) -> Option<&dyn MessageSource> {
        self.names_inner_source.then_some(&*self.source)
    }

    fn set_prefetch(&self, limits: Prefetch) -> bool {
        self.source.set_prefetch(limits)
    }

    fn receive(&self) -> BoxFuture<'_, windlass::Result<Delivery>> {
        self.source.receive()
    }

    fn ack(&self, receipt: Receipt) -> BoxFuture<'static, windlass::Result<()>> {
        self.source.ack(receipt)
    }

    fn nack(&self, receipt: Receipt, nack: Nack) -> BoxFuture<'static, windlass::Result<()>> {
        self.source.nack(receipt, nack)
    }
}

#[tokio::test]
async fn a_blockage_behind_any_wrapper_is_logged_and_with_inner_source_it_is_a_stall() {
    let mut shop = Shop::open(6).await;
    shop.node.run("await kept.queue.pause()").await;
    shop.broker.publish("orders", "{}").await.unwrap();
    for names_inner_source in [true, false] {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let source = Arc::new(Wrapper { source: shop.source().await, names_inner_source });
        let handle = async |_: Value, _: Context| Ok::<_, HandlerError>(());
        let consumer = QueueConsumer::new(source, handle).start().unwrap();
        until("the source warns", async || logs.count("is paused") > 0).await;
        if names_inner_source {
            until("the consumer stalls", async || matches!(consumer.progress(), Progress::Stalled(_))).await;
        }
    }
}

/// Each way into the list of waiting jobs is taken during the pause.
async fn a_pause_and_a_resume_lose_no_job(mut shop: Shop) {
    let add = |id: &str| format!("await kept.queue.add('job', {{}}, {{ jobId: '{id}' }});");
    shop.node.run(&["requeued", "retried", "abandoned", "redriven"].map(add).concat()).await;
    let (source, mut held) = (shop.source().await, Vec::new());
    for _ in 0..4 {
        held.push(receive(&source).await.receipt);
    }
    source.release().await.unwrap();
    shop.node.run("await kept.queue.pause()").await;
    let [requeued, retried, _abandoned, redriven] = held.try_into().unwrap();
    source.nack(requeued, Nack::requeue_now("test")).await.unwrap();
    source.nack(retried, Nack::retry_after(std::time::Duration::from_millis(1), "test")).await.unwrap();
    source.nack(redriven, Nack::dead_letter("test")).await.unwrap();
    windlass::dead_letters::DeadLetters::new(&shop.broker, "orders").redrive().await.unwrap();
    shop.broker.publish("orders", windlass::Message::new("{}").with_id("published")).await.unwrap();
    end_leases(&shop.server).await;
    shop.node.run(&add("added")).await;

    let receiving = tokio::spawn(async move {
        let mut ids = Vec::new();
        while ids.len() < 6 {
            ids.push(ack_next(&source).await.id().to_owned());
        }
        ids
    });
    two_fetches(&shop).await;
    assert_eq!(counts(&shop.broker).await, (6, 0, 0));
    shop.node.run("await kept.queue.resume()").await;
    let mut ids = receiving.await.unwrap();
    ids.sort();
    assert_eq!(ids, ["abandoned", "added", "published", "redriven", "requeued", "retried"]);
}

/// The manual warns of this.
#[tokio::test]
async fn version_5_deletes_jobs_when_it_resumes_a_queue_of_version_6() {
    let mut shop = Shop::open(5).await;
    let mut newer = Node::start(6, shop.server.port());
    newer.run("kept.queue = await open('orders'); await until(async () => /:6/.test(await kept.queue.getVersion()))").await;
    shop.node.run("await kept.queue.pause()").await;
    shop.broker.publish("orders", "{}").await.unwrap();
    newer.run("await kept.queue.add('of version 6', {})").await;
    shop.node.run("await kept.queue.add('of version 5', {}); await kept.queue.resume()").await;
    assert_eq!(
        shop.node.run("return (await kept.queue.getWaiting()).map((job) => job.name)").await,
        json!(["of version 5"])
    );
}

const ADD_TEN: &str =
    "await kept.queue.addBulk(Array.from({ length: 10 }, () => ({ name: 'job', data: {} })));";

async fn the_global_concurrency_limits_the_active_jobs(mut shop: Shop) {
    shop.node.run(&format!("await kept.queue.setGlobalConcurrency(2); {ADD_TEN}")).await;
    let source = shop.source().await;
    let (first, _second) = (receive(&source).await, receive(&source).await);
    let third = tokio::spawn({
        let source = std::sync::Arc::clone(&source);
        async move { receive(&source).await }
    });
    two_fetches(&shop).await;
    assert_eq!(counts(&shop.broker).await, (8, 2, 0));
    source.ack(first.receipt).await.unwrap();
    assert_eq!(third.await.unwrap().message.id(), "3");
    assert_eq!(counts(&shop.broker).await, (7, 2, 0));
}

async fn the_global_rate_limit_holds(mut shop: Shop) {
    shop.node.run(&format!("await kept.queue.setGlobalRateLimit(4, 300); {ADD_TEN}")).await;
    let source = shop.source().await;
    for _ in 0..10 {
        ack_next(&source).await;
    }
    let times =
        shop.node.run("return (await kept.queue.getCompleted()).map((job) => job.processedOn).sort()").await;
    let times: Vec<u64> = serde_json::from_value(times).unwrap();
    assert!(times[4] - times[0] >= 290 && times[8] - times[0] >= 580, "{times:?}");
}

async fn a_manual_rate_limit_holds_without_a_global_one(mut shop: Shop) {
    let source = shop.source().await;
    shop.node.run(&format!("kept.start = Date.now(); await kept.queue.rateLimit(1000); {ADD_TEN}")).await;
    ack_next(&source).await;
    let waited = shop.node.run("return (await kept.queue.getJob('1')).processedOn - kept.start").await;
    assert!(waited.as_u64().unwrap() >= 990, "{waited}");
}

/// A worker for Node with the option `limiter` counts its jobs in the same key.
#[tokio::test]
async fn the_limiter_of_another_worker_holds_up_no_job() {
    let mut shop = Shop::open(6).await;
    shop.node.run(&format!("await redis.set('bull:orders:limiter', 500, 'PX', 3600000); {ADD_TEN}")).await;
    assert_eq!(ack_next(&shop.source().await).await.id(), "1");
}

async fn a_duplicate_that_came_during_the_work_runs_next(mut shop: Shop) {
    let add = |data: u32| {
        format!(
            "await kept.queue.add('job', {data}, {{ deduplication: {{ id: 'a', keepLastIfActive: true }} }});"
        )
    };
    shop.node.run(&add(1)).await;
    let source = shop.source().await;
    let first = receive(&source).await;
    shop.node.run(&[2, 3].map(add).concat()).await;
    source.ack(first.receipt).await.unwrap();
    assert_eq!(ack_next(&source).await.body(), "3");
    assert_eq!(shop.node.run("return redis.keys('bull:orders:d[en]:*')").await, json!([]));
    assert_eq!(counts(&shop.broker).await, (0, 0, 0));
}

async fn a_parent_with_an_unfinished_child_fails_instead_of_completing(mut shop: Shop) {
    let add = "await new bullmq.FlowProducer({ connection }).add({ name: 'parent', queueName: 'orders', opts: { jobId: 'p' }, children: [
        { name: 'fails', queueName: 'orders', opts: { continueParentOnFailure: true } },
        { name: 'waits', queueName: 'others' },
    ] })";
    shop.node.run(add).await;
    let source = shop.source().await;
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!(ack_next(&source).await.id(), "p");
    let seen = shop
        .node
        .run("const job = await kept.queue.getJob('p'); return [await job.getState(), job.failedReason]")
        .await;
    assert_eq!(
        seen,
        json!(["failed", "job p cannot complete, because one of its child jobs is unfinished or has failed"])
    );
}

#[tokio::test]
async fn a_parent_starts_behind_the_jobs_of_its_priority() {
    let mut shop = Shop::open(6).await;
    let add = "await (await open('reports')).add('other', {}, { jobId: 'z', priority: 2 });
        const children = [{ name: 'child', queueName: 'orders' }];
        await new bullmq.FlowProducer({ connection }).add({ name: 'parent', queueName: 'reports', opts: { priority: 2 }, children });";
    shop.node.run(add).await;
    ack_next(&shop.source().await).await;
    let ready = shop.broker.browse("reports", 9).await.unwrap();
    assert_eq!(Vec::from_iter(ready.iter().map(job_name)), ["other", "parent"]);
}

/// A prefetched job would start later than it was counted.
#[tokio::test]
async fn nothing_is_prefetched_from_a_queue_with_a_limit() {
    let mut shop = Shop::open(6).await;
    shop.node.run(&format!("await kept.queue.setGlobalRateLimit(1000, 1); {}", ADD_TEN.repeat(5))).await;
    let source = shop.source().await;
    for left in (0..50).rev() {
        ack_next(&source).await;
        assert_eq!(counts(&shop.broker).await, (left, 0, 0));
    }
}

#[tokio::test]
async fn a_rate_limit_without_an_end_gets_one() {
    let mut shop = Shop::open(6).await;
    shop.node.run(&format!("await kept.queue.setGlobalRateLimit(4, 100); await redis.set('bull:orders:limiter', 9); {ADD_TEN}")).await;
    assert_eq!(ack_next(&shop.source().await).await.id(), "1");
}
