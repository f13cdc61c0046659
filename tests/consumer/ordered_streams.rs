//! Streams on keyed queues. On RabbitMQ and Kafka, the stream itself keeps the order.

use std::sync::{Arc, Mutex};

use futures::{FutureExt, StreamExt, TryStreamExt};
use tokio_util::task::AbortOnDropHandle;
use windlass::MessageSource;
use windlass::clock::Clock;
use windlass::consumer::RetryPolicy;
use windlass::deliveries::{Deliveries, StreamDelivery};
use windlass::source::{DeadLetter, Nack, Prefetch};

use crate::bench::secs;
use crate::workload::{HOUR, MINUTE, Workload, down};

const BROKERS: [&str; 3] = ["rabbitmq", "kafka", "postgres"];

/// The id and the attempt of each delivery.
type Calls = Arc<Mutex<Vec<(u32, u32)>>>;

async fn keyed(like: &str) -> Workload {
    let work = Workload::like(like);
    work.memory.broker().create_keyed_queue("work", 1).await.unwrap();
    work
}

/// Runs a loop that holds up to `concurrency` deliveries. `fails` gets the id and the attempt.
pub(crate) fn run_loop(
    source: Arc<dyn MessageSource>,
    concurrency: usize,
    policy: RetryPolicy,
    fails: fn(u32, u32) -> bool,
) -> (Calls, AbortOnDropHandle<()>) {
    let (calls, clock) = (Calls::default(), source.clock());
    let noted = Arc::clone(&calls);
    let handle = move |delivery: windlass::Result<StreamDelivery>| {
        let delivery = delivery.unwrap();
        let (number, attempt) = (delivery.message().id().parse().unwrap(), delivery.message().attempt());
        noted.lock().unwrap().push((number, attempt));
        let (work, policy) = (clock.sleep(secs(1) / 10), policy.clone());
        async move {
            work.await;
            delivery.settle(if fails(number, attempt) { down() } else { Ok(()) }, &policy).await.unwrap();
        }
    };
    (
        calls,
        AbortOnDropHandle::new(tokio::spawn(source.deliveries().for_each_concurrent(concurrency, handle))),
    )
}

/// Returns the next delivery, if one arrives within the pause of a requeue in place.
async fn next(work: &Workload, deliveries: &mut Deliveries) -> Option<StreamDelivery> {
    let mut next = deliveries.try_next();
    if let Some(delivery) = (&mut next).now_or_never() {
        return delivery.unwrap();
    }
    work.clock.advance(secs(1) / 10).await;
    next.now_or_never()?.unwrap()
}

#[tokio::test]
async fn a_stream_keeps_the_order_of_each_key_through_retries() {
    for (like, concurrency) in BROKERS.into_iter().flat_map(|like| [(like, 1), (like, 16)]) {
        let work = keyed(like).await;
        (0..100).for_each(|number| work.publish_with_key(&(number % 5).to_string(), 1));
        let fails = |number, attempt| number / 5 == 4 && attempt == 1;
        let (calls, _task) =
            run_loop(work.queue.source(), concurrency, RetryPolicy::delays([secs(5)]), fails);
        work.clock.advance(MINUTE).await;
        for key in 0..5 {
            let calls = Vec::from_iter(calls.lock().unwrap().iter().copied().filter(|(id, _)| id % 5 == key));
            let mut expected = Vec::from_iter((key..100).step_by(5).map(|number| (number, 1)));
            expected.insert(5, (20 + key, 2));
            assert_eq!(calls, expected, "{like}, {concurrency} at once");
        }
        assert_eq!((work.queue.acked(), work.warnings()), (100, Vec::new()));
    }
}

#[tokio::test]
async fn other_keys_pass_a_retry_and_a_dead_letter_frees_its_key() {
    for like in BROKERS {
        let work = keyed(like).await;
        work.publish_with_key("a", 2);
        work.publish_with_key("b", 1);
        let policy = RetryPolicy::delays([secs(5); 2]);
        let (calls, _task) = run_loop(work.queue.source(), 1, policy, |number, _| number == 0);
        work.clock.advance(secs(5)).await;
        assert_eq!(*calls.lock().unwrap(), [(0, 1), (2, 1)], "{like}");
        work.clock.advance(MINUTE).await;
        assert_eq!(calls.lock().unwrap()[2..], [(0, 2), (0, 3), (1, 1)], "{like}");
        assert_eq!(DeadLetter::of(&work.queue.dead_letters()[0]).unwrap().attempts, 3);
    }
}

