//! Tests of the engine that the conformance suite and the simulation do not cover.

use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::engine::{Action, Engine};
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::source::{DeadLetter, Delivery, Health, Nack};
use windlass::{Context, Error, ErrorKind, HandlerError, Message, MessageSource, QueueConsumer, Result};

use super::hooked::hooked;
use crate::support::{drive, receive, until};

const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Records the calls of a driver, and decides what the next ones do.
#[derive(Default)]
struct Script {
    fetch: Mutex<Step>,
    settle: Mutex<Step>,
    fetches: Mutex<Vec<usize>>,
    batches: Mutex<Vec<usize>>,
    prefetch: Mutex<Vec<usize>>,
}

#[derive(Default)]
enum Step {
    #[default]
    Work,
    Take(Duration),
    Panic,
}

fn follow(next: &Mutex<Step>, clock: &ControlledClock) -> BoxFuture<'static, ()> {
    let step = std::mem::take(&mut *next.lock().unwrap());
    match step {
        Step::Work => std::future::ready(()).boxed(),
        Step::Take(time) => clock.sleep(time),
        Step::Panic => panic!("simulated"),
    }
}

struct Bench {
    clock: ControlledClock,
    queue: MemoryQueue,
    script: Arc<Script>,
    losses: Arc<AtomicUsize>,
    source: Arc<dyn MessageSource>,
}

fn bench(messages: usize, lease: Option<Duration>) -> Bench {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    lease.into_iter().for_each(|lease| queue.set_lease(lease));
    (0..messages).for_each(|number| queue.publish(Message::new("").with_id(format!("m-{number}"))));
    let script = Arc::<Script>::default();
    let mut driver = hooked(&queue);
    let (log, time) = (Arc::clone(&script), clock.clone());
    driver.fetch = Box::new(move |max| {
        log.fetches.lock().unwrap().push(max);
        follow(&log.fetch, &time)
    });
    let (log, time) = (Arc::clone(&script), clock.clone());
    driver.settle = Box::new(move |batch| {
        log.batches.lock().unwrap().push(batch.len());
        follow(&log.settle, &time)
    });
    let log = Arc::clone(&script);
    driver.prefetch = Box::new(move |count| {
        log.prefetch.lock().unwrap().push(count);
        std::future::ready(()).boxed()
    });
    let losses = Arc::clone(&driver.losses);
    let source = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
    Bench { clock, queue, script, losses, source }
}

impl Bench {
    async fn receive(&self) -> Delivery {
        receive(&self.source).await
    }

    /// Returns the result of a `receive`, or `None` if it has to wait.
    async fn try_receive(&self) -> Option<Result<Delivery>> {
        tokio::select! {
            biased;
            received = self.source.receive() => Some(received),
            () = self.clock.until_idle() => None,
        }
    }

    fn ready(&self) -> u64 {
        self.queue.stats().ready
    }
}

#[tokio::test]
async fn a_fetch_that_takes_too_long_is_an_error_and_its_messages_are_requeued() {
    let bench = bench(1, None);
    *bench.script.fetch.lock().unwrap() = Step::Take(secs(30));
    let receiving = tokio::spawn({
        let source = Arc::clone(&bench.source);
        async move { source.receive().await.map(|delivery| delivery.message) }
    });
    bench.clock.advance(secs(10)).await;
    assert_eq!(receiving.await.unwrap().unwrap_err().kind(), ErrorKind::Timeout);
    assert!(matches!(bench.source.health(), Health::NotReady { .. }));
    bench.clock.advance(secs(20)).await;
    assert_eq!(bench.queue.stats().in_flight, Some(0), "the late message is still claimed");
    let _ = bench.receive().await;
    assert_eq!(bench.source.health(), Health::Ready);
}

#[tokio::test]
async fn a_settlement_that_takes_too_long_is_an_error_and_the_message_is_requeued() {
    let bench = bench(1, None);
    let delivery = bench.receive().await;
    *bench.script.settle.lock().unwrap() = Step::Take(secs(30));
    let acked = tokio::spawn(bench.source.ack(delivery.receipt));
    bench.clock.advance(secs(10)).await;
    assert_eq!(acked.await.unwrap().unwrap_err().kind(), ErrorKind::Timeout);
    bench.clock.advance(secs(1)).await;
    assert_eq!(bench.queue.stats().in_flight, Some(0));
    let _ = bench.receive().await;
}

