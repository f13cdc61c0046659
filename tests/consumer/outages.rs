//! Runs of failures, from bad messages and from outages, on three kinds of broker.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use windlass::backoff::Backoff;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::Raw;
use windlass::consumer::{PauseReason, RetryPolicy, Status, ThrottleReason};
use windlass::engine::Engine;
use windlass::handler::{CircuitBreaker, Handler, WithPolicies};
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::source::Nack;
use windlass::{
    BatchConsumer, BatchContext, ConsumerHandle, Context, HandlerError, Message, MessageSource, QueueConsumer,
};

use crate::overtaking::Overtaking;
use crate::support::sized;

#[derive(Debug, Clone, Copy)]
pub(crate) enum Kind {
    /// Retries go to the end of the queue.
    Plain,
    /// Retries come first, as over AMQP 1.0.
    Overtaking,
    /// Each delivery is an attempt, too, as on SQS.
    Counting,
}

pub(crate) const KINDS: [Kind; 3] = [Kind::Plain, Kind::Overtaking, Kind::Counting];
pub(crate) const SUSPECTED: Status = Status::Throttled(ThrottleReason::SuspectedOutage);

pub(crate) fn open(kind: Kind) -> (ControlledClock, MemoryQueue, Arc<dyn MessageSource>) {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).queue("work");
    let source = match kind {
        Kind::Plain => queue.source(),
        _ => {
            let driver = Overtaking::new(queue.driver(), clock.clone(), matches!(kind, Kind::Counting));
            Arc::new(Engine::new(driver, Arc::new(clock.clone())))
        }
    };
    (clock, queue, source)
}

struct Service {
    clock: ControlledClock,
    queue: MemoryQueue,
    source: Arc<dyn MessageSource>,
    is_down: Arc<AtomicBool>,
}

impl Service {
    fn new(kind: Kind) -> Self {
        let (clock, queue, source) = open(kind);
        Self { clock, queue, source, is_down: Arc::default() }
    }

    fn publish(&self, count: usize, body: &'static str) {
        (0..count).for_each(|_| self.queue.publish(body));
    }

    fn handler(&self) -> impl Handler<Bytes, Output = ()> + use<> {
        let is_down = Arc::clone(&self.is_down);
        move |body: Bytes, _: Context| {
            std::future::ready(match &body[..] {
                b"invalid" => Err(HandlerError::invalid_input("invalid")),
                b"healthy" if !is_down.load(SeqCst) => Ok(()),
                _ => Err(HandlerError::failed("down")),
            })
        }
    }

    fn consumer(&self, workers: usize) -> QueueConsumer<impl Handler<Bytes, Output = ()> + use<>, Bytes> {
        QueueConsumer::with_codec(Arc::clone(&self.source), Raw, self.handler()).max_concurrent(workers)
    }

    /// Lets time pass. Returns the numbers of acked and of dead-lettered messages.
    async fn after(&self, seconds: u64) -> (u64, usize) {
        self.clock.advance(Duration::from_secs(seconds)).await;
        (self.queue.acked(), self.queue.dead_letters().len())
    }
}

#[tokio::test]
async fn healthy_messages_run_within_1_s_after_10_bad_ones() {
    for kind in KINDS {
        let service = Service::new(kind);
        service.publish(10, "bad");
        let _consumer = service.consumer(4).start().unwrap();
        service.after(10).await;
        service.publish(100, "healthy");
        assert_eq!(service.after(1).await.0, 100, "{kind:?}");
        assert_eq!(service.after(30).await, (100, 10), "{kind:?}");
    }
}

#[tokio::test]
async fn healthy_messages_get_past_a_run_of_bad_ones() {
    for kind in KINDS {
        check_gets_past(kind, 100, sized(100, 1_000), 16, 10).await;
        check_gets_past(kind, sized(200, 1_000), 1, 1, sized(12, 60)).await;
    }
}

