//! The set `failed` as the dead-letter queue.

use std::time::Duration;

use serde_json::{Value, json};
use windlass::bullmq::job_name;
use windlass::dead_letters::DeadLetters;
use windlass::source::{Cause, DeadLetter, Nack, SourceOptions};
use windlass::{Context, HandlerError, Message, QueueConsumer};

use crate::support::{Logs, log_to, receive, until};
use crate::{Shop, ack_next, counts, plain, run, with_queue};

with_both_versions!(
    a_job_that_failed_in_node_is_listed_redriven_and_purged,
    the_cause_is_that_of_the_latest_failure,
    a_redrive_repairs_a_failed_flow,
    a_discarded_job_fails_its_parent_and_neither_is_kept,
    a_job_that_node_retries_during_a_purge_is_not_deleted,
);

/// Lets a worker for Node fail all waiting jobs.
const FAIL_IN_NODE: &str = "const worker = work('orders', async () => { throw new Error('no stock'); });
    await until(async () => !await redis.exists('bull:orders:wait', 'bull:orders:active'));
    await worker.close();";

async fn a_job_that_failed_in_node_is_listed_redriven_and_purged(mut shop: Shop) {
    let add =
        "for (const jobId of ['a', 'b']) await kept.queue.add('ship', { jobId }, { jobId, attempts: 2 });";
    shop.node.run(&format!("{add} {FAIL_IN_NODE}")).await;
    let letters =
        DeadLetters::new(&shop.broker, "orders").cause("failed").newer_than(Duration::from_secs(600));
    let listed = letters.list().await.unwrap();
    let letter = DeadLetter::of(&listed[0]).unwrap();
    assert_eq!((listed.len(), job_name(&listed[0]), listed[0].id()), (2, "ship", "a"));
    assert_eq!(
        (letter.cause.to_string(), letter.attempts, &*letter.queue),
        ("failed: no stock".into(), 2, "orders")
    );

    assert_eq!(letters.clone().id("a").redrive().await.unwrap().done, 1);
    assert_eq!(letters.clone().all().purge().await.unwrap().done, 1);
    let check = "const job = await kept.queue.getJob('a');
        return [await job.getState(), job.attemptsMade, job.failedReason, job.opts.attempts, await redis.keys('bull:orders:[ab]*')];";
    assert_eq!(shop.node.run(check).await, json!(["waiting", 0, null, 2, ["bull:orders:a"]]));
}

async fn the_cause_is_that_of_the_latest_failure(mut shop: Shop) {
    shop.node.run("await kept.queue.add('ship', {})").await;
    let (source, cause) = (shop.source().await, Cause::new("fraud").with_detail("stolen card"));
    source.nack(receive(&source).await.receipt, Nack::dead_letter(cause.clone())).await.unwrap();
    source.close().await.unwrap();
    let letters = DeadLetters::new(&shop.broker, "orders");
    let latest = async || DeadLetter::of(&letters.list().await.unwrap()[0]).unwrap().cause;
    assert_eq!(latest().await, cause);
    shop.node.run(&format!("await (await kept.queue.getJob('1')).retry(); {FAIL_IN_NODE}")).await;
    assert_eq!(latest().await.to_string(), "failed: no stock");
}

async fn a_redrive_repairs_a_failed_flow(mut shop: Shop) {
    let add = "const children = [{ name: 'child', queueName: 'orders', opts: { jobId: 'a', failParentOnFailure: true } }];
        await new bullmq.FlowProducer({ connection }).add({ name: 'parent', queueName: 'orders', opts: { jobId: 'p' }, children });";
    shop.node.run(&format!("{add} {FAIL_IN_NODE}")).await;
    assert_eq!(DeadLetters::new(&shop.broker, "orders").redrive().await.unwrap().done, 2);
    assert_eq!(counts(&shop.broker).await, (1, 0, 1));
    let source = shop.source().await;
    assert_eq!([ack_next(&source).await.id(), ack_next(&source).await.id()], ["a", "p"]);
    assert_eq!(shop.node.run("return kept.queue.getCompletedCount()").await, 2);
}

async fn a_discarded_job_fails_its_parent_and_neither_is_kept(mut shop: Shop) {
    let add = "const children = [{ name: 'child', queueName: 'orders', opts: { jobId: 'a', failParentOnFailure: true } }];
        await new bullmq.FlowProducer({ connection }).add({ name: 'parent', queueName: 'orders', opts: { jobId: 'p' }, children });";
    shop.node.run(add).await;
    let options = SourceOptions::default().with_discard_dead_letters(true);
    let decline = async |_: Value, _: Context| Err::<(), _>(HandlerError::terminal("no stock"));
    let consumer = QueueConsumer::new(shop.broker.source_with("orders", &options).await.unwrap(), decline);
    let consumer = consumer.start().unwrap();
    shop.node.run("await until(async () => !await redis.exists('bull:orders:p'))").await;
    assert_eq!(consumer.stop().await.stats.dead_lettered, 1, "the parent has failed without a call");

    let check = "const events = await redis.xrange('bull:orders:events', '-', '+');
        const ends = events.map(([, fields]) => fields[1]).filter(name => ['failed', 'completed'].includes(name));
        return [ends, await redis.exists('bull:orders:a', 'bull:orders:p', 'bull:orders:failed', 'bull:orders:completed')];";
    assert_eq!(shop.node.run(check).await, json!([["failed", "failed"], 0]));
}