#[tokio::test]
async fn a_panic_of_the_driver_is_an_error() {
    let bench = bench(2, None);
    *bench.script.fetch.lock().unwrap() = Step::Panic;
    let error = bench.source.receive().await.unwrap_err();
    assert!(error.to_string().contains("panicked"), "{error}");
    bench.queue.cut_connections();
    bench.clock.advance(secs(1)).await;
    let delivery = bench.receive().await;
    *bench.script.settle.lock().unwrap() = Step::Panic;
    let error = bench.source.ack(delivery.receipt).await.unwrap_err();
    assert!(error.to_string().contains("panicked"), "{error}");
}

#[tokio::test]
async fn a_call_that_loses_its_connection_is_repeated_once() {
    let failing = bench(1, None);
    failing.losses.store(2, SeqCst);
    assert_eq!(failing.try_receive().await.unwrap().unwrap_err().kind(), ErrorKind::Disconnected);
    assert_eq!(failing.script.fetches.lock().unwrap().len(), 2);

    let bench = bench(1, None);
    bench.losses.store(1, SeqCst);
    let delivery = bench.receive().await;
    bench.losses.store(1, SeqCst);
    bench.source.ack(delivery.receipt).await.unwrap();
    assert_eq!(bench.queue.acked(), 1);
}

#[tokio::test]
async fn an_ack_outlives_a_restart_of_the_broker() {
    let bench = bench(1, Some(secs(30)));
    let delivery = bench.receive().await;
    bench.losses.store(8, SeqCst);
    drive(&bench.clock, bench.source.ack(delivery.receipt)).await.unwrap();
    assert_eq!(bench.queue.acked(), 1);
}

#[tokio::test]
async fn a_fetch_that_takes_too_long_is_tried_with_fewer_messages() {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    (0..100).for_each(|_| queue.publish("large"));
    let (mut driver, time) = (hooked(&queue), clock.clone());
    let largest = Arc::new(AtomicUsize::new(0));
    let size = Arc::clone(&largest);
    driver.fetch = Box::new(move |max| {
        size.fetch_max(max, SeqCst);
        time.sleep(secs(1) * max as u32)
    });
    let source: Arc<dyn MessageSource> = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
    let received = (0..100).map(|_| {
        let source = Arc::clone(&source);
        tokio::spawn(async move { while source.receive().await.is_err() {} })
    });
    drive(&clock, futures::future::try_join_all(received.collect::<Vec<_>>())).await.unwrap();
    assert!(largest.load(SeqCst) > 10, "no fetch took too long");
}

#[tokio::test]
async fn a_release_succeeds_after_a_lost_connection() {
    let bench = bench(100, None);
    for _ in 0..10 {
        bench.source.ack(bench.receive().await.receipt).await.unwrap();
    }
    assert!(bench.queue.stats().in_flight > Some(0), "nothing is prefetched");
    bench.queue.cut_connections();
    bench.source.release().await.unwrap();
}

/// Closes a source whose fetch has been hanging for `time`. Returns the result, and the time that closing took.
async fn close_during_a_fetch(time: Duration) -> (Result<()>, Duration) {
    let bench = bench(0, None);
    *bench.script.fetch.lock().unwrap() = Step::Take(secs(3_600));
    assert!(bench.try_receive().await.is_none());
    bench.clock.advance(time).await;
    assert_eq!(bench.script.fetches.lock().unwrap().len(), 1);
    let (source, started) = (Arc::clone(&bench.source), bench.clock.now());
    let closed = drive(&bench.clock, async move { source.close().await }).await;
    assert_eq!(bench.source.health(), Health::Closed);
    (closed, bench.clock.now() - started)
}

#[tokio::test]
async fn closing_succeeds_at_once_while_a_fetch_hangs_beyond_its_time_limit() {
    let (closed, took) = close_during_a_fetch(secs(11)).await;
    assert!(closed.is_ok() && took < secs(1), "{closed:?} after {took:?}");
}

#[tokio::test]
async fn closing_takes_at_most_8_seconds_while_a_fetch_hangs() {
    let (closed, took) = close_during_a_fetch(secs(1)).await;
    assert!(took <= secs(8), "{closed:?} after {took:?}");
}

