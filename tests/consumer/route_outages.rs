//! An outage of one route, on three kinds of broker.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use windlass::clock::{Clock, ControlledClock};
use windlass::consumer::{Progress, StallReason, Status, header_key};
use windlass::handler::{CircuitBreaker, Handler, InnerHandler, WithPolicies, WithState};
use windlass::memory::MemoryQueue;
use windlass::router::Undecoded;
use windlass::{Context, HandlerError, Message, MessageSource, QueueConsumer, Router};

use crate::outages::{KINDS, Kind, SUSPECTED, open};
use crate::support::{Logs, is_full_size, log_to, sized};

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

    fn router(self: &Arc<Self>) -> Router<Arc<Self>> {
        Router::new()
            .with_state(Arc::clone(self))
            .route("mail", mail)
            .route("bill", bill)
            .route("audit", mail)
    }

    fn consumer(self: &Arc<Self>, workers: usize) -> QueueConsumer<Router<Arc<Self>>, Undecoded> {
        QueueConsumer::new(Arc::clone(&self.source), self.router()).max_concurrent(workers)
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
        self.traffic_at(10, seconds).await;
    }

    async fn traffic_at(&self, rate: u32, seconds: u32) {
        for number in 0..seconds * rate {
            for kind in ["mail", "bill"] {
                self.queue.publish(self.message(kind).with_id(format!("{kind}-{number}")));
            }
            self.clock.advance(SECOND / rate).await;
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

fn kinds_and_workers() -> Vec<(Kind, usize)> {
    let all = KINDS.into_iter().flat_map(|kind| [(kind, 1), (kind, 16)]);
    sized(vec![(Kind::Plain, 1), (Kind::Overtaking, 16), (Kind::Counting, 1)], all.collect())
}

#[tokio::test]
async fn an_outage_of_one_route_dead_letters_few_messages_and_does_not_delay_the_other() {
    let seconds = sized(15, 60);
    let count = 10 * seconds as usize;
    for (kind, workers) in kinds_and_workers() {
        let (service, logs) = (Service::new(kind, Duration::ZERO), Logs::default());
        let _guard = log_to(logs.clone());
        let consumer = service.consumer(workers).start().unwrap();
        service.traffic(seconds).await;
        // The other drivers are polled.
        let latency = if matches!(kind, Kind::Plain) { Duration::ZERO } else { SECOND / 10 };
        assert_eq!((service.take("bill"), consumer.status()), ((count, latency), SUSPECTED), "{kind:?}");
        service.recover(seconds + 1).await;
        let dead = service.queue.dead_letters().len();
        assert!(dead <= 30, "{kind:?}: {dead}");
        assert_eq!((service.take("mail").0, consumer.status()), (count - dead, Status::Running), "{kind:?}");
        for line in ["a route is throttled", "a route is no longer throttled"] {
            let lines = logs.text();
            assert!(logs.count(line) == 1 && lines.contains(r#"kind="mail""#), "{lines}");
        }
    }
}

#[tokio::test]
async fn a_backlog_of_a_suspected_route_waits_in_the_broker() {
    let backlog = sized(200, 5_000);
    for kind in KINDS {
        let service = Service::new(kind, Duration::ZERO);
        service.publish("mail", backlog);
        service.publish("bill", 1);
        let _consumer = service.consumer(4).start().unwrap();
        service.clock.advance(SECOND / 2).await;
        assert_eq!(service.take("bill"), (1, Duration::ZERO), "{kind:?}");
        assert!(service.queue.in_flight().len() <= 50, "{kind:?}: {}", service.queue.in_flight().len());
        service.clock.advance(SECOND * sized(15, 90)).await;
        service.recover(sized(20, 122)).await;
        let dead = service.queue.dead_letters().len();
        assert!(dead <= 20 && service.take("mail").0 == backlog - dead, "{kind:?}: {dead}");
    }
}

#[tokio::test]
async fn slow_failures_of_a_suspected_route_leave_workers_to_the_other() {
    let seconds = sized(20, 60);
    for (workers, limit) in [(8, Duration::ZERO), (1, SECOND * 5)] {
        let service = Service::new(Kind::Plain, SECOND * 5);
        service.publish("mail", 20);
        let _consumer = service.consumer(workers).start().unwrap();
        service.clock.advance(SECOND * 110).await;
        service.traffic(seconds).await;
        service.clock.advance(limit).await;
        let (count, latency) = service.take("bill");
        assert!(
            count == 10 * seconds as usize && latency <= limit,
            "{workers} workers: {count} within {latency:?}"
        );
    }
}

#[tokio::test]
async fn a_good_message_behind_many_bad_ones_of_its_route_gets_its_call() {
    for kind in KINDS {
        let service = Service::new(kind, SECOND / 200);
        service.is_down.store(false, SeqCst);
        (0..sized(200, 1_000)).for_each(|_| service.queue.publish(Message::new("-1").with_kind("mail")));
        service.publish("mail", 1);
        let _consumer = service.consumer(2).start().unwrap();
        service.clock.advance(SECOND * sized(12, 60)).await;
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

#[tokio::test]
async fn a_suspected_route_leaves_the_rate_limit_to_the_other() {
    let seconds = sized(20, 60);
    let count = 4 * seconds as usize;
    for (kind, workers) in kinds_and_workers() {
        let service = Service::new(kind, Duration::ZERO);
        let _consumer = service.consumer(workers).rate_limit(10, SECOND).start().unwrap();
        service.traffic_at(4, seconds).await;
        service.clock.advance(SECOND).await;
        let (done, latency) = service.take("bill");
        assert!(done == count && latency < SECOND, "{kind:?} {workers}: {done} within {latency:?}");
        service.recover(seconds * 3 / 2).await;
        assert_eq!(service.take("mail").0 + service.queue.dead_letters().len(), count, "{kind:?}");
    }
}

#[tokio::test]
async fn a_failing_route_recovers_while_the_other_could_use_the_whole_rate() {
    let service = Service::new(Kind::Plain, Duration::ZERO);
    let _consumer = service.consumer(4).rate_limit(10, SECOND).start().unwrap();
    service.publish("mail", 30);
    service.publish("bill", 1_000);
    service.clock.advance(SECOND * 3).await;
    service.recover(2).await;
    assert!(service.take("mail").0 > 0);
}

fn own_key(message: &Message) -> Option<String> {
    Some(message.id().to_owned())
}

#[tokio::test]
async fn the_ordered_keys_of_a_suspected_route_do_not_hold_up_other_keys() {
    let seconds = sized(10, 60);
    let service = Service::new(Kind::Plain, Duration::ZERO);
    let mut consumer = service.consumer(16).ordered_by(own_key);
    if !is_full_size() {
        // The messages of the suspected route must fill the prefetch.
        consumer = consumer.max_prefetch(100);
    }
    let _consumer = consumer.start().unwrap();
    service.traffic_at(100, seconds).await;
    let (done, latency) = service.take("bill");
    assert!(done == 100 * seconds as usize && latency < SECOND * 2, "{done} within {latency:?}");
    assert!(service.queue.dead_letters().len() <= 30);
}

#[tokio::test]
async fn a_stall_is_reported_if_the_order_forbids_reading_past_a_suspected_route() {
    // Either failed messages stay in the process, or the calls that would postpone them are too slow.
    for retries_in_place in [true, false] {
        let service = Service::new(Kind::Plain, if retries_in_place { Duration::ZERO } else { SECOND });
        let consumer = service.consumer(4).ordered_by(own_key).max_prefetch(50);
        let consumer = if retries_in_place { consumer.retry_in_place() } else { consumer }.start().unwrap();
        service.traffic(60).await;
        let Progress::Stalled(stall) = consumer.progress() else { panic!("{retries_in_place}: no stall") };
        assert_eq!(stall.reason, StallReason::SuspectedOutage);
        assert!(stall.detail.contains("`max_prefetch`"), "{stall}");
        service.recover(120).await;
        assert!(matches!(consumer.progress(), Progress::Idle));
    }
}

struct Wrapper {
    router: Router<Arc<Service>>,
    names_inner_handler: bool,
}

impl Handler<Undecoded> for Wrapper {
    type Output = ();

    async fn handle(&self, payload: Undecoded, context: Context) -> Result<(), HandlerError> {
        self.router.handle(payload, context).await
    }

    fn inner_handler(&self) -> Option<InnerHandler<'_>> {
        self.names_inner_handler.then(|| InnerHandler::new(&self.router))
    }
}

#[tokio::test]
async fn a_wrapper_keeps_the_routes_with_one_method_which_a_warning_names() {
    for names_inner_handler in [true, false] {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let service = Service::new(Kind::Plain, Duration::ZERO);
        let wrapper = Wrapper { router: service.router(), names_inner_handler };
        let _consumer = QueueConsumer::new(Arc::clone(&service.source), wrapper).start().unwrap();
        service.traffic(sized(10, 30)).await;
        assert_eq!(service.queue.dead_letters().is_empty(), names_inner_handler);
        assert_eq!(logs.count("`Handler::inner_handler`"), usize::from(!names_inner_handler));
    }
}
