//! An operator changes the queue or the server while a source is open.

use std::sync::Arc;

use tokio_util::task::AbortOnDropHandle;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::support::{Logs, log_to, until};
use crate::traffic::{assert_looks_after_a_lost_connection, start_waiting};
use crate::{Shop, ack_next, counts, plain, run, start, url, with_queue};

#[tokio::test]
async fn a_source_notices_a_new_limit_a_scheduler_and_an_eviction_policy_after_a_reconnect() {
    let (mut shop, logs) = (Shop::open(6).await, Logs::default());
    let _guard = log_to(logs.clone());
    let source = shop.source().await;
    let receiver = Arc::clone(&source);
    let first = AbortOnDropHandle::new(tokio::spawn(async move { ack_next(&receiver).await }));
    let change = "await kept.queue.setGlobalConcurrency(1000);
        const settings = { repeatStrategy: (now) => now + 3600000 };
        await (await open('orders', { settings })).upsertJobScheduler('report', { pattern: 'RRULE:FREQ=HOURLY' });
        await redis.config('SET', 'maxmemory', '100mb');
        await redis.config('SET', 'maxmemory-policy', 'allkeys-lru');
        const [worker] = await until(async () => (await kept.queue.getWorkers()).length && kept.queue.getWorkers());
        await redis.client('KILL', 'ID', worker.id);
        await kept.queue.add('job', {});";
    shop.node.run(change).await;
    first.await.unwrap();
    until("the source has looked", async || logs.count("`maxmemory-policy noeviction`") == 1).await;
    assert_eq!(logs.count("RRULE"), 1, "{}", logs.text());

    shop.node
        .run("await kept.queue.addBulk(Array.from({ length: 50 }, () => ({ name: 'job', data: {} })))")
        .await;
    for left in (0..50).rev() {
        ack_next(&source).await;
        assert_eq!(counts(&shop.broker).await, (left, 0, 1));
    }
}

#[tokio::test]
async fn both_kinds_of_sources_name_an_access_rule_that_they_have_lost() {
    let ((server, _), logs) = (with_queue().await, Logs::default());
    let (_guard, redis) = (log_to(logs.clone()), plain(&server).await);
    run::<()>(&redis, "ACL SETUSER worker on >secret ~* +@all").await;
    let broker =
        windlass::open(&format!("bullmq://worker:secret@127.0.0.1:{}", server.port())).await.unwrap();
    let mut consumers = Vec::new();
    for queue in ["orders", "orders.dlq"] {
        let handle = async |_: u32, _: Context| Ok::<_, HandlerError>(());
        consumers.push(QueueConsumer::new(broker.source(queue).await.unwrap(), handle).start().unwrap());
    }
    // No fetch needs this command.
    run::<()>(&redis, "ACL SETUSER worker -srem").await;
    run::<()>(&redis, "CLIENT KILL USER worker").await;
    let have_looked = async || {
        ["queue=\"orders\"", "queue=\"orders.dlq\""]
            .iter()
            .all(|queue| logs.text().lines().any(|line| line.contains(queue) && line.contains("+srem")))
    };
    until("both have looked", have_looked).await;
    for consumer in consumers {
        consumer.stop().await;
    }
}

#[tokio::test]
async fn an_idle_source_looks_again_if_it_loses_only_the_connection_that_does_not_wait() {
    let (server, broker) = with_queue().await;
    assert_looks_after_a_lost_connection(&server, &broker.source("orders").await.unwrap()).await;
}

#[tokio::test]
async fn an_idle_source_of_dead_letters_looks_again_if_it_loses_only_the_connection_that_does_not_wait() {
    let (server, broker) = with_queue().await;
    assert_looks_after_a_lost_connection(&server, &broker.source("orders.dlq").await.unwrap()).await;
}

#[tokio::test]
async fn each_risky_setting_causes_one_warning_when_it_appears() {
    let server = start(&["--maxmemory", "100mb", "--maxmemory-policy", "volatile-lru"]).await;
    let (logs, redis) = (Logs::default(), plain(&server).await);
    let _guard = log_to(logs.clone());
    let broker = windlass::open(&url(&server)).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    let source = broker.source("orders").await.unwrap();
    assert_eq!(logs.count("may evict job locks"), 1, "{}", logs.text());
    let _receiving = start_waiting(&server, &source).await;
    for command in ["CONFIG SET appendonly no", "CLIENT KILL TYPE normal"] {
        run::<()>(&redis, command).await;
    }
    until("the source has looked", async || logs.count("with `CONFIG SET appendonly yes`") == 1).await;
    assert_eq!(logs.count("may evict job locks"), 1, "{}", logs.text());
}