#[tokio::test]
async fn a_dropped_release_does_not_stop_a_receive() {
    let bench = bench(0, None);
    let receiving = Arc::clone(&bench.source);
    let received = tokio::spawn(async move { receiving.receive().await });
    bench.clock.until_idle().await;
    assert!(bench.source.release().now_or_never().is_none());
    bench.queue.publish("late");
    bench.clock.advance(secs(60)).await;
    assert!(received.is_finished());
    assert_eq!(received.await.unwrap().unwrap().message.body(), "late");
}

#[tokio::test]
async fn a_letter_in_a_dead_letter_queue_stays_there_with_its_cause() {
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let orders = memory.queue("orders");
    orders.publish("lamp");
    let source = orders.source();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("first")).await.unwrap();
    let letters = memory.queue("orders.dlq").source();
    for _ in 0..3 {
        let letter = receive(&letters).await;
        assert_eq!(DeadLetter::of(&letter.message).unwrap().cause.code(), "first");
        letters.nack(letter.receipt, Nack::dead_letter("second")).await.unwrap();
    }
}

#[tokio::test]
async fn pauses_between_failed_fetches_grow_to_3_seconds() {
    let bench = bench(0, None);
    let mut pauses = Vec::new();
    for _ in 0..9 {
        bench.queue.fail_next(Operation::Receive, Error::new(ErrorKind::Refused, "simulate"));
        let started = bench.clock.now();
        let source = Arc::clone(&bench.source);
        assert!(drive(&bench.clock, async move { source.receive().await.is_err() }).await);
        pauses.push((bench.clock.now() - started).as_millis());
    }
    assert!(pauses.is_sorted() && pauses[0] <= 50, "{pauses:?}");
    assert!((3_200..=3_250).contains(&pauses[8]), "{pauses:?}");
}

#[tokio::test]
async fn no_message_is_fetched_while_an_ack_is_running() {
    let bench = bench(10, None);
    let delivery = bench.receive().await;
    *bench.script.settle.lock().unwrap() = Step::Take(secs(5));
    let acked = bench.source.ack(delivery.receipt);
    assert!(bench.try_receive().await.is_none(), "a message was received before the ack was done");
    bench.clock.advance(secs(5)).await;
    acked.await.unwrap();
    let _ = bench.receive().await;
}

#[tokio::test]
async fn settlements_are_batched_while_another_one_is_running() {
    let bench = bench(5, None);
    let mut deliveries = Vec::new();
    for _ in 0..5 {
        deliveries.push(bench.receive().await);
    }
    *bench.script.settle.lock().unwrap() = Step::Take(secs(1));
    let acks: Vec<_> = deliveries.into_iter().map(|delivery| bench.source.ack(delivery.receipt)).collect();
    bench.clock.advance(secs(1)).await;
    futures::future::try_join_all(acks).await.unwrap();
    assert_eq!(*bench.script.batches.lock().unwrap(), [1, 4]);
}

#[tokio::test]
async fn a_fast_consumer_prefetches_and_a_slow_one_does_not() {
    let bench = bench(2_000, None);
    for _ in 0..1_000 {
        bench.source.ack(bench.receive().await.receipt).await.unwrap();
    }
    let largest = *bench.script.fetches.lock().unwrap().iter().max().unwrap();
    assert!((100..=1_001).contains(&largest), "{largest}");
    // The buffer is requeued after 10 s.
    bench.clock.advance(secs(10)).await;
    assert_eq!(bench.ready(), 1_000);
    for _ in 0..5 {
        let delivery = bench.receive().await;
        bench.clock.advance(secs(1)).await;
        assert_eq!(bench.queue.stats().in_flight, Some(1), "a slow consumer prefetched");
        bench.source.ack(delivery.receipt).await.unwrap();
    }
}

#[tokio::test]
async fn a_failed_settlement_requeues_the_message_after_a_pause() {
    for kind in [ErrorKind::Refused, ErrorKind::Disconnected] {
        let bench = bench(2, None);
        let delivery = bench.receive().await;
        bench.queue.fail_next(Operation::Ack, Error::new(kind, "simulate"));
        assert_eq!(bench.source.ack(delivery.receipt).await.unwrap_err().kind(), kind);
        assert!(matches!(bench.source.health(), Health::NotReady { .. }));
        assert!(bench.try_receive().await.is_none(), "a message was received during the pause");
        bench.clock.advance(secs(1)).await;
        assert_eq!(bench.receive().await.message.id(), "m-0");
    }
}

