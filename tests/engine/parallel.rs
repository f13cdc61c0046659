//! Several fetches at once, from a broker that is 20 ms away and returns 10 messages for each.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::engine::{Driver, Engine};
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::source::{Health, Prefetch};
use windlass::{Context, HandlerError, MessageSource, QueueConsumer};

use super::hooked::{Hooked, hooked};
use crate::support::{Logs, drive, log_to, sized};

const ROUND_TRIP: Duration = Duration::from_millis(20);

struct Far {
    clock: ControlledClock,
    queue: MemoryQueue,
    /// The size of each fetch.
    fetches: Arc<Mutex<Vec<usize>>>,
}

impl Far {
    fn new(messages: usize) -> Self {
        let clock = ControlledClock::new();
        let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
        (0..messages).for_each(|_| queue.publish(""));
        Self { clock, queue, fetches: Arc::default() }
    }

    fn driver(&self) -> Hooked<impl Driver<Token = u64>> {
        let (mut driver, fetches) = (hooked(&self.queue), Arc::clone(&self.fetches));
        let (clock, other) = (self.clock.clone(), self.clock.clone());
        driver.fetch = Box::new(move |max| {
            fetches.lock().unwrap().push(max);
            clock.sleep(ROUND_TRIP)
        });
        driver.settle = Box::new(move |_| other.sleep(ROUND_TRIP));
        (driver.largest_fetch, driver.concurrent_fetches) = (10, 32);
        driver
    }

    fn source(&self, driver: impl Driver) -> Arc<dyn MessageSource> {
        Arc::new(Engine::new(driver, Arc::new(self.clock.clone())))
    }
}

async fn succeed(_: Bytes, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

#[tokio::test]
async fn a_backlog_is_drained_by_full_fetches_at_once_and_a_trickle_by_single_ones() {
    for (workers, prefetch_time) in [(16, ROUND_TRIP * 25), (256, ROUND_TRIP * 25), (256, Duration::ZERO)] {
        let far = Far::new(10_000);
        let mut driver = far.driver();
        driver.prefetch_time = prefetch_time;
        let _consumer = QueueConsumer::with_codec(far.source(driver), Raw, succeed)
            .max_concurrent(workers)
            .start()
            .unwrap();
        // One fetch at a time would need 20 s.
        far.clock.advance(Duration::from_millis(2_500)).await;
        assert_eq!(far.queue.acked(), 10_000, "{workers} workers, {prefetch_time:?}");
        let sizes = std::mem::take(&mut *far.fetches.lock().unwrap());
        assert!(sizes.len() < 1_300 && sizes.iter().all(|size| *size <= 10), "{sizes:?}");

        for _ in 0..10 {
            far.queue.publish("");
            far.clock.advance(Duration::from_secs(1)).await;
        }
        assert_eq!(far.queue.acked(), 10_010);
        assert!(far.fetches.lock().unwrap().len() <= 20);
    }
}

#[tokio::test]
async fn fetches_together_keep_the_limit_and_a_release_waits_for_all() {
    let far = Far::new(1_000);
    let source = far.source(far.driver());
    source.set_prefetch(Prefetch::default().with_messages(95));
    let (receiver, queue) = (Arc::clone(&source), far.queue.clone());
    let work = async move {
        let first = tokio::join!(receiver.receive(), receiver.receive());
        [first.0, first.1].into_iter().for_each(|delivery| drop(receiver.ack(delivery.unwrap().receipt)));
        let mut peak = 0;
        for _ in 2..500 {
            drop(receiver.ack(receiver.receive().await.unwrap().receipt));
            peak = peak.max(queue.in_flight().len() + queue.prefetched().len());
        }
        assert!((48..=96).contains(&peak), "{peak}");
        receiver.release().await.unwrap();
    };
    drive(&far.clock, work).await;
    far.clock.advance(Duration::from_secs(1)).await;
    assert_eq!((far.queue.acked(), far.queue.in_flight().len() + far.queue.prefetched().len()), (500, 0));
}

#[tokio::test]
async fn a_source_recovers_when_all_its_fetches_fail() {
    let far = Far::new(5_000);
    let driver = far.driver();
    let (losses, source) = (Arc::clone(&driver.losses), far.source(driver));
    let _consumer =
        QueueConsumer::with_codec(Arc::clone(&source), Raw, succeed).max_concurrent(256).start().unwrap();
    far.clock.advance(ROUND_TRIP * 10).await;
    losses.store(usize::MAX, SeqCst);
    far.clock.advance(Duration::from_secs(2)).await;
    assert!(matches!(source.health(), Health::NotReady { .. }));
    losses.store(0, SeqCst);
    far.clock.advance(Duration::from_secs(30)).await;
    assert_eq!(far.queue.acked(), 5_000);
}

#[tokio::test]
async fn a_single_worker_has_one_fetch_at_a_time() {
    let far = Far::new(1_000);
    let _consumer =
        QueueConsumer::with_codec(far.source(far.driver()), Raw, succeed).max_concurrent(1).start().unwrap();
    far.clock.advance(ROUND_TRIP * 50).await;
    assert!((20..=51).contains(&far.fetches.lock().unwrap().len()));
}

#[tokio::test]
async fn large_messages_after_small_ones_get_a_warning_unless_their_number_is_limited() {
    let small = sized(3_000, 10_000);
    for (max_prefetch, warnings) in [(2_000, 1), (50, 0)] {
        let logs = Logs::default();
        let _logging = log_to(logs.clone());
        let far = Far::new(small);
        let large = Bytes::from(vec![0; 1 << 20]);
        (0..500).for_each(|_| far.queue.publish(large.clone()));
        let handle = |body: Bytes, context: Context| async move {
            if !body.is_empty() {
                std::future::pending::<()>().await;
            }
            succeed(body, context).await
        };
        let _consumer = QueueConsumer::with_codec(far.source(far.driver()), Raw, handle)
            .max_concurrent(16)
            .max_prefetch(max_prefetch)
            .start()
            .unwrap();
        far.clock.advance(Duration::from_secs(20)).await;
        assert_eq!(far.queue.acked(), small as u64);
        assert_eq!(logs.count("lower `max_prefetch`"), warnings, "{}", logs.text());
    }
}