#[tokio::test]
async fn a_dropped_or_requeued_delivery_keeps_its_place_and_its_attempt() {
    for like in BROKERS {
        let work = keyed(like).await;
        work.publish_with_key("a", 2);
        let mut deliveries = work.queue.source().deliveries();
        drop(next(&work, &mut deliveries).await.unwrap());
        let again = next(&work, &mut deliveries).await.unwrap();
        assert!(next(&work, &mut deliveries).await.is_none(), "{like}");
        again.nack(Nack::requeue_after(secs(5), "busy")).await.unwrap();
        assert!(next(&work, &mut deliveries).await.is_none(), "{like}");
        work.clock.advance(secs(5)).await;
        let last = next(&work, &mut deliveries).await.unwrap();
        assert_eq!((last.message().id(), last.message().attempt()), ("0", 1), "{like}");
    }
}

#[tokio::test]
async fn a_retry_without_a_delay_does_not_starve_other_keys() {
    let work = keyed("rabbitmq").await;
    work.publish_with_key("a", 1);
    work.publish_with_key("b", 1);
    let (mut deliveries, mut ids) = (work.queue.source().deliveries(), Vec::new());
    for _ in 0..3 {
        let delivery = next(&work, &mut deliveries).await.unwrap();
        ids.push(delivery.message().id().to_owned());
        delivery.nack(Nack::retry("busy")).await.unwrap();
    }
    assert!(ids.contains(&"1".to_owned()), "{ids:?}");
}

#[tokio::test]
async fn retries_that_are_always_due_starve_no_other_key_in_a_stream_or_a_consumer() {
    for is_stream in [true, false] {
        let work = keyed("kafka").await;
        ["a", "b", "c"].into_iter().for_each(|key| work.publish_with_key(key, 1));
        // Each call takes longer than the delay of the other key's retry.
        let policy = RetryPolicy::delays([secs(1) / 100; 1_000]);
        let _stream =
            is_stream.then(|| run_loop(work.queue.source(), 1, policy.clone(), |number, _| number < 2));
        let consumer = (!is_stream)
            .then(|| work.slow_consumer(secs(1) / 10, |call| if call.number < 2 { down() } else { Ok(()) }));
        let _consumer = consumer.map(|consumer| consumer.retry_policy(policy).start().unwrap());
        work.clock.advance(secs(2)).await;
        assert_eq!(work.queue.acked(), 1, "{is_stream}");
    }
}

#[test]
fn a_stream_with_waiting_messages_can_be_dropped_outside_of_its_runtime() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let memory = windlass::memory::MemoryBroker::new().like("rabbitmq").unwrap();
    let deliveries = runtime.block_on(async {
        memory.broker().create_keyed_queue("work", 1).await.unwrap();
        memory.queue("work").publish(windlass::Message::new("").with_key("a"));
        let mut deliveries = memory.queue("work").source().deliveries();
        let delivery = deliveries.try_next().await.unwrap().unwrap();
        delivery.nack(Nack::retry_after(HOUR, "down")).await.unwrap();
        deliveries
    });
    drop(deliveries);
    runtime.block_on(memory.queue("work").until(|queue| queue.stats().ready == 1)).unwrap();
}

#[tokio::test]
async fn the_next_stream_of_a_source_begins_with_the_messages_that_the_last_one_held() {
    let work = keyed("rabbitmq").await;
    work.publish_with_key("a", 3);
    work.publish_with_key("b", 1);
    work.publish_with_key("a", 2);
    let source = work.queue.source();
    let mut deliveries = Arc::clone(&source).deliveries();
    next(&work, &mut deliveries).await.unwrap().nack(Nack::retry_after(HOUR, "down")).await.unwrap();
    next(&work, &mut deliveries).await.unwrap().ack().await.unwrap();
    drop(deliveries);

    let (calls, _task) = run_loop(source, 1, RetryPolicy::delays([]), |_, _| false);
    work.clock.advance(HOUR + MINUTE).await;
    assert_eq!(*calls.lock().unwrap(), [(0, 2), (1, 1), (2, 1), (4, 1), (5, 1)]);
}

