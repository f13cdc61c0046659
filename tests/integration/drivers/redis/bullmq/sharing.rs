//! Node and windlass as producers and workers of one queue.

use std::time::Duration;

use serde_json::{Value, json};
use windlass::bullmq::{Job, JobOptions, NAME, job_name};
use windlass::codec::{ContentType, Json};
use windlass::{Context, HandlerError, Message, QueueConsumer, Router};

use crate::support::ledger::{Ledger, publish};
use crate::support::{receive, until};
use crate::{Shop, ack_next, plain, run, url, with_queue};

with_both_versions!(
    windlass_handles_5000_jobs_of_node,
    node_handles_5000_jobs_of_windlass,
    both_kinds_of_worker_share_a_queue_and_its_retries,
    node_waits_for_results_and_failures,
    node_follows_the_options_of_a_published_job,
    an_idle_worker_for_node_is_woken,
    completed_jobs_stay_as_configured,
    the_name_of_a_job_is_its_kind,
);

const ADD_5000: &str = "await kept.queue.addBulk(Array.from({ length: 5000 }, (_, data) => ({ name: 'count', data, opts: { attempts: 2 } })));";

async fn windlass_handles_5000_jobs_of_node(mut shop: Shop) {
    let ledger = Ledger::default();
    let consumer = ledger.consume(&shop.broker, "orders").await;
    shop.node.run(ADD_5000).await;
    ledger.check("jobs of Node", &shop.broker, "orders", &(0..5_000).collect()).await;
    let seen =
        shop.node.run("return [await kept.queue.getCompletedCount(), await kept.queue.getWorkersCount()]");
    assert_eq!((seen.await, ledger.calls().len()), (json!([5_000, 1]), 5_000));
    consumer.stop().await;
}

async fn node_handles_5000_jobs_of_windlass(mut shop: Shop) {
    shop.node.run("kept.seen = []; work('orders', async (job) => void kept.seen.push(job.data), { concurrency: 16 })").await;
    let confirmed = publish(shop.broker.clone(), "orders".into(), 0..5_000).await;
    let wait = "await until(async () => await kept.queue.getCompletedCount() === 5000); return kept.seen.sort((a, b) => a - b)";
    assert_eq!(shop.node.run(wait).await, json!(confirmed));
}

/// Node fails each of its first attempts. Neither side finishes before the other has joined in.
async fn both_kinds_of_worker_share_a_queue_and_its_retries(mut shop: Shop) {
    let work = "kept.calls = 0; work('orders', async (job) => {
        kept.calls += 1;
        await until(() => kept.is_shared);
        if (job.attemptsMade === 0) throw new Error('first');
        return 'node';
    }, { concurrency: 16 });";
    shop.node.run(&format!("{work} {ADD_5000} await until(() => kept.calls === 16)")).await;
    let handle = |_: u32, context: Context| async move {
        context
            .message()
            .metadata::<Job>()
            .unwrap()
            .set_result(&context.attempt())
            .map_err(HandlerError::terminal)
    };
    let consumer = QueueConsumer::new(shop.source().await, handle).max_concurrent(16).start().unwrap();
    until("windlass has joined", async || consumer.stats().acked > 0).await;
    let check = "kept.is_shared = true;
        await until(async () => await kept.queue.getCompletedCount() === 5000);
        const jobs = await kept.queue.getCompleted(0, -1);
        const wrong = jobs.filter((job) => job.attemptsMade !== (job.returnvalue === 'node' ? 2 : job.returnvalue));
        return [wrong, kept.calls, jobs.reduce((sum, job) => sum + job.attemptsMade, 0)];";
    let seen = shop.node.run(check).await;
    let acked = consumer.stop().await.stats.acked;
    assert_eq!((&seen[0], seen[1].as_u64().unwrap() + acked), (&json!([]), seen[2].as_u64().unwrap()));
}

async fn node_waits_for_results_and_failures(mut shop: Shop) {
    let handle = |data: Value, context: Context| async move {
        let (message, job) = (context.message(), context.message().metadata::<Job>().unwrap());
        match job_name(message) {
            "echo" => job.set_result(&json!([job.id(), message.id(), data])).map_err(HandlerError::terminal),
            name => Err(HandlerError::failed(format!("{name} is unknown"))),
        }
    };
    let codec = ContentType::new("application/json", Json);
    let consumer = QueueConsumer::with_codec(shop.source().await, codec, handle).start().unwrap();
    let ask = "const events = await listen('orders');
        const ask = async (name, opts) => (await kept.queue.add(name, { a: 'ä' }, opts)).waitUntilFinished(events);
        return [await ask('echo', { jobId: 'order-7' }), await ask('other', { attempts: 2 }).catch((error) => error.message)];";
    assert_eq!(shop.node.run(ask).await, json!([["order-7", "order-7", { "a": "ä" }], "other is unknown"]));
    consumer.stop().await;
}