/// More than 3,000 messages that return each minute would take all 50 starts of each second, if their retries come first.
#[tokio::test]
async fn a_healthy_message_gets_past_more_bad_ones_than_can_start_in_a_minute() {
    for &kind in sized(&[Kind::Overtaking][..], &KINDS) {
        check_gets_past(kind, sized(3_200, 5_000), 1, 4, sized(320, 500)).await;
    }
}

async fn check_gets_past(kind: Kind, bad: usize, healthy: usize, workers: usize, seconds: u64) {
    let service = Service::new(kind);
    service.publish(bad, "bad");
    service.publish(healthy, "healthy");
    let _consumer = service.consumer(workers).start().unwrap();
    for _ in 0..seconds {
        if service.after(1).await.0 == healthy as u64 {
            return;
        }
    }
    panic!("{} of {healthy} acked behind {bad} bad messages, {kind:?}", service.queue.acked());
}

#[tokio::test]
async fn an_outage_of_10_minutes_costs_at_most_20_messages_and_ends_within_2_s() {
    check_recovery(sized(&[Kind::Plain, Kind::Counting][..], &KINDS), 30).await;
    check_recovery(&[Kind::Overtaking], sized(100, 10_000)).await;
}

#[tokio::test]
#[ignore = "simulates 60,000 failures; part of `tests/run long`"]
async fn a_large_backlog_recovers_on_the_other_kinds_of_broker() {
    check_recovery(&[Kind::Plain, Kind::Counting], 10_000).await;
}

async fn check_recovery(kinds: &[Kind], waiting: usize) {
    for &kind in kinds {
        let service = Service::new(kind);
        service.is_down.store(true, SeqCst);
        service.publish(waiting, "healthy");
        let consumer = service.consumer(16).start().unwrap();
        service.after(600).await;
        let stats = consumer.stats();
        assert!(
            stats.retried + stats.dead_lettered <= 40 && stats.requeued <= 50 * 600,
            "{kind:?}: {stats:?}"
        );
        assert_eq!(consumer.status(), SUSPECTED);

        service.is_down.store(false, SeqCst);
        service.publish(1, "healthy");
        service.after(2).await;
        assert_eq!((service.queue.stats().ready, consumer.status()), (0, Status::Running), "{kind:?}");
        let (acked, dead) = service.after(if matches!(kind, Kind::Plain) { 60 } else { 250 }).await;
        assert!(dead <= 20 && acked as usize + dead == waiting + 1, "{kind:?}: {acked} acked, {dead} dead");
    }
}

/// The ways in which a consumer can retry.
#[derive(Debug, Clone, Copy)]
enum Shape {
    Single,
    InPlace,
    Batches,
    BatchesInPlace,
}

impl Service {
    /// Starts a consumer whose calls all fail after `time`.
    fn start_failing(&self, shape: Shape, workers: usize, time: Duration) -> ConsumerHandle {
        let (source, clock) = (Arc::clone(&self.source), self.clock.clone());
        let fail = move || clock.sleep(time).map(|()| Err::<(), _>("down"));
        let key = |message: &Message| Some(message.id()[..2].to_owned());
        if matches!(shape, Shape::Single | Shape::InPlace) {
            let consumer = QueueConsumer::with_codec(source, Raw, move |_: Bytes, _: Context| fail());
            let consumer = consumer.max_concurrent(workers);
            if matches!(shape, Shape::Single) { consumer } else { consumer.ordered_by(key).retry_in_place() }
                .start()
        } else {
            let consumer =
                BatchConsumer::with_codec(source, Raw, move |_: Vec<Bytes>, _: BatchContext| fail());
            let consumer = consumer.max_concurrent(workers);
            if matches!(shape, Shape::Batches) { consumer } else { consumer.ordered_by(key).retry_in_place() }
                .start()
        }
        .unwrap()
    }
}

