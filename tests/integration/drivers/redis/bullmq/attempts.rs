//! The option `attempts` of a job limits the calls of a handler.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use windlass::consumer::RetryPolicy;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::Shop;
use crate::support::{Logs, log_to, until};

with_both_versions!(jobs_with_one_attempt_get_one_call_even_if_all_fail);

async fn jobs_with_one_attempt_get_one_call_even_if_all_fail(mut shop: Shop) {
    shop.node.run("for (let n = 0; n < 40; n++) await kept.queue.add('ship', n, { attempts: 1 })").await;
    let calls = Arc::new(AtomicU32::new(0));
    let counted = Arc::clone(&calls);
    let fail = move |_: u32, _: Context| {
        counted.fetch_add(1, Ordering::SeqCst);
        std::future::ready(Err::<(), _>(HandlerError::failed("declined")))
    };
    let consumer = QueueConsumer::new(shop.source().await, fail).start().unwrap();
    until("all jobs have had a call", async || calls.load(Ordering::SeqCst) >= 40).await;
    let stats = consumer.stop().await.stats;
    assert_eq!((calls.load(Ordering::SeqCst), stats.dead_lettered), (40, 40));
    assert_eq!(shop.node.run("return kept.queue.getFailedCount()").await, 40);
}

#[tokio::test]
async fn a_custom_backoff_has_a_delay_and_one_warning_if_the_policy_has_no_delays() {
    let (mut shop, logs) = (Shop::open(6).await, Logs::default());
    let _guard = log_to(logs.clone());
    let add = "for (const n of [1, 2]) await kept.queue.add('ship', n, { attempts: 2, backoff: { type: 'polite' } })";
    shop.node.run(add).await;
    let fail = async |_: u32, _: Context| Err::<(), _>(HandlerError::failed("declined"));
    let consumer = QueueConsumer::new(shop.source().await, fail).retry_policy(RetryPolicy::delays([]));
    let consumer = consumer.start().unwrap();
    let shortest = "await until(async () => await kept.queue.getFailedCount() === 2);
        const events = (await redis.xrange('bull:orders:events', '-', '+')).filter(([, fields]) => fields[1] === 'delayed');
        return events.map(([id, fields]) => fields[5] - parseInt(id) > 500);";
    assert_eq!(shop.node.run(shortest).await, serde_json::json!([true, true]));
    consumer.stop().await;
    assert_eq!(logs.count("polite"), 1, "{}", logs.text());
}
