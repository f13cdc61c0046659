//! Runs of failures, from outages and from bad messages, with the default retries, short ones, and a circuit breaker.

use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use tokio_util::task::AbortOnDropHandle;
use windlass::clock::Clock;
use windlass::codec::Raw;
use windlass::consumer::{RetryPolicy, Status};
use windlass::handler::{CircuitBreaker, CircuitState, WithPolicies};
use windlass::{BatchConsumer, BatchContext, Context, Message, QueueConsumer, Router};

use crate::bench::secs;
use crate::support::sized;
use crate::workload::{Call, HOUR, MINUTE, Workload, down};

/// One broker whose retries join the end of the queue, one where they come first, and one that counts each delivery.
const BROKERS: [&str; 3] = ["rabbitmq", "kafka", "sqs"];

fn outcome(workload: &Workload) -> (u64, usize) {
    (workload.queue.acked(), workload.queue.dead_letters().len())
}

#[tokio::test]
async fn without_a_policy_an_outage_of_10_s_dead_letters_nothing() {
    for broker in BROKERS {
        for shape in ["consumer", "ordered", "batches", "stream"] {
            let workload = Workload::like(broker);
            (0..10).for_each(|key| workload.publish_with_key(&key.to_string(), 1));
            let (clock, back_at) = (workload.clock.clone(), workload.clock.now() + secs(10));
            let work = move || if clock.now() < back_at { down() } else { Ok(()) };
            let (mut _consumer, mut _loop) = (None, None);
            match shape {
                "consumer" => _consumer = Some(workload.consumer(move |_| work()).start().unwrap()),
                "ordered" => {
                    _consumer = Some(workload.consumer(move |_| work()).ordered_by_key().start().unwrap());
                }
                "batches" => {
                    let insert = move |_: Vec<Bytes>, _: BatchContext| ready(work());
                    let consumer = BatchConsumer::with_codec(workload.queue.source(), Raw, insert);
                    _consumer = Some(consumer.start().unwrap());
                }
                _ => {
                    let mut deliveries = workload.queue.source().deliveries();
                    _loop = Some(AbortOnDropHandle::new(tokio::spawn(async move {
                        while let Some(delivery) = deliveries.try_next().await.unwrap() {
                            delivery.settle(work(), &RetryPolicy::default()).await.unwrap();
                        }
                    })));
                }
            }
            workload.clock.advance(secs(25)).await;
            assert_eq!(outcome(&workload), (10, 0), "{broker}, {shape}");
        }
    }
}

#[tokio::test]
async fn without_a_policy_a_message_that_always_fails_is_a_dead_letter_after_a_day() {
    for broker in BROKERS {
        let workload = Workload::like(broker);
        workload.publish(1);
        let _consumer = workload.consumer(|_| down()).start().unwrap();
        workload.clock.advance(24 * HOUR).await;
        assert_eq!(outcome(&workload), (0, 0), "{broker}");
        workload.clock.advance(5 * MINUTE).await;
        assert_eq!((outcome(&workload), workload.calls()), ((0, 1), 63), "{broker}");
        assert_eq!(workload.logs.count("poison message"), 0, "its retries are no crashes on {broker}");
    }
}

#[tokio::test]
async fn a_short_policy_holds_during_an_outage() {
    for broker in BROKERS {
        let workload = Workload::like(broker);
        workload.publish(100);
        let consumer = workload.consumer(|_| down()).retry_policy(RetryPolicy::delays([secs(1)]));
        let _consumer = consumer.start().unwrap();
        workload.clock.advance(10 * MINUTE).await;
        assert_eq!((workload.calls(), outcome(&workload)), (200, (0, 100)), "{broker}");
    }
}

#[tokio::test]
async fn a_healthy_message_does_not_wait_behind_a_run_of_bad_ones() {
    for broker in BROKERS {
        let workload = Workload::like(broker);
        workload.publish(501);
        let consumer = workload.consumer(|call| if call.number < 500 { down() } else { Ok(()) });
        let consumer = consumer.start().unwrap();
        workload.clock.until_idle().await;
        assert_eq!((outcome(&workload), consumer.status()), ((1, 0), Status::Running), "{broker}");
    }
}

/// Returns true for one in 20 of the first messages.
fn is_bad(call: &Call, backlog: u32) -> bool {
    call.number < backlog && call.number.is_multiple_of(20)
}

/// Publishes a healthy message every 10 s for `duration`. Asserts that none waits for longer than a minute.
async fn assert_healthy_traffic_flows(workload: &Workload, duration: Duration, what: &str) {
    let acked = workload.queue.acked();
    for published in 1..=duration.as_secs() / 10 {
        workload.traffic(secs(10), secs(10)).await;
        let waiting = (acked + published).saturating_sub(workload.queue.acked());
        assert!(waiting < 6, "{what}: {waiting} of {published} healthy messages wait");
    }
}

#[tokio::test]
async fn the_retries_of_bad_messages_open_no_circuit() {
    let duration = sized(10 * MINUTE, 4 * HOUR);
    for (broker, backlog) in [("rabbitmq", sized(4_000, 100_000)), ("kafka", 4_000), ("sqs", 400)] {
        let workload = Workload::like(broker);
        workload.publish(backlog);
        let consumer = workload.consumer(move |call| if is_bad(&call, backlog) { down() } else { Ok(()) });
        let _consumer = consumer.circuit_breaker(CircuitBreaker::after_failures(5)).start().unwrap();
        workload.clock.until_idle().await;
        assert_eq!(workload.queue.acked(), u64::from(backlog / 20 * 19), "{broker}");
        assert_healthy_traffic_flows(&workload, duration, broker).await;
        assert_eq!(workload.warnings_with("circuit_open"), [""; 0], "{broker}");
    }
}