#[tokio::test]
async fn an_outage_of_10_minutes_costs_at_most_20_waiting_messages_or_30_that_arrive() {
    check_outages(&[(1, 1_000)]).await;
}

#[tokio::test]
#[ignore = "simulates 96 outages; part of `tests/run long`"]
async fn outages_cost_no_more_with_other_workers_and_times() {
    check_outages(&[(1, 500), (1, 3_000), (16, 5_000), (4, 0)]).await;
}

/// Runs outages with these numbers of workers, whose calls fail after these milliseconds.
async fn check_outages(timings: &[(usize, u64)]) {
    let shapes = [Shape::Single, Shape::InPlace, Shape::Batches, Shape::BatchesInPlace];
    let pairs = KINDS.into_iter().flat_map(|kind| shapes.map(|shape| (kind, shape)));
    // Every third pair still has each kind and each shape.
    for (kind, shape) in pairs.step_by(sized(3, 1)) {
        for &(workers, milliseconds) in timings {
            for (waiting, arriving, limit) in [(sized(1_000, 10_000), 0, 20), (0, 1, 30)] {
                let service = Service::new(kind);
                service.publish(waiting, "healthy");
                let consumer = service.start_failing(shape, workers, Duration::from_millis(milliseconds));
                // Fast failures take long to simulate. Another test has them with a backlog.
                for _ in 0..if milliseconds == 0 && waiting > 0 { 40 } else { 600 } {
                    service.publish(arriving, "healthy");
                    service.clock.advance(Duration::from_secs(1)).await;
                }
                let stats = consumer.stats();
                assert!(stats.retried >= 20, "too few calls failed: {kind:?}, {shape:?}, {stats:?}");
                let dead = service.queue.dead_letters().len();
                assert!(
                    dead <= limit,
                    "{dead} of {waiting}: {kind:?}, {shape:?}, {workers} x {milliseconds} ms"
                );
            }
        }
    }
}

#[tokio::test]
async fn ten_failing_messages_are_dead_lettered_after_7_s() {
    for (kind, shape) in KINDS.into_iter().flat_map(|kind| [(kind, Shape::Single), (kind, Shape::Batches)]) {
        let service = Service::new(kind);
        service.publish(10, "bad");
        let _consumer = service.start_failing(shape, 1, Duration::ZERO);
        // A batch waits for 100 ms, and the other brokers are polled.
        let seconds = if matches!((kind, shape), (Kind::Plain, Shape::Single)) { 7 } else { 8 };
        assert_eq!(service.after(seconds).await, (0, 10), "{kind:?}, {shape:?}");
    }
}

#[tokio::test]
async fn retries_of_bad_messages_do_not_hold_up_healthy_ones() {
    let bad = sized(100, 1_000);
    for kind in KINDS {
        let service = Service::new(kind);
        (0..4 * bad).for_each(|number| service.publish(1, if number % 4 == 0 { "bad" } else { "healthy" }));
        let consumer = service.consumer(16).start().unwrap();
        service.after(2).await;
        service.publish(10, "healthy");
        service.clock.advance(Duration::from_millis(100)).await;
        assert_eq!((service.queue.acked(), consumer.status()), (3 * bad + 10, Status::Running), "{kind:?}");
    }
}

#[tokio::test]
async fn bad_messages_on_a_quiet_queue_get_all_attempts_and_end_as_dead_letters() {
    // After the first 20 failures, each attempt takes 30 s.
    let bad = sized(21, 30);
    let retries = sized(1, 3);
    let policy = sized(RetryPolicy::delays([Duration::from_secs(1)]), RetryPolicy::default());
    for kind in KINDS {
        let service = Service::new(kind);
        service.publish(bad, "bad");
        let consumer = service.consumer(4).retry_policy(policy.clone()).start().unwrap();
        assert_eq!(service.after(sized(790, 3_600)).await, (0, bad), "{kind:?}");
        assert_eq!(consumer.stats().retried, bad as u64 * retries, "{kind:?}");
    }
}