#[tokio::test]
async fn a_lost_connection_keeps_the_order_the_attempts_and_the_delay() {
    let work = keyed("rabbitmq").await;
    work.publish_with_key("a", 3);
    let policy = RetryPolicy::delays([10 * MINUTE; 2]);
    let (calls, _task) = run_loop(work.queue.source(), 1, policy, |number, _| number == 0);
    for _ in 0..3 {
        work.clock.advance(6 * MINUTE).await;
        work.queue.cut_connections();
    }
    assert_eq!(*calls.lock().unwrap(), [(0, 1), (0, 2)]);
    work.clock.advance(6 * MINUTE).await;
    assert_eq!(calls.lock().unwrap()[2..], [(0, 3), (1, 1), (2, 1)]);
    assert_eq!(DeadLetter::of(&work.queue.dead_letters()[0]).unwrap().attempts, 3);
}

#[tokio::test]
async fn a_key_that_fills_the_prefetch_is_named_and_closing_returns_its_messages() {
    let work = keyed("rabbitmq").await;
    work.publish_with_key("blocked", 30);
    work.publish_with_key("other", 1);
    let source = work.queue.source();
    source.set_prefetch(Prefetch::default().with_messages(10));
    let mut deliveries = Arc::clone(&source).deliveries();
    next(&work, &mut deliveries).await.unwrap().nack(Nack::retry_after(HOUR, "down")).await.unwrap();
    let waiting = tokio::spawn(async move { deliveries.try_next().await.map(drop) });
    work.clock.advance(MINUTE).await;
    let warnings = work.warnings_with("stalled");
    let names_it =
        |line: &String| line.contains(r#"`WINDLASS_POISON_IDS` set to "0""#) && line.contains("blocked");
    assert!(matches!(&warnings[..], [line] if names_it(line)), "{warnings:?}");

    source.close().await.unwrap();
    work.clock.advance(secs(1)).await;
    assert_eq!(waiting.await.unwrap().unwrap_err().kind(), windlass::ErrorKind::Closed);
    assert_eq!(work.queue.stats().ready, 31);
}

#[tokio::test]
async fn a_loop_that_takes_long_for_a_delivery_is_not_stalled() {
    for like in BROKERS {
        let work = keyed(like).await;
        work.publish_with_key("a", 3);
        let clock = work.clock.clone();
        let handle = move |delivery: StreamDelivery| clock.sleep(4 * MINUTE).then(|()| delivery.ack());
        let _task = tokio::spawn(work.queue.source().deliveries().try_for_each_concurrent(4, handle));
        work.clock.advance(12 * MINUTE).await;
        assert_eq!((work.queue.acked(), work.warnings()), (3, Vec::new()), "{like}");
    }
}

#[tokio::test]
async fn a_loop_whose_work_always_fails_is_stalled_until_it_succeeds() {
    let work = Workload::like("postgres");
    work.publish(10);
    let policy = RetryPolicy::delays([secs(10); 9]);
    let (_calls, _task) = run_loop(work.queue.source(), 1, policy, |_, attempt| attempt < 9);
    work.clock.advance(MINUTE).await;
    assert_eq!(work.warnings_with(r#"reason="suspected_outage""#).len(), 1, "{:#?}", work.warnings());
    work.clock.advance(MINUTE).await;
    assert_eq!((work.queue.acked(), work.logs.count("the delivery stream is no longer stalled")), (10, 1));
}

#[tokio::test]
async fn a_loop_without_a_stream_is_told_once_that_its_retries_lose_their_place() {
    for (like, warnings) in [("rabbitmq", 1), ("kafka", 1), ("postgres", 0)] {
        let work = keyed(like).await;
        ["a", "b"].into_iter().for_each(|key| work.publish_with_key(key, 1));
        let source = work.queue.source();
        for _ in 0..2 {
            let delivery = source.receive().await.unwrap();
            source.nack(delivery.receipt, Nack::retry_after(HOUR, "down")).await.unwrap();
        }
        assert_eq!(work.warnings_with("will overtake a retry").len(), warnings, "{like}");
    }
}
