//! An outage of one route, on three kinds of broker.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use windlass::clock::{Clock, ControlledClock};
use windlass::consumer::{Status, header_key};
use windlass::handler::{CircuitBreaker, WithPolicies, WithState};
use windlass::memory::MemoryQueue;
use windlass::router::Undecoded;
use windlass::{Context, HandlerError, Message, MessageSource, QueueConsumer, Router};

use crate::outages::{KINDS, Kind, SUSPECTED, open};
use crate::support::{Logs, log_to};

const SECOND: Duration = Duration::from_secs(1);

/// Has the routes `mail`, `bill` and `audit`. A payload is the time of its publish in milliseconds, or -1 for a bad message.
struct Service {
    clock: ControlledClock,
    start: Instant,
    queue: MemoryQueue,
    source: Arc<dyn MessageSource>,
    is_down: AtomicBool,
    /// The time that a call of `mail` takes to fail.
    failing: Duration,
    /// The id and the latency of each successful call.
    done: Mutex<Vec<(String, Duration)>>,
}

async fn bill(service: Arc<Service>, sent: i64, context: Context) -> Result<(), HandlerError> {
    let sent = service.start + Duration::from_millis(sent.try_into().map_err(HandlerError::failed)?);
    service.done.lock().unwrap().push((context.message().id().to_owned(), service.clock.now() - sent));
    Ok(())
}

async fn mail(service: Arc<Service>, sent: i64, context: Context) -> Result<(), HandlerError> {
    if sent < 0 || service.is_down.load(SeqCst) {
        service.clock.sleep(service.failing).await;
        return Err(HandlerError::failed("down"));
    }
    bill(service, sent, context).await
}

impl Service {
    fn new(kind: Kind, failing: Duration) -> Arc<Self> {
        let (clock, queue, source) = open(kind);
        let (start, is_down, done) = (clock.now(), AtomicBool::new(true), Mutex::default());
        Arc::new(Self { clock, start, queue, source, is_down, failing, done })
    }

    fn consumer(self: &Arc<Self>, workers: usize) -> QueueConsumer<Router<Arc<Self>>, Undecoded> {
        let router = Router::new().with_state(Arc::clone(self)).route("mail", mail).route("bill", bill);
        QueueConsumer::new(Arc::clone(&self.source), router.route("audit", mail)).max_concurrent(workers)
    }

    fn message(&self, kind: &str) -> Message {
        Message::new((self.clock.now() - self.start).as_millis().to_string()).with_kind(kind)
    }

    fn publish(&self, kind: &str, count: usize) {
        (0..count)
            .for_each(|number| self.queue.publish(self.message(kind).with_id(format!("{kind}-{number}"))));
    }

    /// Publishes a message for `mail` and one for `bill`, 10 times a second.
    async fn traffic(&self, seconds: u32) {
        for number in 0..seconds * 10 {
            for kind in ["mail", "bill"] {
                self.queue.publish(self.message(kind).with_id(format!("{kind}-{number}")));
            }
            self.clock.advance(SECOND / 10).await;
        }
    }

    /// Returns the number of successful calls of a kind since the last time, and their longest latency.
    fn take(&self, kind: &str) -> (usize, Duration) {
        let mut done = self.done.lock().unwrap();
        let latencies =
            Vec::from_iter(done.extract_if(.., |(id, _)| id.starts_with(kind)).map(|(_, latency)| latency));
        (latencies.len(), latencies.into_iter().max().unwrap_or_default())
    }

    async fn recover(&self, seconds: u32) {
        self.is_down.store(false, SeqCst);
        self.clock.advance(SECOND * seconds).await;
    }
}

