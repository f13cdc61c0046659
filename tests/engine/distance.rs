//! Rates, limits and batches on a broker that is 20 ms away.

use std::future::ready;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::engine::Engine;
use windlass::memory::MemoryBroker;
use windlass::{BatchConsumer, BatchContext, Context, HandlerError, Message, MessageSource, QueueConsumer};

use super::hooked::{Hook, hooked};

const SECOND: Duration = Duration::from_secs(1);

fn round_trip<A>(clock: ControlledClock) -> Hook<A> {
    Box::new(move |_| clock.sleep(SECOND / 50))
}

/// Returns a source of 3,000 numbered messages, and its clock.
fn far(prefetch_time: Duration) -> (Arc<dyn MessageSource>, ControlledClock) {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    (0..3_000).for_each(|number| queue.publish(Message::new("").with_id(format!("{number:04}"))));
    let mut driver = hooked(&queue);
    (driver.fetch, driver.settle) = (round_trip(clock.clone()), round_trip(clock.clone()));
    driver.prefetch_time = prefetch_time;
    (Arc::new(Engine::new(driver, Arc::new(clock.clone()))), clock)
}

/// Returns one of 100 keys.
fn key(message: &Message) -> Option<String> {
    Some(message.id()[2..].to_owned())
}

#[tokio::test]
async fn a_burst_takes_few_round_trips() {
    let (source, clock) = far(SECOND / 10);
    let handler = |_: Bytes, _: Context| ready(Ok::<_, HandlerError>(()));
    let consumer = QueueConsumer::with_codec(source, Raw, handler).max_concurrent(16).start().unwrap();
    let mut round_trips = 0;
    while consumer.stats().acked < 3_000 {
        clock.advance(SECOND / 50).await;
        round_trips += 1;
        assert!(round_trips <= 16, "{:?}", consumer.stats());
    }
}

#[tokio::test]
async fn a_consumer_reaches_its_rate_limit_with_and_without_keys() {
    for has_keys in [false, true] {
        let (source, clock) = far(Duration::ZERO);
        let handler = |_: Bytes, _: Context| ready(Ok::<_, HandlerError>(()));
        let consumer =
            QueueConsumer::with_codec(source, Raw, handler).max_concurrent(32).rate_limit(100, SECOND);
        let consumer = if has_keys { consumer.max_per_key(3, key) } else { consumer }.start().unwrap();
        clock.advance(SECOND * 10).await;
        assert!((980..=1_000).contains(&consumer.stats().acked), "{:?}", consumer.stats());
    }
}

#[tokio::test]
async fn batches_are_full_with_and_without_keys() {
    for has_keys in [false, true] {
        let ((source, clock), sizes) = (far(Duration::ZERO), Arc::new(Mutex::new(Vec::new())));
        let seen = Arc::clone(&sizes);
        let handler = move |bodies: Vec<Bytes>, _: BatchContext| {
            seen.lock().unwrap().push(bodies.len());
            ready(Ok::<_, HandlerError>(()))
        };
        let consumer = BatchConsumer::with_codec(source, Raw, handler).max_concurrent(4);
        let _consumer = if has_keys { consumer.ordered_by(key) } else { consumer }.start().unwrap();
        clock.advance(SECOND * 10).await;
        assert_eq!(*sizes.lock().unwrap(), [100; 30]);
    }
}

#[tokio::test]
async fn each_key_gets_nearly_one_message_for_each_round_trip() {
    let (source, clock) = far(SECOND / 10);
    // The calls end at different times, so their acks would often miss a batch.
    let handler = async |_: Bytes, context: Context| {
        let number: u64 = context.message().id().parse()?;
        context.clock().sleep(Duration::from_micros(number * 7_919 % 1_000)).await;
        anyhow::Ok(())
    };
    let key = |message: &Message| Some((message.id().parse::<u32>().unwrap() % 16).to_string());
    let consumer =
        QueueConsumer::with_codec(source, Raw, handler).max_concurrent(16).ordered_by(key).start().unwrap();
    clock.advance(SECOND).await;
    let before = consumer.stats().acked;
    clock.advance(SECOND * 2).await;
    let keys_per_round_trip = (consumer.stats().acked - before) / 100;
    assert!(keys_per_round_trip >= 13, "{keys_per_round_trip}");
}

#[tokio::test]
async fn a_backlog_that_a_busy_key_has_filled_is_refilled_in_batches() {
    for (workers, max_bytes) in [(16, usize::MAX), (1, usize::MAX), (16, 1_000_000)] {
        let clock = ControlledClock::new();
        let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
        let body = Bytes::from(vec![0; 1_000]);
        (0..3_000).for_each(|_| queue.publish(body.clone()));
        let (mut driver, fetches) = (hooked(&queue), Arc::new(AtomicU64::new(0)));
        let (counter, timer) = (Arc::clone(&fetches), clock.clone());
        driver.fetch = Box::new(move |_| {
            counter.fetch_add(1, Relaxed);
            timer.sleep(SECOND / 50)
        });
        driver.settle = round_trip(clock.clone());
        let source = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
        let handler = |_: Bytes, _: Context| ready(Ok::<_, HandlerError>(()));
        let consumer = QueueConsumer::with_codec(source, Raw, handler).ordered_by(|_| Some("busy"));
        let _consumer = consumer.max_concurrent(workers).max_prefetch_bytes(max_bytes).start().unwrap();
        clock.advance(SECOND * 2).await;
        fetches.store(0, Relaxed);
        clock.advance(SECOND * 10).await;
        let (acked, fetches) = (queue.acked(), fetches.load(Relaxed));
        assert!(
            acked >= 590 && (1..=50).contains(&fetches),
            "{acked} acks, {fetches} fetches, {workers} workers"
        );
    }
}

#[tokio::test]
async fn a_key_just_behind_a_full_backlog_waits_for_at_most_two_seconds_more() {
    // The backlog moves quickly, slowly, or once before its key is blocked.
    for millis in [[0, 0], [500, 500], [0, 3_600_000]] {
        let clock = ControlledClock::new();
        let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
        (0..2_002).for_each(|number| queue.publish(Message::new("busy").with_id(number.to_string())));
        queue.publish("other");
        let mut driver = hooked(&queue);
        driver.settle = round_trip(clock.clone());
        let source = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
        let others = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&others);
        let handler = move |body: Bytes, context: Context| {
            counter.fetch_add(u64::from(body == "other"), Relaxed);
            let time = Duration::from_millis(millis[usize::from(context.message().id() != "0")]);
            context.clock().sleep(time).map(Ok::<_, HandlerError>)
        };
        let consumer = QueueConsumer::with_codec(source, Raw, handler).max_concurrent(2);
        let _consumer =
            consumer.ordered_by(|message| Some(message.body().len().to_string())).start().unwrap();
        clock.advance(SECOND * 21 / 10).await;
        assert_eq!(others.load(Relaxed), 1, "{millis:?}");
    }
}