#[tokio::test]
async fn an_outage_of_an_hour_costs_under_200_calls_and_bad_messages_do_not_keep_the_circuit_open() {
    for (broker, backlog) in
        [("rabbitmq", 0), ("rabbitmq", sized(1_000, 100_000)), ("kafka", 1_000), ("sqs", 400)]
    {
        let workload = Workload::like(broker);
        workload.publish(backlog);
        // Until new messages have opened the circuit, the retries that are due get their calls.
        let outage = 2 * MINUTE..2 * MINUTE + HOUR;
        let fails = move |call: &Call| is_bad(call, backlog) || outage.contains(&call.at);
        let breaker = CircuitBreaker::after_failures(5);
        let consumer = workload.consumer(move |call| if fails(&call) { down() } else { Ok(()) });
        let _consumer = consumer.circuit_breaker(breaker.clone()).start().unwrap();
        workload.traffic(secs(10), 2 * MINUTE).await;
        let calls = workload.calls();
        workload.traffic(secs(10), HOUR).await;
        let calls = workload.calls() - calls;
        assert!(calls < 200, "{broker}, {backlog}: {calls} calls");

        workload.traffic(secs(10), MINUTE).await;
        assert_eq!(breaker.state(), CircuitState::Closed, "{broker}, {backlog}");
        workload.clock.advance(30 * MINUTE).await;
        assert_eq!(
            outcome(&workload),
            ((workload.published() - backlog / 20).into(), 0),
            "{broker}, {backlog}"
        );
    }
}

#[tokio::test]
async fn bad_rows_do_not_keep_the_circuit_of_a_batch_consumer_open() {
    let workload = Workload::like("postgres");
    (0..1_000).for_each(|row| workload.queue.publish(if row % 50 == 49 { "bad" } else { "good" }));
    let insert =
        async |rows: Vec<Bytes>, _: BatchContext| if rows.contains(&"bad".into()) { down() } else { Ok(()) };
    let consumer = BatchConsumer::with_codec(workload.queue.source(), Raw, insert);
    let _consumer = consumer.circuit_breaker(CircuitBreaker::after_failures(5)).start().unwrap();
    workload.clock.advance(MINUTE).await;
    assert_eq!(outcome(&workload), (980, 0));
}

#[tokio::test]
async fn the_retries_of_one_failed_batch_open_the_circuit() {
    let workload = Workload::like("postgres");
    workload.publish(100);
    let calls = Arc::new(Mutex::new(0));
    let counted = Arc::clone(&calls);
    let insert = move |_: Vec<Bytes>, _: BatchContext| {
        *counted.lock().unwrap() += 1;
        ready(down())
    };
    let consumer = BatchConsumer::with_codec(workload.queue.source(), Raw, insert);
    let _consumer = consumer.circuit_breaker(CircuitBreaker::after_failures(5)).start().unwrap();
    workload.clock.advance(HOUR).await;
    let calls = *calls.lock().unwrap();
    assert!(calls < 200, "{calls} calls");
}

#[tokio::test]
async fn a_retry_closes_the_circuit_of_a_queue_without_new_messages() {
    for broker in BROKERS {
        let workload = Workload::like(broker);
        workload.publish(5);
        let consumer = workload.consumer(|call| if call.at < MINUTE { down() } else { Ok(()) });
        let _consumer = consumer.circuit_breaker(CircuitBreaker::after_failures(5)).start().unwrap();
        workload.clock.advance(10 * MINUTE).await;
        assert_eq!(outcome(&workload), (5, 0), "{broker}");
    }
}

#[tokio::test]
async fn the_circuit_of_one_route_stops_no_other_and_closes_despite_bad_messages() {
    let workload = Workload::like("postgres");
    let breaker = CircuitBreaker::after_failures(5);
    let handled = Arc::new(Mutex::new(Vec::new()));
    let record = Arc::clone(&handled);
    let handler = Arc::new(move |body: String, _: Context| {
        let result = if body == "bad" { down() } else { Ok(()) };
        record.lock().unwrap().extend(result.is_ok().then_some(body));
        ready(result)
    });
    let bill = WithPolicies::new(Arc::clone(&handler)).circuit_breaker(breaker.clone());
    let router = Router::new().route("bill", bill).route("mail", handler);
    let _consumer = QueueConsumer::new(workload.queue.source(), router).start().unwrap();
    let publish = |kind: &str, body| workload.queue.publish(Message::json(&body).unwrap().with_kind(kind));
    for _ in 0..50 {
        ["bad", "earlier"].into_iter().for_each(|body| publish("bill", body));
    }
    (0..5).for_each(|_| publish("bill", "bad"));
    workload.clock.advance(5 * MINUTE).await;
    assert_eq!(breaker.state(), CircuitState::Open);

    handled.lock().unwrap().clear();
    publish("bill", "a bill");
    publish("mail", "a mail");
    workload.clock.until_idle().await;
    assert!(handled.lock().unwrap().contains(&"a mail".to_owned()));
    workload.clock.advance(MINUTE).await;
    assert_eq!((handled.lock().unwrap().len(), breaker.state()), (2, CircuitState::Closed));
}
