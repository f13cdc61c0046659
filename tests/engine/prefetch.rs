//! The limits of the prefetch, in bytes and in messages.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::engine::{Action, Engine};
use windlass::handler::Handler;
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::source::Prefetch;
use windlass::{Context, HandlerError, Message, MessageSource, QueueConsumer};

use super::hooked::hooked;
use crate::support::{receive, sized};

const MB: usize = 1_000_000;

struct Traffic {
    clock: ControlledClock,
    queue: MemoryQueue,
    small: u64,
    /// The largest number of large messages that the consumer held while it handled one.
    peak: Arc<AtomicU64>,
}

impl Traffic {
    fn new(small: usize, large: usize) -> Self {
        let clock = ControlledClock::new();
        let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
        let body = Bytes::from(vec![0; MB]);
        (0..small).for_each(|_| queue.publish("small"));
        (0..large).for_each(|_| queue.publish(body.clone()));
        Self { clock, queue, small: small as u64, peak: Arc::default() }
    }

    fn consumer(&self, source: Arc<dyn MessageSource>) -> QueueConsumer<impl Handler<Bytes> + use<>, Bytes> {
        let (queue, small, peak) = (self.queue.clone(), self.small, Arc::clone(&self.peak));
        let handle = move |body: Bytes, context: Context| {
            let is_large = u64::from(body.len() == MB);
            if is_large == 1 {
                peak.fetch_max(
                    queue.stats().in_flight.unwrap() - small.saturating_sub(queue.acked()),
                    SeqCst,
                );
            }
            context.clock().sleep(Duration::from_millis(is_large)).map(Ok::<_, HandlerError>)
        };
        QueueConsumer::with_codec(source, Raw, handle).max_concurrent(4)
    }

    /// Handles all messages, and returns the peak.
    async fn run(&self, consumer: QueueConsumer<impl Handler<Bytes>, Bytes>) -> u64 {
        let (count, _consumer) = (self.queue.stats().ready, consumer.start().unwrap());
        self.clock.advance(Duration::from_secs(2)).await;
        assert_eq!(self.queue.acked(), count);
        self.peak.load(SeqCst)
    }
}

#[tokio::test]
async fn large_messages_after_many_small_ones_stay_within_64_mib() {
    let traffic = Traffic::new(5_000, 800);
    let peak = traffic.run(traffic.consumer(traffic.queue.source())).await;
    assert!((32..=68).contains(&peak), "{peak} MB");
}

#[tokio::test]
async fn a_driver_that_limits_only_the_count_gets_one_from_the_sizes_seen() {
    let traffic = Traffic::new(0, 800);
    let source = Arc::new(Engine::new(hooked(&traffic.queue), Arc::new(traffic.clock.clone())));
    let peak = traffic.run(traffic.consumer(source)).await;
    assert!((32..=68).contains(&peak), "{peak} MB");
}

#[tokio::test]
async fn the_limits_of_the_user_cover_prefetched_and_waiting_messages() {
    for (messages, bytes, most) in
        [(10, usize::MAX, 14), (0, usize::MAX, 4), (usize::MAX, 10 * MB, 14), (9, 0, 4)]
    {
        for key in [None, Some("busy")] {
            let traffic = Traffic::new(sized(200, 2_000), sized(50, 200));
            let consumer = traffic.consumer(traffic.queue.source()).ordered_by(move |_| key);
            let peak = traffic.run(consumer.max_prefetch(messages).max_prefetch_bytes(bytes)).await;
            // One waiting message of a busy key already exceeds a limit of 0 bytes.
            let least = if bytes == 0 && key.is_some() { 1 } else { most / 2 };
            assert!((least..=most).contains(&peak), "{peak} with {messages}, {bytes}, {key:?}");
        }
    }
}

