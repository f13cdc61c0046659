//! Tests of the engine and the consumer with drivers that hang, fail or answer late.

use std::future::{pending, poll_fn};
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::task::Poll;
use std::time::{Duration, Instant, SystemTime};

use bytes::Bytes;
use futures::{FutureExt, poll};
use windlass::clock::{Clock, ControlledClock, Sleep, SystemClock, within};
use windlass::codec::Raw;
use windlass::engine::{Action, Driver, Engine};
use windlass::handler::CircuitBreaker;
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::source::Nack;
use windlass::{Context, Error, ErrorKind, HandlerError, Message, MessageSource, QueueConsumer};

use super::hooked::{Hook, Hooked, hooked};
use crate::support::{bounded, receive, sized};

fn world(messages: usize) -> (ControlledClock, MemoryQueue) {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("q");
    (0..messages).for_each(|_| queue.publish("x"));
    (clock, queue)
}

fn engine<D: Driver>(driver: D, clock: &ControlledClock) -> Arc<dyn MessageSource> {
    Arc::new(Engine::new(driver, Arc::new(clock.clone())))
}

fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Returns `Pending` once.
async fn pend_once() {
    let mut first = true;
    poll_fn(|context| {
        context.waker().wake_by_ref();
        if std::mem::take(&mut first) { Poll::Pending } else { Poll::Ready(()) }
    })
    .await;
}

async fn done(_: Bytes, _: Context) -> Result<(), HandlerError> {
    Ok(())
}

// ---- engine ----

#[tokio::test]
async fn a_short_outage_does_not_stop_16_workers() {
    let (clock, queue) = world(1_000);
    let mut driver = hooked(&queue);
    let (time, start) = (clock.clone(), clock.now());
    // Calls of the first 15 s are never answered, as after a failover without a reset. Later ones are.
    driver.settle = Box::new(move |_| match time.now() - start < secs(15) {
        true => pending().boxed(),
        false => std::future::ready(()).boxed(),
    });
    let consumer =
        QueueConsumer::with_codec(engine(driver, &clock), Raw, done).max_concurrent(16).start().unwrap();
    clock.advance(secs(500)).await;
    assert_eq!(queue.acked(), 1_000, "500 s later: {:?}", consumer.health());
}

#[test]
fn a_source_goes_on_when_another_runtime_ends() {
    let runtime = || tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let queue = MemoryBroker::new().queue("q");
    let (source, first) = (queue.source(), runtime());
    let receive = async || {
        queue.publish("a");
        let received = within(&SystemClock, secs(60), source.receive()).await;
        source.ack(received.expect("a message is there").unwrap().receipt).await.unwrap();
    };
    first.block_on(receive());
    runtime().block_on(async { assert!(poll!(source.receive()).is_pending()) });
    first.block_on(receive());
}

#[tokio::test]
async fn an_ack_works_outside_of_a_runtime() {
    let queue = MemoryBroker::new().queue("q");
    queue.publish("a");
    queue.publish("b");
    let mut driver = hooked(&queue);
    driver.settle = Box::new(|_| pend_once().boxed());
    let source: Arc<dyn MessageSource> = Arc::new(Engine::new(driver, Arc::new(SystemClock)));
    let (a, b) = (receive(&source).await, receive(&source).await);
    let other = Arc::clone(&source);
    let thread = std::thread::spawn(move || drop(other.ack(a.receipt)));
    thread.join().unwrap();
    bounded("the next ack", source.ack(b.receipt)).await.unwrap();
    queue.until(|queue| queue.acked() == 2).await.unwrap();
}

#[tokio::test]
async fn pauses_grow_while_acks_fail() {
    let (clock, queue) = world(1);
    for _ in 0..10_000 {
        queue.fail_next(Operation::Ack, Error::new(ErrorKind::Refused, "test"));
    }
    let calls = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&calls);
    let handler = move |_: Bytes, _: Context| {
        count.fetch_add(1, SeqCst);
        std::future::ready(Ok::<_, HandlerError>(()))
    };
    let _consumer = QueueConsumer::with_codec(queue.source(), Raw, handler).start().unwrap();
    clock.advance(secs(60)).await;
    let calls = calls.load(SeqCst);
    assert!((15..40).contains(&calls), "one message was handled {calls} times in a minute");
}

