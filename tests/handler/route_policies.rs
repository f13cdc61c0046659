//! Routes with their own retry policy and timeout.

use std::time::Duration;

use windlass::clock::ControlledClock;
use windlass::consumer::{Progress, RetryPolicy};
use windlass::handler::Handler;
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::router::{Route, Undecoded};
use windlass::source::DeadLetter;
use windlass::{Context, HandlerError, Message, QueueConsumer, Router};

use crate::bench::secs;
use crate::support::{Logs, log_to};
use crate::workload::{HOUR, MINUTE, down};

fn set_up() -> (ControlledClock, MemoryQueue) {
    let clock = ControlledClock::new();
    (clock.clone(), MemoryBroker::with_clock(clock).queue("jobs"))
}

fn retries(count: usize) -> RetryPolicy {
    RetryPolicy::delays(vec![secs(1); count])
}

fn job(kind: &str, seconds: u64) -> Message {
    Message::json(&seconds).unwrap().with_kind(kind).with_id(kind)
}

async fn fail<T>(_: T, _: Context) -> Result<(), HandlerError> {
    down()
}

async fn work(seconds: u64, context: Context) -> Result<(), HandlerError> {
    context.clock().sleep(secs(seconds)).await;
    Ok(())
}

async fn work_with_state(factor: u64, seconds: u64, context: Context) -> Result<(), HandlerError> {
    work(factor * seconds, context).await
}

/// Returns the id and the cause of each dead letter, sorted.
fn letters(queue: &MemoryQueue) -> Vec<String> {
    let describe =
        |letter: &Message| format!("{} {}", letter.id(), DeadLetter::of(letter).unwrap().cause.code());
    let mut letters = Vec::from_iter(queue.dead_letters().iter().map(describe));
    letters.sort();
    letters
}

#[tokio::test]
async fn each_route_retries_by_its_own_policy_or_else_by_that_of_the_consumer() {
    let (clock, queue) = set_up();
    let inner = Router::new()
        .route("inherits", fail::<u64>)
        .route("inner", Route::new(fail::<u64>).retry_policy(retries(5)));
    let router = Router::new()
        .route("never", Route::new(fail::<u64>).retry_policy(retries(0)))
        .route("often", Route::new(fail::<u64>).retry_policy(retries(30)))
        .route("usual", Route::new(fail::<u64>).timeout(HOUR))
        .fallback(Route::new(as_fallback(inner)).retry_policy(retries(3)));
    let _consumer = QueueConsumer::new(queue.source(), router).retry_policy(retries(1)).start().unwrap();
    for kind in ["never", "often", "usual", "inherits", "inner"] {
        queue.publish(job(kind, 0));
    }
    clock.advance(MINUTE).await;
    let expected = [("inherits", 4), ("inner", 6), ("never", 1), ("often", 31), ("usual", 2)];
    assert_eq!(
        letters(&queue),
        expected.map(|(kind, attempts)| format!("{kind} retry_exhausted:{attempts}"))
    );
}

/// Hides a router in a handler that the consumer cannot look into.
fn as_fallback(router: Router) -> impl Handler<Message, Output = ()> {
    let router = std::sync::Arc::new(router);
    move |_: Message, context: Context| {
        let router = std::sync::Arc::clone(&router);
        async move { router.handle(Undecoded, context).await }
    }
}

#[tokio::test]
async fn the_timeout_of_a_route_can_be_shorter_or_longer_than_that_of_the_consumer() {
    let (clock, queue) = set_up();
    let router = Router::new()
        .route("short", Route::new(work).timeout(secs(5)))
        .route("usual", work)
        .route("too long", Route::new(work).timeout(2 * MINUTE))
        .with_state(2)
        .route("long", Route::new(work_with_state).timeout(2 * MINUTE));
    let consumer = QueueConsumer::new(queue.source(), router).max_concurrent(4).retry_policy(retries(0));
    let _consumer = consumer.timeout(secs(30)).start().unwrap();
    for (kind, seconds) in [("short", 10), ("usual", 40), ("long", 50), ("too long", 200)] {
        queue.publish(job(kind, seconds));
    }
    for (seconds, timed_out, acked) in [(4, 0, 0), (1, 1, 0), (25, 2, 0), (70, 2, 1), (19, 2, 1), (1, 3, 1)] {
        clock.advance(secs(seconds)).await;
        assert_eq!((queue.dead_letters().len(), queue.acked()), (timed_out, acked), "{:?}", letters(&queue));
    }
}

#[tokio::test]
async fn a_call_within_the_timeout_of_its_route_is_no_stall() {
    for of_consumer in [None, Some(secs(30))] {
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        let (clock, queue) = set_up();
        let router = Router::new().route("export", Route::new(work).timeout(HOUR));
        let consumer = QueueConsumer::new(queue.source(), router);
        let consumer = of_consumer.into_iter().fold(consumer, QueueConsumer::timeout).start().unwrap();
        queue.publish(job("export", 3_000));
        queue.publish(job("export", 1));
        clock.advance(40 * MINUTE).await;
        assert_eq!(consumer.progress(), Progress::Working);
        clock.advance(11 * MINUTE).await;
        assert_eq!((queue.acked(), logs.count("WARN")), (2, 0), "{}", logs.text());
    }
}

#[tokio::test]
async fn a_route_can_retry_more_often_than_its_consumer_on_a_broker_that_counts_deliveries() {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).like("nats").unwrap().queue("jobs");
    let router = Router::new().route("often", Route::new(fail::<u64>).retry_policy(retries(40)));
    let _consumer = QueueConsumer::new(queue.source(), router).retry_policy(retries(1)).start().unwrap();
    queue.publish(job("often", 0));
    clock.advance(MINUTE).await;
    assert_eq!(letters(&queue), ["often retry_exhausted:41"]);
}

#[tokio::test]
async fn a_zero_timeout_or_delay_of_a_route_is_refused_at_the_start() {
    let (_, queue) = set_up();
    let no_delay = RetryPolicy::delays([Duration::ZERO]);
    for (route, expected) in [
        (Route::new(work).timeout(Duration::ZERO), "`timeout` is 0"),
        (Route::new(work).retry_policy(no_delay), "has a zero delay"),
    ] {
        let router = Router::new().route("outer", Router::by_header("step").route("inner", route));
        let error = QueueConsumer::new(queue.source(), router).start().unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}