#[tokio::test]
async fn an_outage_of_one_route_dead_letters_few_messages_and_does_not_delay_the_other() {
    for (kind, workers) in KINDS.into_iter().flat_map(|kind| [(kind, 1), (kind, 16)]) {
        let (service, logs) = (Service::new(kind, Duration::ZERO), Logs::default());
        let _guard = log_to(logs.clone());
        let consumer = service.consumer(workers).start().unwrap();
        service.traffic(60).await;
        // The other drivers are polled.
        let latency = if matches!(kind, Kind::Plain) { Duration::ZERO } else { SECOND / 10 };
        assert_eq!((service.take("bill"), consumer.status()), ((600, latency), SUSPECTED), "{kind:?}");
        service.recover(61).await;
        let dead = service.queue.dead_letters().len();
        assert!(dead <= 30, "{kind:?}: {dead}");
        assert_eq!((service.take("mail").0, consumer.status()), (600 - dead, Status::Running), "{kind:?}");
        for line in ["a route holds back", "a route no longer holds back"] {
            let lines = logs.text();
            assert!(logs.count(line) == 1 && lines.contains(r#"kind="mail""#), "{lines}");
        }
    }
}

#[tokio::test]
async fn a_backlog_of_a_suspected_route_waits_in_the_broker() {
    for kind in KINDS {
        let service = Service::new(kind, Duration::ZERO);
        service.publish("mail", 5_000);
        service.publish("bill", 1);
        let _consumer = service.consumer(4).start().unwrap();
        service.clock.advance(SECOND / 2).await;
        assert_eq!(service.take("bill"), (1, Duration::ZERO), "{kind:?}");
        assert!(service.queue.in_flight().len() <= 50, "{kind:?}: {}", service.queue.in_flight().len());
        service.clock.advance(SECOND * 90).await;
        service.recover(122).await;
        let dead = service.queue.dead_letters().len();
        assert!(dead <= 20 && service.take("mail").0 == 5_000 - dead, "{kind:?}: {dead}");
    }
}

#[tokio::test]
async fn slow_failures_of_a_suspected_route_leave_workers_to_the_other() {
    for (workers, limit) in [(8, Duration::ZERO), (1, SECOND * 5)] {
        let service = Service::new(Kind::Plain, SECOND * 5);
        service.publish("mail", 20);
        let _consumer = service.consumer(workers).start().unwrap();
        service.clock.advance(SECOND * 110).await;
        service.traffic(60).await;
        service.clock.advance(limit).await;
        let (count, latency) = service.take("bill");
        assert!(count == 600 && latency <= limit, "{workers} workers: {count} within {latency:?}");
    }
}

#[tokio::test]
async fn a_good_message_behind_many_bad_ones_of_its_route_gets_its_call() {
    for kind in KINDS {
        let service = Service::new(kind, SECOND / 200);
        service.is_down.store(false, SeqCst);
        (0..1_000).for_each(|_| service.queue.publish(Message::new("-1").with_kind("mail")));
        service.publish("mail", 1);
        let _consumer = service.consumer(2).start().unwrap();
        service.clock.advance(SECOND * 60).await;
        assert_eq!(service.take("mail").0, 1, "{kind:?}");
    }
}

#[tokio::test]
async fn a_rare_route_is_protected_at_once_if_all_others_fail() {
    let service = Service::new(Kind::Plain, Duration::ZERO);
    let _consumer = service.consumer(4).start().unwrap();
    service.publish("mail", 30);
    service.clock.advance(SECOND).await;
    service.publish("audit", 5);
    service.clock.advance(SECOND * 60).await;
    service.recover(61).await;
    assert_eq!(service.take("audit").0, 5);
}

#[tokio::test]
async fn no_message_of_a_key_overtakes_one_that_waits_for_its_route() {
    let service = Service::new(Kind::Plain, Duration::ZERO);
    for key in 0..200 {
        for kind in ["mail", "bill"] {
            service
                .queue
                .publish(service.message(kind).with_id(format!("{kind}-{key}")).with_header("key", key));
        }
    }
    service.queue.publish(service.message("bill").with_id("bill-other").with_header("key", "other"));
    let _consumer = service.consumer(4).ordered_by(header_key("key")).retry_in_place().start().unwrap();
    service.clock.advance(SECOND * 20).await;
    assert_eq!(service.take("bill"), (1, Duration::ZERO));
    service.recover(60).await;
    let done = service.done.lock().unwrap();
    let place = |id: String| done.iter().position(|(other, _)| *other == id).unwrap();
    assert!((0..200).all(|key| place(format!("mail-{key}")) < place(format!("bill-{key}"))));
}

#[tokio::test]
async fn a_suspicion_ends_when_its_route_has_no_more_messages() {
    let service = Service::new(Kind::Plain, Duration::ZERO);
    let consumer =
        service.consumer(4).retry_policy(windlass::consumer::RetryPolicy::delays([])).start().unwrap();
    service.publish("mail", 25);
    service.clock.advance(SECOND).await;
    assert_eq!((service.queue.dead_letters().len(), consumer.status()), (25, SUSPECTED));
    service.clock.advance(SECOND * 121).await;
    assert_eq!(consumer.status(), Status::Running);
}

#[tokio::test]
async fn a_shutdown_returns_the_messages_that_wait_for_their_turn() {
    let service = Service::new(Kind::Plain, Duration::ZERO);
    service.publish("mail", 60);
    let consumer = service.consumer(4).start().unwrap();
    service.clock.advance(Duration::ZERO).await;
    let report = consumer.stop().await;
    assert_eq!((report.requeued, report.abandoned, service.queue.messages().len()), (40, 0, 40));
    assert!(service.queue.in_flight().is_empty());
}

#[tokio::test]
async fn the_open_circuit_of_one_route_does_not_stop_the_other() {
    let service = Service::new(Kind::Plain, Duration::ZERO);
    let guarded = WithPolicies::new(WithState::new(Arc::clone(&service), mail));
    let guarded = guarded.circuit_breaker(CircuitBreaker::after_failures(5));
    let router = Router::new().with_state(Arc::clone(&service)).route("mail", guarded).route("bill", bill);
    let _consumer = QueueConsumer::new(Arc::clone(&service.source), router).start().unwrap();
    service.traffic(30).await;
    assert_eq!(service.take("bill"), (300, Duration::ZERO));
    service.recover(600).await;
    let dead = service.queue.dead_letters().len();
    assert!(dead <= 2 && service.take("mail").0 == 300 - dead, "{dead}");
}