#[tokio::test]
async fn an_ordered_source_keeps_its_buffer_and_returns_it_oldest_first() {
    let Traffic { clock, queue, .. } = Traffic::new(100, 0);
    queue.set_lease(Duration::from_secs(30));
    let (mut driver, requeued) = (hooked(&queue), Arc::new(Mutex::new(Vec::new())));
    let log = Arc::clone(&requeued);
    driver.settle = Box::new(move |batch| {
        let requeues = batch.iter().filter(|(_, action)| matches!(action, Action::Requeue));
        log.lock().unwrap().extend(requeues.map(|(token, _)| *token));
        std::future::ready(()).boxed()
    });
    let source: Arc<dyn MessageSource> = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
    source.set_prefetch(Prefetch::default().with_ordered(true));
    for _ in 0..20 {
        source.ack(receive(&source).await.receipt).await.unwrap();
    }
    let held = queue.stats().in_flight;
    clock.advance(Duration::from_secs(100)).await;
    assert!(held > Some(2) && queue.stats().in_flight == held && requeued.lock().unwrap().is_empty());

    let (first, second) = (receive(&source).await, receive(&source).await);
    source.release_with(vec![second.receipt, first.receipt]).await.unwrap();
    assert_eq!(queue.stats().ready, 80);
    let requeued = requeued.lock().unwrap();
    assert!(Some(requeued.len() as u64) >= held && requeued.is_sorted(), "{requeued:?}");
}

/// Handles 3,000 quick messages, and begins 40 of 500 ms. Returns the number that are in the queue after 1.3 s.
async fn left_to_others(workers: usize) -> u64 {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    queue.set_lease(Duration::from_secs(30));
    (0..3_000).for_each(|_| queue.publish(""));
    (0..40).for_each(|_| queue.publish("slow"));
    let handle = |body: Bytes, context: Context| {
        let time = Duration::from_millis(if body.is_empty() { 0 } else { 500 });
        context.clock().sleep(time).map(Ok::<_, HandlerError>)
    };
    let mut driver = hooked(&queue);
    let timer = clock.clone();
    driver.fetch = Box::new(move |_| timer.sleep(Duration::from_millis(1)).boxed());
    let source = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
    let _consumer = QueueConsumer::with_codec(source, Raw, handle).max_concurrent(workers).start().unwrap();
    clock.advance(Duration::from_millis(1_300)).await;
    let left = queue.stats().ready;
    clock.advance(Duration::from_secs(30)).await;
    assert_eq!(queue.acked(), 3_040);
    left
}

#[tokio::test]
async fn a_surplus_returns_after_a_second_when_handlers_become_slow() {
    let left = left_to_others(2).await;
    assert!(left >= 30, "{left}");
}

#[tokio::test]
async fn a_single_worker_keeps_its_surplus_and_so_its_order() {
    assert_eq!(left_to_others(1).await, 0);
}

/// Returns the most messages that 16 workers hold, which need about 300 ms for each, and so finish in bursts.
async fn held_by_slow_workers(round_trip: Duration, spread_micros: u64) -> u64 {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    (0..400).for_each(|number| queue.publish(Message::new("").with_id(number.to_string())));
    let peak = Arc::new(AtomicU64::new(0));
    let (seen, watched) = (Arc::clone(&peak), queue.clone());
    let handle = move |_: Bytes, context: Context| {
        seen.fetch_max(watched.stats().in_flight.unwrap(), SeqCst);
        let number: u64 = context.message().id().parse().unwrap();
        let time = Duration::from_micros(300_000 + number * 7_919 % spread_micros);
        context.clock().sleep(time).map(Ok::<_, HandlerError>)
    };
    let mut driver = hooked(&queue);
    let timer = clock.clone();
    driver.fetch = Box::new(move |_| timer.sleep(round_trip).boxed());
    let source = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
    let _consumer = QueueConsumer::with_codec(source, Raw, handle).max_concurrent(16).start().unwrap();
    clock.advance(Duration::from_secs(10)).await;
    assert_eq!(queue.acked(), 400);
    peak.load(SeqCst)
}

#[tokio::test]
async fn slow_workers_that_finish_together_prefetch_about_one_message_each() {
    let mut held = Vec::new();
    for round_trip in [100, 1_000, 20_000].map(Duration::from_micros) {
        for spread_micros in [1, 500, 5_000, 50_000] {
            held.push(held_by_slow_workers(round_trip, spread_micros).await);
        }
    }
    assert!(held.iter().all(|held| (16..=40).contains(held)), "{held:?}");
}
