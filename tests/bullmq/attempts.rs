//! The option `attempts` of a job limits the calls of a handler.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use windlass::{Context, HandlerError, QueueConsumer};

use crate::Shop;
use crate::support::until;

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