#[tokio::test]
async fn a_message_that_ends_a_long_poll_is_delivered() {
    let (clock, queue) = world(0);
    queue.set_lease(secs(12));
    let requeued = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&requeued);
    let mut driver = hooked(&queue);
    // Like SQS: waits up to 5 s for a message.
    let (waiting, time) = (Arc::new(queue.driver()), clock.clone());
    driver.fetch = Box::new(move |_| {
        let (waiting, limit) = (Arc::clone(&waiting), time.sleep(secs(5)));
        Box::pin(async move {
            tokio::select! { () = waiting.wait() => {}, () = limit => {} }
        })
    });
    driver.settle = Box::new(move |batch| {
        count.fetch_add(batch.iter().filter(|(_, action)| matches!(action, Action::Requeue)).count(), SeqCst);
        std::future::ready(()).boxed()
    });
    let source = engine(driver, &clock);
    let receiving = Arc::clone(&source);
    let received = tokio::spawn(async move { receiving.receive().await });
    clock.advance(secs(4)).await;
    queue.publish("x");
    clock.advance(secs(1)).await;
    let _delivery = received.await.unwrap().unwrap();
    assert_eq!(requeued.load(SeqCst), 0, "the message was requeued although a `receive` waited for it");
}

#[tokio::test]
async fn one_lost_renewal_does_not_end_a_lease() {
    let (clock, queue) = world(1);
    queue.set_lease(secs(30));
    let hung = AtomicUsize::new(0);
    let mut driver = hooked(&queue);
    driver.settle = Box::new(move |batch| match &batch[0].1 {
        Action::Extend if hung.fetch_add(1, SeqCst) == 0 => pending().boxed(),
        _ => std::future::ready(()).boxed(),
    });
    let calls = Arc::new(AtomicUsize::new(0));
    let (count, time) = (Arc::clone(&calls), clock.clone());
    let handler = move |_: Bytes, _: Context| {
        count.fetch_add(1, SeqCst);
        time.sleep(secs(60)).map(Ok::<_, HandlerError>)
    };
    let _consumer = QueueConsumer::with_codec(engine(driver, &clock), Raw, handler).start().unwrap();
    clock.advance(secs(300)).await;
    assert_eq!((calls.load(SeqCst), queue.acked()), (1, 1), "calls of the handler, and acks");
}

/// Consumes 2,000 messages at once, then waits for the next one for an hour.
async fn fast_then_idle(
    source: &Arc<dyn MessageSource>,
    queue: &MemoryQueue,
    clock: &ControlledClock,
) -> tokio::task::JoinHandle<windlass::source::Delivery> {
    for _ in 0..2_000 {
        queue.publish("x");
    }
    let mut peak = 0;
    for _ in 0..2_000 {
        source.ack(receive(source).await.receipt).await.unwrap();
        peak = peak.max(queue.stats().in_flight.unwrap());
    }
    assert!(peak >= 100, "the fast consumer prefetched only {peak} messages");
    let other = Arc::clone(source);
    let next = tokio::spawn(async move { receive(&other).await });
    clock.advance(secs(3_600)).await;
    next
}

#[tokio::test]
async fn a_consumer_prefetches_little_after_an_idle_hour() {
    let (clock, queue) = world(0);
    let source = queue.source();
    let next = fast_then_idle(&source, &queue, &clock).await;
    for _ in 0..1_000 {
        queue.publish("x");
    }
    let _one = next.await.unwrap();
    let claimed = queue.stats().in_flight.unwrap();
    assert!(claimed < 10, "a consumer that handled nothing for an hour claimed {claimed} messages");
}

#[tokio::test]
async fn a_slow_handler_lowers_the_prefetch_limit() {
    let (clock, queue) = world(0);
    let mut driver = hooked(&queue);
    let limit = Arc::new(AtomicUsize::new(0));
    driver.pushes = Some(Arc::clone(&limit));
    let source = engine(driver, &clock);
    let next = fast_then_idle(&source, &queue, &clock).await;
    queue.publish("x");
    let _held = next.await.unwrap();
    clock.advance(secs(3_600)).await;
    let limit = limit.load(SeqCst);
    assert!(limit < 10, "the broker may still push {limit} messages, an hour into one slow handler");
}