#[tokio::test]
async fn a_failure_that_another_consumer_has_repaired_is_not_reported_for_ever() {
    let failures = [(Operation::Ack, None), (Operation::DeadLetter, Some(Nack::dead_letter("terminal")))];
    for (operation, nack) in failures {
        let bench = bench(1, None);
        let receipt = bench.receive().await.receipt;
        bench.queue.fail_next(operation, Error::new(ErrorKind::Refused, "simulate"));
        let settled = match nack {
            None => bench.source.ack(receipt),
            Some(nack) => bench.source.nack(receipt, nack),
        };
        settled.await.unwrap_err();
        assert!(matches!(bench.source.health(), Health::NotReady { .. }));
        let other = bench.queue.source();
        let consumer = tokio::spawn(async move {
            let delivery = other.receive().await.unwrap();
            other.ack(delivery.receipt).await.unwrap();
        });
        bench.clock.advance(secs(60)).await;
        assert_eq!(bench.queue.acked() + bench.queue.dead_letters().len() as u64, 1);
        assert_eq!(bench.source.health(), Health::Ready);
        consumer.abort();
    }
}

#[tokio::test]
async fn a_stale_settlement_causes_no_pause() {
    let bench = bench(2, None);
    let delivery = bench.receive().await;
    bench.queue.cut_connections();
    assert_eq!(bench.source.ack(delivery.receipt).await.unwrap_err().kind(), ErrorKind::Stale);
    assert_eq!(bench.receive().await.message.id(), "m-0");
}

#[tokio::test]
async fn a_refused_retry_waits_for_its_delay_and_healthy_messages_go_on() {
    let bench = bench(2, None);
    let first = bench.receive().await;
    bench.clock.advance(secs(1)).await; // so slow that nothing is prefetched
    bench.queue.fail_next(Operation::Retry, Error::new(ErrorKind::Refused, "simulate"));
    bench.source.nack(first.receipt, Nack::retry_after(secs(1), "test")).await.unwrap();
    let start = bench.clock.now();
    let second = bench.receive().await;
    assert_ne!(second.message.id(), first.message.id());
    assert_eq!(bench.clock.now(), start);
    // The broker still counts the first message as unsettled.
    assert_eq!(bench.script.prefetch.lock().unwrap().last(), Some(&2));
    bench.clock.advance(secs(1)).await;
    assert_eq!(bench.receive().await.message.id(), first.message.id());
}

#[tokio::test]
async fn a_refused_dead_letter_waits_and_healthy_messages_go_on() {
    let bench = bench(2, None);
    let delivery = bench.receive().await;
    bench.queue.fail_next(Operation::DeadLetter, Error::new(ErrorKind::Refused, "simulate"));
    let nack = bench.source.nack(delivery.receipt, Nack::dead_letter("terminal"));
    assert_eq!(nack.await.unwrap_err().kind(), ErrorKind::Refused);
    let Health::NotReady { reason } = bench.source.health() else { panic!("the fault is not reported") };
    assert!(reason.contains("refused"), "{reason}");
    let delivery = bench.receive().await;
    bench.source.ack(delivery.receipt).await.unwrap();
    bench.clock.advance(secs(29)).await;
    assert_eq!(bench.queue.dead_letters().len(), 0);
    // The message is not received again.
    let receiving = tokio::spawn({
        let source = Arc::clone(&bench.source);
        async move { source.receive().await.map(|delivery| delivery.message) }
    });
    bench.clock.advance(secs(1)).await;
    assert!(!receiving.is_finished());
    let letters = bench.queue.dead_letters();
    let record = DeadLetter::of(&letters[0]).unwrap();
    assert_eq!((record.cause.code(), record.attempts, record.queue.as_str()), ("terminal", 1, "work"));
    assert_eq!(bench.source.health(), Health::Ready);
    receiving.abort();
}