#[tokio::test]
async fn invalid_messages_are_not_throttled() {
    let service = Service::new(Kind::Plain);
    for (count, body) in [(20, "bad"), (500, "invalid"), (1, "healthy")] {
        service.publish(count, body);
    }
    let _consumer = service.consumer(1).start().unwrap();
    assert_eq!(service.after(1).await, (1, 500));
}

#[tokio::test]
async fn an_outage_spares_the_queue_of_a_handler_that_retries_by_itself() {
    let service = Service::new(Kind::Plain);
    service.publish(sized(100, 500), "bad");
    let handler = WithPolicies::new(service.handler()).retry(2, Backoff::new(Duration::from_millis(1)));
    let _consumer = QueueConsumer::with_codec(service.queue.source(), Raw, handler).start().unwrap();
    assert_eq!(service.after(29).await, (0, 20));
}

#[tokio::test]
async fn a_delay_that_the_user_asked_for_is_no_failure() {
    let service = Service::new(Kind::Plain);
    service.publish(100, "bad");
    let later = Nack::retry_after(Duration::from_secs(60), "busy");
    let consumer = service.consumer(1).on_result(move |_, _| later.clone().into()).start().unwrap();
    service.after(0).await;
    assert_eq!((consumer.stats().retried, consumer.status()), (100, Status::Running));
}

#[tokio::test]
async fn a_circuit_breaker_replaces_the_default_rule() {
    let open = Status::Paused(PauseReason::CircuitOpen);
    for (breaker, expected) in
        [(Some(CircuitBreaker::after_failures(30)), (30, open)), (None, (100, Status::Running))]
    {
        let service = Service::new(Kind::Plain);
        service.publish(100, "bad");
        let consumer = service.consumer(1).circuit_breaker(breaker).start().unwrap();
        service.after(0).await;
        assert_eq!((consumer.stats().retried, consumer.status()), expected);
    }
}

#[tokio::test]
async fn retries_in_place_go_on_within_2_s_of_the_end_of_an_outage() {
    let service = Service::new(Kind::Plain);
    service.is_down.store(true, SeqCst);
    service.publish(100, "healthy");
    let _consumer = service.consumer(4).ordered_by(|_| Some("key")).retry_in_place().start().unwrap();
    let (_, dead) = service.after(600).await;
    service.is_down.store(false, SeqCst);
    assert!(dead <= 20, "{dead} dead letters");
    assert_eq!(service.after(2).await, (100 - dead as u64, dead));
}

#[tokio::test]
async fn the_log_and_a_metric_say_when_and_why_a_consumer_holds_back() {
    let recorder = metrics_exporter_prometheus::PrometheusBuilder::new().build_recorder();
    let logs = crate::support::Logs::default();
    let _guards = (metrics::set_default_local_recorder(&recorder), crate::support::log_to(logs.clone()));
    let expect = |reason: &str, value: u8, line: &str| {
        let gauge = format!(r#"windlass_consumers_holding_back{{queue="work",reason="{reason}"}} {value}"#);
        let (page, logs) = (recorder.handle().render(), logs.text());
        assert!(page.contains(&gauge) && logs.contains(line), "{page}\n{logs}");
    };
    let service = Service::new(Kind::Plain);
    service.publish(20, "bad");
    let consumer = service.consumer(1).start().unwrap();
    service.after(10).await;
    expect("suspected_outage", 1, "WARN message=the consumer is throttled: 20 messages failed in a row");
    service.publish(1, "healthy");
    service.after(0).await;
    expect("suspected_outage", 0, r#"no longer throttled queue="work" reason="suspected_outage" lasted=10s"#);
    consumer.pause().await;
    service.after(0).await;
    expect("paused", 1, "INFO message=the consumer is paused: `ConsumerHandle::pause` was called");
    consumer.stop().await;
    expect("paused", 0, "the consumer has stopped");
}