#[tokio::test]
async fn a_receive_during_a_release_still_gets_messages() {
    let (clock, queue) = world(0);
    let mut driver = hooked(&queue);
    driver.pushes = Some(Arc::default());
    driver.poll_interval = secs(3_600);
    let time = clock.clone();
    // The call that stops the broker takes a second.
    driver.prefetch = Box::new(move |count| match count {
        0 => time.sleep(secs(1)),
        _ => std::future::ready(()).boxed(),
    });
    let source = engine(driver, &clock);
    let (releasing, receiving) = (Arc::clone(&source), Arc::clone(&source));
    let release = tokio::spawn(async move { releasing.release().await });
    clock.until_idle().await;
    assert!(!release.is_finished());
    let received = tokio::spawn(async move { receiving.receive().await });
    clock.advance(secs(2)).await;
    assert!(release.is_finished());
    release.await.unwrap().unwrap();
    queue.publish("x");
    clock.advance(secs(60)).await;
    assert!(received.is_finished(), "a minute later: {:?}", queue.stats());
    assert_eq!(received.await.unwrap().unwrap().message.body(), "x");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn close_waits_for_an_ack_that_has_started() {
    let queue = MemoryBroker::new().queue("q");
    queue.publish("x");
    let mut driver = hooked(&queue);
    let (started, has_started) = std::sync::mpsc::channel();
    let (go_on, may_go_on) = std::sync::mpsc::channel::<()>();
    let may_go_on = Mutex::new(may_go_on);
    // The first poll takes until the source is closing.
    driver.settle = Box::new(move |_| {
        let _ = started.send(());
        let _ = may_go_on.lock().unwrap().recv_timeout(secs(60));
        pend_once().boxed()
    });
    let source: Arc<dyn MessageSource> = Arc::new(Engine::new(driver, Arc::new(SystemClock)));
    let delivery = receive(&source).await;
    let acking = Arc::clone(&source);
    let ack = tokio::spawn(async move { acking.ack(delivery.receipt).await });
    has_started.recv_timeout(secs(60)).unwrap();
    let mut closing = source.close();
    assert!(poll!(&mut closing).is_pending());
    drop(go_on);
    let closed = closing.await;
    let acked = ack.await.unwrap();
    assert!(queue.acked() == 1, "close: {closed:?}, ack: {acked:?}, {:?}", queue.stats());
}

// ---- consumer ----

#[tokio::test]
async fn messages_are_handled_although_the_key_function_panics() {
    let (clock, queue) = world(5);
    let key = |message: &Message| Some(message.headers().get("key").unwrap().as_str().unwrap().to_owned());
    let consumer = QueueConsumer::with_codec(queue.source(), Raw, done).ordered_by(key).start().unwrap();
    clock.advance(secs(3_600)).await;
    assert_eq!(queue.acked(), 5, "{:?}", consumer.status());
}

/// A clock that takes 20 ms for each reading, so that other threads run in between.
#[derive(Debug)]
struct SlowClock;

impl Clock for SlowClock {
    fn now(&self) -> Instant {
        std::thread::sleep(Duration::from_millis(20));
        SystemClock.now()
    }
    fn wall(&self) -> SystemTime {
        SystemClock.wall()
    }
    fn sleep_until(&self, deadline: Instant) -> Sleep {
        SystemClock.sleep_until(deadline)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn a_message_that_is_handled_alone_does_not_block_the_next_one_with_its_key() {
    let queue = MemoryBroker::new().queue("q");
    queue.publish(Message::new("").with_id("suspicious"));
    queue.publish(Message::new("").with_id("next"));
    let mut driver = hooked(&queue);
    driver.fetched = Box::new(|message| match message.id() {
        "suspicious" => message.with_unsettled_deliveries(10),
        _ => message,
    });
    let source = Arc::new(Engine::new(driver, Arc::new(SlowClock)));
    let consumer = QueueConsumer::with_codec(source, Raw, done)
        .max_concurrent(2)
        .ordered_by(|_| Some("key"))
        .start()
        .unwrap();
    queue.until(|queue| queue.acked() == 2).await.unwrap();
    drop(consumer);
}

#[tokio::test]
async fn a_short_pause_keeps_the_order_of_a_key() {
    let (clock, queue) = world(0);
    queue.publish(Message::new("").with_id("first"));
    queue.publish(Message::new("").with_id("second"));
    let early = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&early);
    let handler = move |_: Bytes, context: Context| {
        let first = context.message().id() == "first";
        count.fetch_add(usize::from(!first), SeqCst);
        async move { if first { pending().await } else { Ok::<_, HandlerError>(()) } }
    };
    let consumer = QueueConsumer::with_codec(queue.source(), Raw, handler)
        .max_concurrent(2)
        .ordered_by(|_| Some("key"))
        .start()
        .unwrap();
    clock.until_idle().await;
    assert_eq!(consumer.in_flight(), 2);
    for _ in 0..1_000 {
        let _ = consumer.pause().now_or_never();
        consumer.resume();
        tokio::task::yield_now().await;
    }
    assert_eq!(early.load(SeqCst), 0, "the second message was handled during the first");
}

#[tokio::test]
async fn the_circuit_closes_although_its_first_trial_hangs() {
    let time = secs(sized(1_200, 36_000));
    let (clock, queue) = world(20);
    let calls = Arc::new(AtomicUsize::new(0));
    let handler = move |_: Bytes, _: Context| {
        let call = calls.fetch_add(1, SeqCst);
        async move {
            match call {
                0..3 => Err(HandlerError::failed("down")),
                3 => pending().await,
                _ => Ok(()),
            }
        }
    };
    let consumer = QueueConsumer::with_codec(queue.source(), Raw, handler)
        .circuit_breaker(CircuitBreaker::after_failures(3))
        .max_concurrent(8)
        .start()
        .unwrap();
    clock.advance(time).await;
    assert_eq!(queue.acked(), 19, "{time:?} later, with 7 idle workers: {:?}", consumer.status());
}

#[tokio::test]
async fn a_message_that_must_be_handled_alone_does_not_block_the_others() {
    let time = secs(sized(1_200, 36_000));
    let (clock, queue) = world(0);
    queue.publish(Message::new("").with_id("hangs"));
    queue.publish(Message::new("").with_id("suspicious"));
    for _ in 0..10 {
        queue.publish("healthy");
    }
    let mut driver = hooked(&queue);
    driver.fetched = Box::new(|message| match message.id() {
        "suspicious" => message.with_unsettled_deliveries(10),
        _ => message,
    });
    let handler = |_: Bytes, context: Context| async move {
        if context.message().id() == "hangs" { pending().await } else { Ok::<_, HandlerError>(()) }
    };
    let consumer =
        QueueConsumer::with_codec(engine(driver, &clock), Raw, handler).max_concurrent(4).start().unwrap();
    clock.advance(time).await;
    assert!(queue.acked() >= 10, "{time:?} later: {} acked, {:?}", queue.acked(), consumer.status());
}

#[tokio::test]
async fn requeues_use_up_no_attempts_on_brokers_that_count_deliveries() {
    let (clock, queue) = world(1);
    let mut driver = hooked(&queue);
    driver.capabilities = driver.capabilities.with_exact_attempts(false); // as on SQS
    let deliveries = AtomicUsize::new(0);
    driver.fetched =
        Box::new(move |message| message.with_attempt(deliveries.fetch_add(1, SeqCst) as u32 + 1));
    let (time, start) = (clock.clone(), clock.now());
    let handler = move |_: Bytes, _: Context| {
        let busy = time.now() - start < secs(60);
        std::future::ready(if busy { Err(HandlerError::BackpressureReject) } else { Ok(()) })
    };
    let _consumer = QueueConsumer::with_codec(engine(driver, &clock), Raw, handler).start().unwrap();
    clock.advance(secs(120)).await;
    assert_eq!((queue.acked(), queue.dead_letters().len()), (1, 0));
}

/// Stops a consumer whose broker answers no call. Returns the duration of the shutdown.
async fn shutdown_without_answers(last_fails: bool) -> Duration {
    let (clock, queue) = world(40);
    let silent = Arc::new(AtomicUsize::new(0));
    fn hang<A>(silent: &Arc<AtomicUsize>) -> Hook<A> {
        let silent = Arc::clone(silent);
        Box::new(move |_| match silent.load(SeqCst) {
            0 => std::future::ready(()).boxed(),
            _ => pending().boxed(),
        })
    }
    let mut driver = hooked(&queue);
    (driver.fetch, driver.settle) = (hang(&silent), hang(&silent));
    (driver.prefetch, driver.close) = (hang(&silent), hang(&silent));
    let (calls, time) = (AtomicUsize::new(0), clock.clone());
    // The first messages are fast, so that the engine prefetches.
    let handler = move |_: Bytes, _: Context| {
        let (call, work) = (calls.fetch_add(1, SeqCst), time.sleep(secs(2)));
        async move {
            match call {
                0..10 => Ok(()),
                10 if last_fails => {
                    work.await;
                    Err(HandlerError::failed("test"))
                }
                _ => pending().await,
            }
        }
    };
    let consumer = QueueConsumer::with_codec(engine(driver, &clock), Raw, handler).start().unwrap();
    clock.advance(secs(1)).await;
    assert!(queue.stats().in_flight > Some(1), "nothing is prefetched");
    silent.store(1, SeqCst);
    clock.advance(secs(1)).await;
    let stopping = tokio::spawn(async move { consumer.stop().await });
    clock.advance(secs(120)).await;
    let report = stopping.await.unwrap();
    assert_eq!(report.error.as_ref().map(Error::kind), Some(ErrorKind::Timeout), "{report:?}");
    report.took
}

#[tokio::test]
async fn a_shutdown_takes_at_most_20_s() {
    let took = [shutdown_without_answers(false).await, shutdown_without_answers(true).await];
    assert!(took.iter().all(|took| *took <= secs(20)), "took {took:?}");
}

#[tokio::test]
async fn a_message_is_settled_after_its_lease_renewal_has_ended() {
    let (clock, queue) = world(1);
    queue.set_lease(secs(30));
    let calls = Arc::new(Mutex::new(Vec::new()));
    let (time, log) = (clock.clone(), Arc::clone(&calls));
    let mut driver = hooked(&queue);
    driver.settle = Box::new(move |batch| {
        if !matches!(batch[0].1, Action::Extend) {
            log.lock().unwrap().push("retry");
            return std::future::ready(()).boxed();
        }
        log.lock().unwrap().push("renewal starts");
        let (log, answer) = (Arc::clone(&log), time.sleep(secs(3)));
        Box::pin(async move {
            answer.await;
            log.lock().unwrap().push("renewal ends");
        })
    });
    let time = clock.clone();
    let handler =
        move |_: Bytes, _: Context| time.sleep(secs(11)).map(|()| Err::<(), _>(HandlerError::failed("test")));
    let _consumer = QueueConsumer::with_codec(engine(driver, &clock), Raw, handler).start().unwrap();
    clock.advance(secs(14)).await;
    assert_eq!(*calls.lock().unwrap(), ["renewal starts", "renewal ends", "retry"]);
}

#[tokio::test]
async fn an_invalid_message_does_not_prove_that_the_service_works() {
    let (clock, queue) = world(0);
    queue.publish("invalid");
    for _ in 0..10 {
        queue.publish("x");
    }
    let (running, most) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)));
    let (max, time) = (Arc::clone(&most), clock.clone());
    let handler = move |body: Bytes, _: Context| {
        let (running, max, work) = (Arc::clone(&running), Arc::clone(&max), time.sleep(secs(1)));
        async move {
            if body == "invalid" {
                return Err(HandlerError::invalid_input("test"));
            }
            max.fetch_max(running.fetch_add(1, SeqCst) + 1, SeqCst);
            work.await;
            running.fetch_sub(1, SeqCst);
            Err::<(), _>(HandlerError::failed("still down"))
        }
    };
    let (ready, readiness) = tokio::sync::watch::channel(false);
    let _consumer = QueueConsumer::with_codec(queue.source(), Raw, handler)
        .max_concurrent(8)
        .readiness(readiness)
        .start()
        .unwrap();
    clock.advance(secs(1)).await;
    ready.send(true).unwrap();
    clock.advance(secs(5)).await;
    assert_eq!(most.load(SeqCst), 1, "calls at once before any success");
}