#[tokio::test]
async fn a_dead_letter_never_returns_to_the_handler_while_the_broker_accepts_no_messages() {
    let bench = bench(1, None);
    let delivery = bench.receive().await;
    for operation in [Operation::DeadLetter, Operation::Retry] {
        bench.queue.fail_next(operation, Error::new(ErrorKind::Refused, "simulate"));
    }
    bench.source.nack(delivery.receipt, Nack::dead_letter("terminal")).await.unwrap_err();
    assert!(bench.try_receive().await.is_none());
    bench.clock.advance(secs(30)).await;
    assert!(bench.try_receive().await.is_none(), "the message came again");
    assert_eq!(bench.queue.dead_letters().len(), 1);
}

#[tokio::test]
async fn requeued_messages_keep_their_order() {
    let bench = bench(12, None);
    for _ in 0..10 {
        bench.source.ack(bench.receive().await.receipt).await.unwrap();
    }
    let slow = bench.receive().await;
    bench.clock.advance(Duration::from_millis(100)).await;
    assert_eq!(bench.queue.stats().in_flight, Some(2), "`m-11` is not prefetched");
    bench.queue.publish(Message::new("").with_id("m-12"));
    bench.clock.advance(Duration::from_millis(9_900)).await;
    assert!(bench.queue.messages().iter().any(|message| message.id() == "m-11"), "it was not requeued");
    bench.source.ack(slow.receipt).await.unwrap();
    assert_eq!(bench.receive().await.message.id(), "m-11");
}

#[tokio::test]
async fn an_ack_after_the_lease_is_stale_without_a_call_to_the_broker() {
    let bench = bench(1, Some(secs(30)));
    let delivery = bench.receive().await;
    bench.clock.advance(secs(30)).await;
    assert_eq!(bench.source.ack(delivery.receipt).await.unwrap_err().kind(), ErrorKind::Stale);
    assert!(bench.script.batches.lock().unwrap().is_empty(), "the broker was asked");
}

#[tokio::test]
async fn an_extension_renews_the_lease_if_its_future_is_dropped() {
    let bench = bench(1, Some(secs(30)));
    let delivery = bench.receive().await;
    bench.clock.advance(secs(20)).await;
    drop(bench.source.extend(&delivery.receipt));
    bench.clock.advance(secs(20)).await;
    bench.source.ack(delivery.receipt).await.unwrap();
    assert_eq!(bench.queue.acked(), 1);
}

#[tokio::test]
async fn the_driver_gets_the_prefetch_limit_and_0_on_release() {
    let bench = bench(10, None);
    let _held = bench.receive().await;
    assert_eq!(*bench.script.prefetch.lock().unwrap(), [1]);
    let _held = bench.receive().await;
    bench.source.release().await.unwrap();
    let told = bench.script.prefetch.lock().unwrap().clone();
    assert!(told[1] >= 2 && told.last() == Some(&0), "{told:?}");
}

#[tokio::test]
async fn the_driver_is_stopped_after_10_seconds_without_a_receive() {
    let bench = bench(1, None);
    let limit = || *bench.script.prefetch.lock().unwrap().last().unwrap();
    bench.source.ack(bench.receive().await.receipt).await.unwrap();
    assert_ne!(limit(), 0);
    bench.clock.advance(secs(20)).await;
    assert_eq!(limit(), 0, "after an ack");
    assert!(bench.try_receive().await.is_none());
    assert_ne!(limit(), 0);
    bench.clock.advance(secs(20)).await;
    assert_eq!(limit(), 0, "after a `receive` that was dropped");
    bench.queue.publish("later");
    let _ = bench.receive().await;
}

#[tokio::test]
async fn the_driver_gets_the_prefetch_limit_every_10_seconds_during_a_long_handler() {
    let bench = bench(10, None);
    let _held = bench.receive().await;
    for round in 2..5 {
        bench.clock.advance(secs(10)).await;
        assert_eq!(*bench.script.prefetch.lock().unwrap(), vec![1; round]);
    }
}

#[tokio::test]
async fn closing_takes_at_most_8_seconds_if_the_driver_hangs() {
    let bench = bench(1, None);
    let delivery = bench.receive().await;
    *bench.script.settle.lock().unwrap() = Step::Take(secs(3_600));
    let started = bench.clock.now();
    drop(bench.source.ack(delivery.receipt));
    let source = Arc::clone(&bench.source);
    let closed = drive(&bench.clock, async move { source.close().await }).await;
    assert_eq!(closed.unwrap_err().kind(), ErrorKind::Timeout);
    assert!(bench.clock.now() - started <= secs(8));
}

