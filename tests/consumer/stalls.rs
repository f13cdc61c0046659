//! The progress and the liveness that the handle reports.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use windlass::consumer::{Progress, RetryPolicy, StallReason, header_key};
use windlass::handler::{CircuitBreaker, Handler};
use windlass::memory::Operation;
use windlass::message::HeaderValue;
use windlass::{ConsumerHandle, Context, Error, ErrorKind, HandlerError, Message};

use crate::bench::{Bench, bench, secs};

/// Returns a handler that takes this long, and then returns this error.
fn handler(time: Duration, error: Option<HandlerError>) -> impl Handler<Bytes, Output = ()> {
    move |_: Bytes, context: Context| {
        let error = error.clone();
        async move {
            context.clock().sleep(time).await;
            error.map_or(Ok(()), Err)
        }
    }
}

fn reason(consumer: &ConsumerHandle) -> Option<StallReason> {
    if let Progress::Stalled(stall) = consumer.progress() { Some(stall.reason) } else { None }
}

#[tokio::test]
async fn each_kind_of_stall_shows_within_a_minute_and_restarts_no_service() {
    type Start = fn(&Bench) -> windlass::Result<ConsumerHandle>;
    const HOUR: Duration = secs(3_600);
    fn failing(error: HandlerError) -> impl Handler<Bytes, Output = ()> {
        handler(Duration::ZERO, Some(error))
    }
    let cases: [(StallReason, Start); 11] = [
        (StallReason::WorkersBusy, |bench| bench.consumer(handler(HOUR, None)).max_concurrent(4).start()),
        (StallReason::KeysBusy, |bench| {
            bench.consumer(handler(HOUR, None)).max_concurrent(4).ordered_by(|_| Some("key")).start()
        }),
        (StallReason::KeysBusy, |bench| {
            let consumer = bench.consumer(failing(HandlerError::failed("down"))).ordered_by(|_| Some("key"));
            consumer.retry_policy(RetryPolicy::delays([HOUR])).start()
        }),
        (StallReason::RateLimit, |bench| {
            bench.consumer(handler(Duration::ZERO, None)).rate_limit(1, HOUR).start()
        }),
        (StallReason::Requeued, |bench| bench.consumer(failing(HandlerError::NotRunning)).start()),
        (StallReason::Requeued, |bench| bench.consumer(failing(HandlerError::later(Duration::ZERO))).start()),
        (StallReason::KeysBusy, |bench| {
            bench.consumer(handler(HOUR, None)).max_concurrent(4).max_per_key(2, |_| Some("key")).start()
        }),
        (StallReason::SuspectedOutage, |bench| {
            bench.consumer(failing(HandlerError::failed("down"))).retry_policy(RetryPolicy::default()).start()
        }),
        (StallReason::CircuitOpen, |bench| {
            let consumer = bench.consumer(failing(HandlerError::failed("down")));
            consumer.circuit_breaker(CircuitBreaker::after_failures(1)).start()
        }),
        (StallReason::CircuitOpen, |bench| {
            bench.consumer(failing(HandlerError::CircuitOpen { retry_after: secs(30) })).start()
        }),
        (StallReason::Source, |bench| {
            (0..100).for_each(|_| {
                bench.queue.fail_next(Operation::Receive, Error::new(ErrorKind::Refused, "simulate"))
            });
            bench.consumer(handler(Duration::ZERO, None)).start()
        }),
    ];
    for (expected, start) in cases {
        let bench = bench(100);
        let consumer = start(&bench).unwrap();
        for _ in 0..3 {
            bench.clock.advance(secs(50)).await;
            assert_eq!(reason(&consumer), Some(expected), "{:?}", consumer.progress());
            consumer.liveness(None).unwrap();
            assert_eq!(
                consumer.liveness(secs(45)).is_err(),
                expected == StallReason::WorkersBusy,
                "{expected:?}"
            );
        }
    }
}

#[tokio::test]
async fn a_pause_and_a_service_that_is_not_ready_show_at_once() {
    let (bench, (ready, readiness)) = (bench(1), watch::channel(false));
    let consumer = bench.consumer(handler(Duration::ZERO, None)).readiness(readiness).start().unwrap();
    assert_eq!(reason(&consumer), Some(StallReason::NotReady));
    consumer.pause().await;
    bench.clock.advance(secs(90)).await;
    let Progress::Stalled(stall) = consumer.progress() else { panic!("{:?}", consumer.progress()) };
    assert_eq!(
        (stall.reason, &*stall.to_string()),
        (StallReason::Paused, "no progress for 90 s: `ConsumerHandle::pause` was called")
    );
    ready.send_replace(true);
    consumer.resume();
    bench.clock.advance(secs(60)).await;
    // The only timer is that of the memory broker, which never ends.
    assert_eq!((consumer.progress(), bench.clock.sleepers()), (Progress::Idle, 1));
    bench.stop(consumer.clone()).await;
    assert!(consumer.progress() == Progress::Stopped && consumer.liveness(secs(1)).is_ok());
}

#[tokio::test]
async fn steady_work_a_long_job_and_delays_of_the_program_are_no_stall() {
    let later = Some(HandlerError::later(secs(10)));
    for (messages, time, error) in [(200, secs(20), None), (1, secs(500), None), (5, secs(1), later)] {
        let bench = bench(messages);
        let consumer = bench.consumer(handler(time, error)).max_concurrent(4).start().unwrap();
        for _ in 0..200 {
            bench.clock.advance(secs(2)).await;
            assert!(
                reason(&consumer).is_none() && consumer.liveness(secs(25)).is_ok(),
                "{:?}",
                consumer.progress()
            );
        }
    }
}

#[tokio::test]
async fn a_consumer_that_has_ended_with_an_error_is_not_alive() {
    let bench = bench(0);
    bench.queue.fail_next(Operation::Receive, Error::new(ErrorKind::Unauthorized, "simulate"));
    let consumers =
        windlass::Consumers::new([bench.consumer(handler(Duration::ZERO, None)).start().unwrap()]);
    bench.clock.until_idle().await;
    assert_eq!(consumers.liveness(None).unwrap_err().kind(), ErrorKind::Unauthorized);
}

#[tokio::test]
async fn a_header_of_any_type_limits_its_key() {
    let bench = bench(0);
    let sevens = [7_i64.into(), 7_u8.into(), 7.0_f64.into(), "7".into(), HeaderValue::Bytes("7".into())];
    sevens.into_iter().for_each(|seven| bench.queue.publish(Message::new("").with_header("tenant", seven)));
    let consumer =
        bench.consumer(handler(secs(1), None)).max_concurrent(16).max_per_key(2, header_key("tenant"));
    let _consumer = consumer.start().unwrap();
    bench.clock.advance(secs(1)).await;
    assert_eq!(bench.queue.acked(), 2);
}
