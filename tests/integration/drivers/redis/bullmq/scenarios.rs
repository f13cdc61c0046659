//! Faults from public reports in `taskforcesh/bullmq`, each checked from Node. No worker for Node runs.

use serde_json::{Value, json};
use tokio::sync::mpsc;
use windlass::bullmq::job_name;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::support::child::{self, Child, arguments};
use crate::support::{Proxy, bounded, receive, until};
use crate::{Shop, ack_next, url};

with_both_versions!(
    the_job_of_a_killed_consumer_returns_as_the_same_attempt,
    a_delayed_job_runs_after_a_lost_connection,
    a_scheduler_outlives_a_retry_and_a_dead_letter,
    a_dead_lettered_child_fails_its_parent,
);

#[tokio::test]
#[ignore = "started by the next test"]
async fn child_that_holds_a_job() {
    let source = windlass::open(&arguments()[0]).await.unwrap().source("orders").await.unwrap();
    let held = receive(&source).await;
    child::send(held.message.id());
    child::stop_signal().await;
}

/// #1544
async fn the_job_of_a_killed_consumer_returns_as_the_same_attempt(mut shop: Shop) {
    shop.node.run("await kept.queue.add('job', {}, { attempts: 1 })").await;
    let url = format!("{}?lease_ms=3000", url(&shop.server));
    let mut child = Child::start("scenarios::child_that_holds_a_job", &[&url]);
    assert_eq!(child.receive().await.as_deref(), Some("1"));
    child.kill().await;
    let message = ack_next(&shop.source().await).await;
    assert_eq!((message.attempt(), message.unsettled_deliveries()), (1, 1));
    let check = "const job = await kept.queue.getJob('1');
        const events = (await dump('bull'))['bull:orders:events']['1'].map((event) => event.split(' ')[1]);
        return [await job.getState(), job.attemptsMade, job.attemptsStarted, job.stalledCounter, events.join(' ')];";
    let events = "added waiting active waiting stalled active completed";
    assert_eq!(shop.node.run(check).await, json!(["completed", 1, 2, 1, events]));
}

/// #1658
async fn a_delayed_job_runs_after_a_lost_connection(mut shop: Shop) {
    let proxy = Proxy::start(shop.server.port());
    let broker = windlass::open(&format!("bullmq://127.0.0.1:{}", proxy.port())).await.unwrap();
    let handle = |_: Value, _: Context| async { Ok::<_, HandlerError>(()) };
    let consumer = QueueConsumer::new(broker.source("orders").await.unwrap(), handle).start().unwrap();
    shop.node.run("kept.job = await kept.queue.add('later', {}, { delay: 2000 })").await;
    proxy.until(|counts| counts.open() == 3).await;
    proxy.cut().await;
    let wait = "await kept.job.waitUntilFinished(await listen('orders'));
        const job = await kept.queue.getJob('1');
        return job.processedOn - job.timestamp;";
    let waited = shop.node.run(wait).await.as_u64().unwrap();
    assert!(waited >= 2_000, "{waited} ms");
    consumer.stop().await;
}

/// #3499
async fn a_scheduler_outlives_a_retry_and_a_dead_letter(mut shop: Shop) {
    let (report, mut calls) = mpsc::unbounded_channel();
    let handle = move |_: Value, context: Context| {
        let (report, (reply, result)) = (report.clone(), tokio::sync::oneshot::channel());
        report.send((context.message().id().to_owned(), context.attempt(), reply)).unwrap();
        async { result.await.unwrap_or(Ok(())) }
    };
    let consumer = QueueConsumer::new(shop.source().await, handle).start().unwrap();
    let add = "await kept.queue.upsertJobScheduler('tick', { pattern: '* * * * * *', limit: 4 }, { opts: { attempts: 2 } })";
    shop.node.run(add).await;
    let mut runs = Vec::new();
    for _ in 0..5 {
        let (id, attempt, reply) = bounded("the next call", calls.recv()).await.unwrap();
        if attempt == 1 {
            runs.push(id);
        }
        let result = match (runs.len(), attempt) {
            (1, 1) => Err(HandlerError::failed("test")),
            (2, 1) => Err(HandlerError::terminal("test")),
            _ => Ok(()),
        };
        reply.send(result).unwrap();
    }
    consumer.stop().await;
    assert!(runs.len() == 4 && runs.is_sorted_by(|one, next| one < next), "{runs:?}");
    let counts = shop.node.run("return kept.queue.getJobCounts('completed', 'failed', 'delayed')").await;
    assert_eq!(counts, json!({ "completed": 3, "failed": 1, "delayed": 0 }));
}

/// #3620
async fn a_dead_lettered_child_fails_its_parent(mut shop: Shop) {
    let handle = |_: Value, context: Context| async move {
        assert_eq!(job_name(context.message()), "child");
        Err::<(), _>(HandlerError::terminal("test"))
    };
    let consumer = QueueConsumer::new(shop.source().await, handle).start().unwrap();
    let ask = "const children = [{ name: 'child', queueName: 'orders', opts: { jobId: 'a', failParentOnFailure: true } }];
        const { job } = await new bullmq.FlowProducer({ connection }).add({ name: 'parent', queueName: 'orders', children });
        return job.waitUntilFinished(await listen('orders')).catch((error) => error.message);";
    assert_eq!(shop.node.run(ask).await, "child bull:orders:a failed");
    until("the child is reported", async || consumer.stats().dead_lettered > 0).await;
    assert_eq!(consumer.stop().await.stats.dead_lettered, 1);
}