async fn a_job_that_node_retries_during_a_purge_is_not_deleted(mut shop: Shop) {
    shop.node.run(&format!("await kept.queue.add('ship', {{}}); {FAIL_IN_NODE}")).await;
    let letters = shop.broker.source("orders.dlq").await.unwrap();
    let held = receive(&letters).await;
    shop.node.run("await (await kept.queue.getJob('1')).retry()").await;
    letters.ack(held.receipt).await.unwrap();
    assert_eq!(job_name(&ack_next(&shop.source().await).await), "ship");
}

/// Many of the jobs fail in the same millisecond, and more stay than a run can hold.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_filter_finds_each_of_thousands_and_moves_no_other() {
    let (server, broker) = with_queue().await;
    crate::support::ledger::publish(broker.clone(), "orders".into(), 0..3_000).await;
    let consumer =
        QueueConsumer::new(broker.source("orders").await.unwrap(), |number: u32, _: Context| async move {
            Ok::<_, HandlerError>(number)
        });
    let fail = |result: &Result<u32, _>, _: &Message| {
        Nack::dead_letter(if matches!(result, Ok(number) if number % 3 == 0) { "some" } else { "others" })
            .into()
    };
    let consumer = consumer.on_result(fail).max_concurrent(64).start().unwrap();
    until("all jobs have failed", async || consumer.stats().dead_lettered == 3_000).await;
    consumer.stop().await;

    let redis = plain(&server).await;
    let failed =
        async || run::<Vec<(String, f64)>>(&redis, "ZRANGE bull:orders:failed 0 -1 WITHSCORES").await;
    let mut before = failed().await;
    let summary = DeadLetters::new(&broker, "orders").cause("some").redrive().await.unwrap();
    assert_eq!((summary.done, summary.kept, summary.ended_early), (1_000, 2_000, false));
    let redriven: Vec<String> = run(&redis, "LRANGE bull:orders:wait 0 -1").await;
    before.retain(|(id, _)| !redriven.contains(id));
    assert_eq!((failed().await, redriven.len()), (before, 1_000));
    assert_eq!(DeadLetters::new(&broker, "orders").all().purge().await.unwrap().done, 2_000);
}

#[tokio::test]
async fn a_consumer_can_handle_the_dead_letters() {
    let (_server, broker) = with_queue().await;
    broker.publish("orders", "{}").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("first")).await.unwrap();
    let letters = broker.source("orders.dlq").await.unwrap();
    for (attempt, nack) in [
        (1, Nack::requeue_now("test")),
        (1, Nack::retry_after(Duration::from_millis(50), "test")),
        (2, Nack::dead_letter("second")),
    ] {
        let delivery = receive(&letters).await;
        letters.extend(&delivery.receipt).await.unwrap();
        assert_eq!(delivery.message.attempt(), attempt);
        letters.nack(delivery.receipt, nack).await.unwrap();
    }
    assert_eq!(DeadLetter::of(&ack_next(&letters).await).unwrap().cause.code(), "first");
    assert_eq!(DeadLetters::new(&broker, "orders").count().await.unwrap(), 0);
}