#[tokio::test]
async fn settlements_that_take_too_long_are_tried_with_fewer_messages() {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    (0..50).for_each(|_| queue.publish("large"));
    let (mut driver, time) = (hooked(&queue), clock.clone());
    // The copy of a large message takes 400 ms.
    driver.settle = Box::new(move |batch| {
        let is_copy = |action: &Action| matches!(action, Action::Retry { .. } | Action::DeadLetter(_));
        let copies = batch.iter().filter(|(_, action)| is_copy(action)).count();
        time.sleep(Duration::from_millis(400) * copies as u32)
    });
    let source: Arc<dyn MessageSource> = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
    let mut deliveries = Vec::new();
    for _ in 0..50 {
        deliveries.push(receive(&source).await);
    }
    for delivery in deliveries {
        drop(source.nack(delivery.receipt, Nack::dead_letter("terminal")));
    }
    let other = Arc::clone(&source);
    let receiving = tokio::spawn(async move { other.receive().await.map(|delivery| delivery.message) });
    clock.advance(secs(300)).await;
    assert_eq!(queue.dead_letters().len(), 50);
    receiving.abort();
}

#[tokio::test]
async fn a_dead_letter_does_not_return_to_the_handler_after_an_outage() {
    let bench = bench(1, Some(secs(60)));
    let delivery = bench.receive().await;
    // The connection is lost for 10 s: while the message is dead-lettered, and while it is marked for later.
    bench.losses.store(20, SeqCst);
    let nack = bench.source.nack(delivery.receipt, Nack::dead_letter("terminal"));
    drive(&bench.clock, nack).await.unwrap_err();
    bench.clock.advance(secs(20)).await;
    assert!(bench.try_receive().await.is_none(), "the message came again");
    assert_eq!(bench.queue.dead_letters().len(), 1);
}

#[tokio::test]
async fn closing_a_broker_again_waits_for_its_sources() {
    let memory = MemoryBroker::new();
    let broker = memory.broker();
    let source = broker.claim("mine").await.unwrap();
    assert!(source.receive().now_or_never().is_none());
    assert!(broker.close().now_or_never().is_none(), "closing did not have to wait");
    broker.close().await.unwrap();
    // A claimed queue ends with its source.
    assert!(memory.broker().stats("mine").await.is_err(), "the source is not closed");
}

#[tokio::test]
async fn a_slow_dead_letter_does_not_hold_up_ordered_messages() {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    (0..5_000).for_each(|number| queue.publish(Message::new("").with_id(format!("m-{number}"))));
    let (mut driver, time) = (hooked(&queue), clock.clone());
    driver.settle = Box::new(move |batch| {
        let is_slow = batch.iter().any(|(_, action)| matches!(action, Action::DeadLetter(_)));
        time.sleep(if is_slow { secs(5) } else { Duration::ZERO })
    });
    let source: Arc<dyn MessageSource> = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
    let handler = |_: Bytes, context: Context| {
        let is_bad = context.message().id() == "m-100";
        std::future::ready(if is_bad { Err(HandlerError::terminal("bad")) } else { Ok(()) })
    };
    let consumer = QueueConsumer::with_codec(source, Raw, handler);
    let _consumer = consumer.ordered_by(|message| Some(message.id().to_owned())).start().unwrap();
    // The clock stands still, so the dead letter is never done.
    until("the others are acked", async || queue.acked() == 4_999).await;
}

#[tokio::test]
async fn a_dead_letter_is_not_offered_after_its_lease() {
    let bench = bench(1, Some(secs(30)));
    let delivery = bench.receive().await;
    bench.losses.store(usize::MAX, SeqCst); // an outage without end
    drop(bench.source.nack(delivery.receipt, Nack::dead_letter("terminal")));
    bench.clock.advance(secs(60)).await;
    let calls = || bench.script.batches.lock().unwrap().len();
    let before = calls();
    assert!(before > 1, "the dead letter was not offered again during its lease");
    bench.clock.advance(secs(60)).await;
    assert_eq!(calls(), before, "the broker has given the message to another consumer");
}