#[tokio::test]
async fn thirty_retries_do_not_dead_letter_a_message_on_brokers_that_count_deliveries() {
    let (clock, queue) = world(1);
    let mut driver = hooked(&queue);
    driver.capabilities = driver.capabilities.with_exact_attempts(false); // as on SQS
    let busy = |_: Bytes, context: Context| async move {
        if context.attempt() < 30 { Err(HandlerError::failed("busy")) } else { Ok(()) }
    };
    let _consumer = QueueConsumer::with_codec(engine(driver, &clock), Raw, busy)
        .on_result(|result, _| match result {
            Ok(()) => windlass::source::Settlement::Ack,
            Err(_) => Nack::retry_after(secs(60), "busy").into(),
        })
        .start()
        .unwrap();
    clock.advance(secs(3_600)).await;
    let dead: Vec<_> = queue.dead_letters().iter().filter_map(windlass::source::DeadLetter::of).collect();
    assert!(queue.acked() == 1 && dead.is_empty(), "{dead:?}");
}

#[tokio::test]
async fn a_message_is_dead_lettered_after_1000_deliveries_on_brokers_that_count_them() {
    for (delivery, expected) in [(1_000, (1, 0)), (1_001, (0, 1))] {
        let (clock, queue) = world(1);
        let mut driver = hooked(&queue);
        driver.capabilities = driver.capabilities.with_exact_attempts(false);
        driver.fetched = Box::new(move |message| message.with_attempt(delivery));
        let _consumer = QueueConsumer::with_codec(engine(driver, &clock), Raw, done).start().unwrap();
        clock.advance(secs(1)).await;
        assert_eq!((queue.acked(), queue.dead_letters().len()), expected, "delivery {delivery}");
    }
}

