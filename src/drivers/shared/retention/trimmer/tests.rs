//! The schedule of trims, on paused time.

use std::future::{pending, ready};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use super::*;

const LIMITS: Retention = Retention { max_age: None, max_messages: Some(1) };

/// A dead-letter queue with a number of messages too many.
#[derive(Default)]
struct Store {
    excess: AtomicU64,
    failures: AtomicU64,
    calls: AtomicU64,
}

fn trimmer(limits: Retention, queue: &str, dead_letters: &str) -> (Trimmer, Arc<Store>) {
    let store = Arc::<Store>::default();
    let shared = Arc::clone(&store);
    let delete = move |Trim { batch, .. }| {
        if shared.calls.fetch_add(1, SeqCst) < shared.failures.load(SeqCst) {
            return ready(Err(Error::new(ErrorKind::Disconnected, "trim")));
        }
        let too_many = shared.excess.load(SeqCst).min(batch.into());
        shared.excess.fetch_sub(too_many, SeqCst);
        ready(Ok(Trimmed { too_old: 0, too_many }))
    };
    (Trimmer::new(limits, queue, dead_letters, delete), store)
}

#[tokio::test(start_paused = true)]
async fn a_backlog_goes_in_batches_and_a_flood_shares_trims() {
    let (trimmer, store) = trimmer(LIMITS, "orders", "orders.dlq");
    store.excess.store(2_500, SeqCst);
    trimmer.wake();
    SystemClock.sleep(GAP / 2).await;
    assert_eq!((store.excess.load(SeqCst), store.calls.load(SeqCst)), (0, 3));
    for _ in 0..100 {
        store.excess.fetch_add(1, SeqCst);
        trimmer.wake();
        tokio::task::yield_now().await;
    }
    trimmer.close().await;
    assert_eq!((store.excess.load(SeqCst), store.calls.load(SeqCst)), (0, 4));
}

#[tokio::test(start_paused = true)]
async fn a_failed_trim_is_repeated_and_one_that_hangs_does_not_block_closing() {
    let (trimmer, store) = trimmer(LIMITS, "orders", "orders.dlq");
    store.excess.store(1, SeqCst);
    store.failures.store(2, SeqCst);
    trimmer.wake();
    SystemClock.sleep(RETRY_GAP * 3).await;
    assert_eq!((store.excess.load(SeqCst), store.calls.load(SeqCst)), (0, 3));

    let (hanging, start) = (Trimmer::new(LIMITS, "a", "a.dlq", |_| pending()), SystemClock.now());
    hanging.wake();
    hanging.close().await;
    assert_eq!(SystemClock.now() - start, CLOSE_LIMIT);
}

#[tokio::test(start_paused = true)]
async fn nothing_is_trimmed_without_limits_or_by_a_reader_of_dead_letters() {
    let cases = [(Retention::default(), "a", "a.dlq"), (LIMITS, "a.dlq", "b"), (LIMITS, "failed", "failed")];
    for (limits, queue, dead_letters) in cases {
        let (trimmer, store) = trimmer(limits, queue, dead_letters);
        trimmer.wake();
        trimmer.close().await;
        assert_eq!(store.calls.load(SeqCst), 0, "{queue}");
    }
}
