//! Tests for the brokers that store the attempts of retries in place.

use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use windlass::clock::{Clock, SystemClock};
use windlass::codec::Raw;
use windlass::consumer::RetryPolicy;
use windlass::{Broker, ConsumerHandle, Context, HandlerError, Message, QueueConsumer};

use super::child::{self, Child};
use super::stored::recent;
use super::wait::until;

const HOUR: Duration = Duration::from_hours(1);

/// Runs one release with `ordered_by_key`, until it has made `calls` calls or more. Each message fails three times, and is
/// then dead-lettered. Returns the body and the attempt of each call.
pub async fn run_release(broker: &Broker, queue: &str, calls: usize) -> Vec<(String, u32)> {
    let made = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&made);
    let handle = move |body: Bytes, context: Context| {
        noted.lock().unwrap().push((String::from_utf8_lossy(&body).into_owned(), context.attempt()));
        ready(Err::<(), _>(HandlerError::failed("the account is locked")))
    };
    let consumer = QueueConsumer::with_codec(broker.source(queue).await.unwrap(), Raw, handle);
    let consumer =
        consumer.ordered_by_key().retry_policy(RetryPolicy::delays([Duration::from_millis(200); 2]));
    let report =
        consumer.run(until("the calls are made", async || made.lock().unwrap().len() >= calls)).await;
    assert!(report.unwrap().error.is_none());
    made.lock().unwrap().clone()
}

/// Deploys after each call. The queue must have two messages with the body `a` and one key, and one with `b` and another.
pub async fn check_attempts_continue(broker: &Broker, queue: &str) {
    let mut calls = Vec::new();
    while calls.len() < 9 {
        calls.extend(run_release(broker, queue, if calls.len() < 6 { 2 } else { 1 }).await);
    }
    let of = |body| Vec::from_iter(calls.iter().filter(|call| call.0 == body).map(|call| call.1));
    assert_eq!((of("a"), of("b")), (vec![1, 2, 3, 1, 2, 3], vec![1, 2, 3]), "{queue}");
}

/// The whole test for a broker that stores the attempts in the message.
pub async fn an_ordered_consumer_continues_its_attempts(broker: &Broker) {
    broker.create_queue("resumed").await.unwrap();
    publish_two_keys(broker, "resumed").await;
    check_attempts_continue(broker, "resumed").await;
}

/// Returns an ordered consumer of `orders`, in which the only message has failed once, and waits for an hour.
pub async fn wait_in_place(broker: &Broker) -> ConsumerHandle {
    broker.publish("orders", Message::new("").with_id("order-7")).await.unwrap();
    let handle = async |_: Bytes, _: Context| Err::<(), _>(HandlerError::failed("the account is locked"));
    let consumer = QueueConsumer::with_codec(broker.source("orders").await.unwrap(), Raw, handle);
    let consumer = consumer.ordered_by(|_| Some("a")).retry_policy(RetryPolicy::delays([HOUR]));
    let consumer = consumer.start().unwrap();
    until("the call has failed", async || consumer.stats().retried == 1).await;
    consumer
}

/// Checks the stored time of the retry of [`wait_in_place`].
#[track_caller]
pub fn assert_due_in_an_hour(millis: &str) {
    recent(millis.parse::<u64>().unwrap() / 1_000 - HOUR.as_secs());
}

/// Checks the properties in which that retry is stored.
#[track_caller]
pub fn assert_retry_properties(properties: &str) {
    let time = properties.strip_prefix(r#"{"headers":{"windlass-retry-at":"#).expect(properties);
    assert_due_in_an_hour(time.strip_suffix("}}").expect(properties));
}

/// Publishes the messages for [`check_attempts_continue`].
pub async fn publish_two_keys(broker: &Broker, queue: &str) {
    for key in ["a", "a", "b"] {
        broker.publish(queue, Message::new(key).with_key(key)).await.unwrap();
    }
}

/// Ends a process every 4 s, in turn with a signal and with `kill -9`, while a bad message has retries for 8 s. The five
/// behind it succeed at their last attempt. `child` is a test that calls [`consume_as_child`].
pub async fn check_processes_continue(broker: &Broker, url: &str, queue: &str, child: &str) {
    for number in 0..6 {
        broker.publish(queue, Message::new(number.to_string()).with_key("a")).await.unwrap();
    }
    let mut calls = Vec::new();
    for release in 1.. {
        let mut process = Child::start(child, &[url, queue]);
        let mut lines = Vec::from_iter(process.receive().await);
        SystemClock.sleep(Duration::from_secs(4)).await;
        if release % 2 == 0 {
            process.kill().await
        } else {
            assert!(process.stop().await.success())
        }
        while let Some(line) = process.receive().await {
            lines.push(line);
        }
        let parse = |(number, attempt): (&str, &str)| (number.parse().unwrap(), attempt.parse().unwrap());
        calls.extend(lines.iter().filter_map(|line| line.split_once(' ')).map(parse));
        assert!(release < 6 || calls.contains(&(1_u32, 1_u32)), "no dead letter after 24 s: {calls:?}");
        assert!(release < 30, "{calls:?}");
        if calls.contains(&(5, 9)) {
            println!("{queue}: {} calls in {release} releases: {calls:?}", calls.len());
            break;
        }
    }
    // A kill can repeat calls, but must skip none.
    let mut seen = std::collections::HashSet::new();
    calls.retain(|call| seen.insert(*call));
    assert_eq!(
        calls,
        Vec::from_iter((0..6).flat_map(|number| (1..=9).map(move |attempt| (number, attempt))))
    );
}

pub async fn consume_as_child() {
    let [url, queue] = <[String; 2]>::try_from(child::arguments()).unwrap();
    let broker = windlass::open(&url).await.unwrap();
    let handle = async |number: u32, context: Context| {
        child::send(&format!("{number} {}", context.attempt()));
        if number == 0 || context.attempt() < 9 { Err(HandlerError::failed("locked")) } else { Ok(()) }
    };
    let consumer = QueueConsumer::new(broker.source(&queue).await.unwrap(), handle);
    let consumer = consumer.retry_policy(RetryPolicy::delays([Duration::from_secs(1); 8]));
    consumer.run(child::stop_signal()).await.unwrap();
}