async fn node_follows_the_options_of_a_published_job(mut shop: Shop) {
    let named = |name: &str, body: &'static [u8], options: JobOptions| {
        Message::new(body).with_header(NAME, name).with_header("tenant", "acme").with_metadata(options)
    };
    let (usual, pause) = (JobOptions::default(), Duration::from_millis(20));
    let stubborn = usual.clone().with_priority(2).with_attempts(3).with_exponential_backoff(pause);
    for message in [
        named("fails", b"null", stubborn),
        named("binary", b"\x00\xff", usual.clone().with_priority(1).with_keep_completed(0)),
        Message::new(r#"{"z": 1, "a": [2]}"#),
    ] {
        shop.broker.publish("orders", message).await.unwrap();
    }
    let later = named("later", b"7", usual.with_fixed_backoff(pause));
    shop.broker.publish_after("orders", later, Duration::from_secs(3_600)).await.unwrap();
    let work = "const seen = [];
        work('orders', async (job) => { seen.push([job.name, job.data]); if (job.name === 'fails') throw new Error('no'); });
        await until(() => kept.queue.getFailedCount());
        const [later] = await kept.queue.getDelayed();
        return [seen, await kept.queue.getCompletedCount(), later.delay, later.opts.backoff];";
    let fails = json!(["fails", null]);
    let seen =
        json!([["default", { "z": 1, "a": [2] }], ["binary", { "$bytes": "AP8=" }], fails, fails, fails]);
    assert_eq!(shop.node.run(work).await, json!([seen, 1, 3_600_000, { "type": "fixed", "delay": 20 }]));
}

/// The worker would look for jobs by itself only after an hour.
async fn an_idle_worker_for_node_is_woken(mut shop: Shop) {
    shop.broker.publish("orders", "1").await.unwrap();
    let source = shop.source().await;
    let _held = receive(&source).await;
    source.release().await.unwrap();
    let idle = "await until(async () => !await redis.exists('bull:orders:marker') && /blocked_clients:1/.test(await redis.info()));";
    let completed =
        |count| format!("await until(async () => await kept.queue.getCompletedCount() === {count}); {idle}");
    shop.node.run(&format!("work('orders', async () => {{}}, {{ drainDelay: 3600 }}); {idle}")).await;
    source.close().await.unwrap();
    shop.node.run(&completed(1)).await;
    shop.broker.publish("orders", "2").await.unwrap();
    shop.node.run(&completed(2)).await;
    shop.broker.publish_after("orders", "3", Duration::from_millis(200)).await.unwrap();
    shop.node.run(&completed(3)).await;
}

async fn completed_jobs_stay_as_configured(mut shop: Shop) {
    let completed = "return (await kept.queue.getCompleted()).map((job) => job.id).sort()";
    let source = shop.source().await;
    shop.node.run("await kept.queue.add('of Node', {})").await;
    shop.broker.publish("orders", "{}").await.unwrap();
    ack_next(&source).await;
    ack_next(&source).await;
    source.close().await.unwrap();
    assert_eq!(shop.node.run(completed).await, json!(["1"]));

    let keeping = windlass::open(&format!("{}?keep_completed=2", url(&shop.server))).await.unwrap();
    let source = keeping.source("orders").await.unwrap();
    for _ in 0..2 {
        keeping.publish("orders", "{}").await.unwrap();
        ack_next(&source).await;
    }
    assert_eq!(shop.node.run(completed).await, json!(["3", "4"]));

    let age = "await redis.zadd('bull:orders:completed', Date.now() - 61000, '3');
        await kept.queue.add('of Node', {}, { removeOnComplete: { age: 60 } })";
    shop.node.run(age).await;
    ack_next(&source).await;
    assert_eq!(shop.node.run(completed).await, json!(["4", "5"]));
}

/// Older workers sleep until the time in the marker, even if they knew of an earlier job.
#[tokio::test]
async fn the_marker_has_the_time_of_the_first_delayed_job() {
    let (server, broker) = with_queue().await;
    let (redis, mut markers) = (plain(&server).await, Vec::new());
    for hours in [1, 2] {
        broker.publish_after("orders", "{}", Duration::from_secs(3_600 * hours)).await.unwrap();
        markers.push(run::<(String, u64)>(&redis, "ZPOPMIN bull:orders:marker").await);
    }
    // The score of a delayed job is its time, multiplied by 4,096.
    let first = run::<f64>(&redis, "ZSCORE bull:orders:delayed 1").await as u64 / 4_096;
    assert_eq!(markers, [("1".into(), first), ("1".into(), first)]);
}

async fn the_name_of_a_job_is_its_kind(mut shop: Shop) {
    async fn echo<T: serde::Serialize>(data: T, context: Context) -> Result<(), HandlerError> {
        let job = context.message().metadata::<Job>().unwrap();
        job.set_result(&(std::any::type_name::<T>(), data)).map_err(HandlerError::terminal)
    }
    shop.node.run("for (const [name, data] of [['refund', 1], ['count', 7], ['flag', true]]) await kept.queue.add(name, data)").await;
    let kept = JobOptions::default().with_keep_completed(10);
    shop.broker.publish("orders", Message::new("8").with_kind("count").with_metadata(kept)).await.unwrap();
    let router = Router::new().route("count", echo::<u32>).route("flag", echo::<bool>);
    let consumer = QueueConsumer::new(shop.source().await, router).start().unwrap();
    let seen = "await until(async () => await kept.queue.getCompletedCount() === 3 && await kept.queue.getDelayedCount());
        const done = (await kept.queue.getCompleted()).sort((a, b) => a.id - b.id);
        const [waiting] = await kept.queue.getDelayed();
        return [...done.map((job) => [job.name, ...job.returnvalue]), [waiting.name, waiting.attemptsMade]];";
    let expected = json!([["count", "u32", 7], ["flag", "bool", true], ["count", "u32", 8], ["refund", 0]]);
    assert_eq!(shop.node.run(seen).await, expected);
    consumer.stop().await;
}