// ---- stress ----

/// Suspends at random, so that tasks meet in every order.
async fn jitter(seed: &AtomicUsize) {
    let number = seed.fetch_add(0x9e37_79b9, SeqCst).wrapping_mul(0x85eb_ca6b) >> 13;
    for _ in 0..number % 4 {
        pend_once().await;
    }
}

fn jittery(queue: &MemoryQueue) -> Hooked<impl Driver<Token = u64>> {
    let mut driver = hooked(queue);
    let seed = Arc::new(AtomicUsize::new(7));
    let (other, third) = (Arc::clone(&seed), Arc::clone(&seed));
    driver.fetch = Box::new(move |_| {
        let seed = Arc::clone(&seed);
        Box::pin(async move { jitter(&seed).await })
    });
    driver.settle = Box::new(move |_| {
        let seed = Arc::clone(&other);
        Box::pin(async move { jitter(&seed).await })
    });
    driver.prefetch = Box::new(move |_| {
        let seed = Arc::clone(&third);
        Box::pin(async move { jitter(&seed).await })
    });
    driver
}

/// Publishes a few messages at a time, and fails if they are not acked within 10 s.
async fn rounds(queue: &MemoryQueue, time: Duration) {
    let (start, mut published, mut round) = (Instant::now(), 0, 0_u64);
    while start.elapsed() < time {
        round += 1;
        for _ in 0..1 + round * 7 % 13 {
            queue.publish("x");
            published += 1;
        }
        let reached = queue.until(|queue| queue.acked() == published).await;
        assert!(reached.is_ok(), "stuck in round {round}: {} of {published} acked, {queue:?}", queue.acked());
        if round % 5 == 0 {
            tokio::time::sleep(Duration::from_micros(round % 300)).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_message_is_stuck_when_receives_end_at_random() {
    let queue = MemoryBroker::new().queue("q");
    let source: Arc<dyn MessageSource> = Arc::new(Engine::new(jittery(&queue), Arc::new(SystemClock)));
    let mut receivers = tokio::task::JoinSet::new();
    for task in 0..6_u64 {
        let source = Arc::clone(&source);
        receivers.spawn(async move {
            for turn in 0_u64.. {
                // Two of them give up often. The others would show a lost wake-up.
                let patience = match task {
                    0..2 => Duration::from_micros((turn * 37 + task * 101) % 2_000),
                    _ => secs(3_600),
                };
                match tokio::time::timeout(patience, source.receive()).await {
                    Ok(Ok(delivery)) if turn % 11 == 0 => {
                        drop(source.nack(delivery.receipt, Nack::requeue_now("test")));
                    }
                    Ok(Ok(delivery)) => drop(source.ack(delivery.receipt)),
                    Ok(Err(error)) => panic!("{error}"),
                    Err(_) if task == 0 && turn % 5 == 0 => drop(source.release().await),
                    Err(_) => {}
                }
            }
        });
    }
    rounds(&queue, secs(1)).await;
    assert!(receivers.try_join_next().is_none(), "a task has panicked");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn no_message_is_stuck_when_a_consumer_pauses_at_random() {
    let queue = MemoryBroker::new().queue("q");
    let source = Arc::new(Engine::new(jittery(&queue), Arc::new(SystemClock)));
    let (ready, readiness) = tokio::sync::watch::channel(true);
    let calls = AtomicUsize::new(0);
    let handler = move |_: Bytes, _: Context| {
        let call = calls.fetch_add(1, SeqCst);
        async move {
            if call.is_multiple_of(3) {
                tokio::task::yield_now().await;
            }
            if call % 17 < 2 { Err(HandlerError::failed("test")) } else { Ok(()) }
        }
    };
    let keys = AtomicUsize::new(0);
    let consumer = QueueConsumer::with_codec(source, Raw, handler)
        .max_concurrent(5)
        .retry_policy(windlass::consumer::RetryPolicy::delays([Duration::from_millis(1); 30]))
        .circuit_breaker(CircuitBreaker::after_failures(2).pauses(
            windlass::backoff::Backoff::new(Duration::from_millis(1)).with_max(Duration::from_millis(5)),
        ))
        .ordered_by(move |_| {
            let key = keys.fetch_add(1, SeqCst) % 4;
            (key > 0).then(|| key.to_string())
        })
        .readiness(readiness)
        .start()
        .unwrap();
    let toggled = consumer.clone();
    tokio::spawn(async move {
        for turn in 0..u64::MAX {
            tokio::time::sleep(Duration::from_micros(turn * 131 % 3_000)).await;
            match turn % 4 {
                0 => toggled.pause().await,
                1 => toggled.resume(),
                2 => drop(ready.send(false)),
                _ => drop(ready.send(true)),
            }
        }
    });
    rounds(&queue, secs(1)).await;
    drop(consumer);
}

/// A distant broker needs 100 ms or more for each fetch. The buffer must grow to cover this time.
#[tokio::test]
async fn a_fast_consumer_of_a_slow_broker_prefetches() {
    for (fetch, prefetch_time) in [(100, 100), (150, 500)] {
        let (clock, queue) = world(0);
        let mut driver = hooked(&queue);
        let time = clock.clone();
        driver.fetch = Box::new(move |_| time.sleep(Duration::from_millis(fetch)));
        driver.prefetch_time = Duration::from_millis(prefetch_time);
        let _consumer = QueueConsumer::with_codec(engine(driver, &clock), Raw, done).start().unwrap();
        for _ in 0..sized(5_100, 50_000) {
            queue.publish("x");
        }
        for _ in 0..30 {
            clock.advance(Duration::from_millis(100)).await;
        }
        let acked = queue.acked();
        assert!(acked > 5_000, "{acked} messages in 3 s, with fetches of {fetch} ms");
    }
}

/// Each late fetch can cost its messages a delivery.
#[tokio::test]
async fn few_fetches_take_too_long_over_a_slow_link() {
    let (clock, queue) = world(2_000);
    let (mut driver, time, late) = (hooked(&queue), clock.clone(), Arc::new(AtomicUsize::new(0)));
    let count = Arc::clone(&late);
    driver.fetch = Box::new(move |max| {
        count.fetch_add(usize::from(max >= 25), SeqCst); // takes 10 s or more
        time.sleep(Duration::from_millis(400) * max as u32)
    });
    let source = Arc::new(Engine::new(driver, Arc::new(clock.clone())));
    let _consumer = QueueConsumer::with_codec(source, Raw, done).max_concurrent(50).start().unwrap();
    clock.advance(secs(1_200)).await;
    let (late, acked) = (late.load(SeqCst), queue.acked());
    assert!((1..10).contains(&late) && acked == 2_000, "{late} late fetches, {acked} messages acked");
}

/// Messages that the late call took would be missing from the next fetch, which runs at the same time.
#[tokio::test]
async fn no_fetch_follows_a_subscription_that_has_exceeded_its_time_limit() {
    let (clock, queue) = world(1);
    let mut driver = hooked(&queue);
    let subscribed = clock.now() + secs(15);
    let time = clock.clone();
    driver.prefetch = Box::new(move |_| time.sleep_until(subscribed).boxed());
    let fetches = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&fetches);
    driver.fetch = Box::new(move |_| {
        counted.fetch_add(1, SeqCst);
        std::future::ready(()).boxed()
    });
    let source = engine(driver, &clock);
    let (received, ()) = tokio::join!(source.receive(), clock.advance(secs(16)));
    assert_eq!((received.unwrap_err().kind(), fetches.load(SeqCst)), (ErrorKind::Timeout, 0));
}