#[tokio::test]
async fn an_undecodable_job_is_dead_lettered_unchanged() {
    let mut shop = Shop::open(6).await;
    let add = r#"for (const data of ['{"z": 1e400,', '"text"', '[1]']) await redis.hset(`bull:orders:${(await kept.queue.add('job', 0)).id}`, 'data', data)"#;
    shop.node.run(add).await;
    let handle = |_: Vec<Value>, _: Context| async { Ok::<_, HandlerError>(()) };
    let consumer = QueueConsumer::new(shop.source().await, handle).max_concurrent(1).start().unwrap();
    until("the good job is handled", async || consumer.stats().acked == 1).await;
    consumer.stop().await;
    let letters = shop.broker.browse("orders.dlq", 10).await.unwrap();
    assert_eq!(letters.iter().map(Message::body).collect::<Vec<_>>(), [r#"{"z": 1e400,"#, r#""text""#]);
    let reason = shop.node.run("return (await kept.queue.getJob('2')).failedReason").await;
    assert!(reason.as_str().unwrap().contains("invalid JSON"), "{reason}");
}

/// Teams create such queues, because BullMQ has no dead-letter queue.
#[tokio::test]
async fn a_queue_with_the_name_of_the_dead_letters_is_not_mistaken_for_them() {
    let mut shop = Shop::open(6).await;
    let add = "await (await open('orders.dlq')).addBulk([{ name: 'real' }, { name: 'real' }]); await kept.queue.add('failed', {});";
    shop.node.run(&format!("{add} {FAIL_IN_NODE}")).await;
    shop.broker.publish("orders.dlq", "{}").await.unwrap();
    assert_eq!(shop.broker.stats("orders.dlq").await.unwrap().ready, 3);
    assert_eq!(job_name(&ack_next(&shop.broker.source("orders.dlq").await.unwrap()).await), "real");
    let letters = DeadLetters::new(&shop.broker, "orders");
    assert_eq!(job_name(&letters.list().await.unwrap()[0]), "failed");
    shop.broker.delete_queue("orders.dlq").await.unwrap();
    assert_eq!(letters.all().purge().await.unwrap().done, 1);
}

#[tokio::test]
async fn a_redriven_parent_waits_until_its_failed_child_is_redriven_or_purged() {
    let mut shop = Shop::open(6).await;
    let add = "for (const jobId of ['a', 'b']) {
            const children = [{ name: 'child', queueName: 'orders', opts: { jobId, failParentOnFailure: true } }];
            await new bullmq.FlowProducer({ connection }).add({ name: 'parent', queueName: 'reports', children });
        }";
    let fail = "const other = work('reports', async () => {}); await until(async () => await redis.zcard('bull:reports:failed') === 2); await other.close();";
    shop.node.run(&format!("{add} {FAIL_IN_NODE} {fail}")).await;
    let ready = async || shop.broker.stats("reports").await.unwrap().ready;
    assert_eq!(
        (DeadLetters::new(&shop.broker, "reports").redrive().await.unwrap().done, ready().await),
        (2, 0)
    );
    let children = DeadLetters::new(&shop.broker, "orders");
    assert_eq!((children.clone().id("a").purge().await.unwrap().done, ready().await), (1, 1));
    children.redrive().await.unwrap();
    ack_next(&shop.source().await).await;
    let parents = shop.broker.source("reports").await.unwrap();
    ack_next(&parents).await;
    ack_next(&parents).await;
    assert_eq!(shop.node.run("return redis.zcard('bull:reports:completed')").await, 2);
}

/// Runs commands that add the job `a`, and acks what a source delivers until that job has failed. Returns the fields of
/// the errors about dead letters.
async fn errors_after(commands: &[&str]) -> Vec<String> {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    for command in ["HSET bull:orders:a name job data {}"].iter().chain(commands) {
        run::<()>(&redis, command).await;
    }
    run::<()>(&redis, "LPUSH bull:orders:wait a").await;
    let source = broker.source("orders").await.unwrap();
    let ack_all = async {
        loop {
            ack_next(&source).await;
        }
    };
    tokio::select! {
        () = until("the job has failed", async || run::<u64>(&redis, "ZCARD bull:orders:failed").await == 1) => {}
        () = ack_all => {}
    }
    source.close().await.unwrap();
    logs.dead_letters()
}

#[tokio::test]
async fn a_job_that_bullmq_has_marked_to_fail_gets_one_error() {
    let errors = errors_after(&["HSET bull:orders:a defa stalled"]).await;
    assert_eq!(
        errors,
        [r#"queue="orders" dead_letter_queue="orders.dlq" id="a" attempt=1 cause=failed: stalled"#]
    );
}

#[tokio::test]
async fn an_acked_parent_that_a_child_has_failed_gets_one_error() {
    let errors = errors_after(&["ZADD bull:orders:a:unsuccessful 0 bull:orders:child"]).await;
    let cause = "failed: job a cannot complete, because one of its child jobs is unfinished or has failed";
    assert_eq!(
        errors,
        [format!(r#"queue="orders" dead_letter_queue="orders.dlq" id="a" attempt=1 cause={cause}"#)]
    );
}

/// The first try detaches the job from its parent, and then meets a key of the wrong type.
#[tokio::test]
async fn a_job_that_fails_at_the_second_try_gets_one_error() {
    let errors = errors_after(&[
        r#"HSET bull:orders:a defa stalled parentKey bull:orders:p parent {"fpof":true}"#,
        "SADD bull:orders:p:dependencies bull:orders:a",
        "SET bull:orders:p:unsuccessful x",
    ])
    .await;
    assert_eq!(
        errors,
        [r#"queue="orders" dead_letter_queue="orders.dlq" id="a" attempt=1 cause=failed: stalled"#]
    );
}

#[tokio::test]
async fn a_marked_job_without_a_cause_fails_with_one_error() {
    let mark = r#"HSET bull:orders:a windlass:properties {"headers":{"windlass-dead-letter-pending":true}}"#;
    assert_eq!(
        errors_after(&[mark]).await,
        [r#"queue="orders" dead_letter_queue="orders.dlq" id="a" attempt=1 cause=unknown"#]
    );
}
