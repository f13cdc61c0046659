//! Requests and their replies.

use std::time::Duration;

use futures::future::join_all;
use tokio::task::JoinHandle;
use windlass::clock::ControlledClock;
use windlass::memory::{MemoryBroker, MemoryQueue, Operation};
use windlass::{Broker, Context, Error, ErrorKind, Message, QueueConsumer, Result};

use crate::support::{Logs, bounded, log_to, receive};

const MINUTE: Duration = Duration::from_mins(1);

fn set_up() -> (ControlledClock, Broker, MemoryQueue) {
    let clock = ControlledClock::new().wait_for_handlers();
    let memory = MemoryBroker::with_clock(clock.clone());
    (clock, memory.broker(), memory.queue("squares"))
}

fn call(broker: &Broker, request: impl Into<Message>) -> JoinHandle<Result<Message>> {
    let (broker, request) = (broker.clone(), request.into());
    tokio::spawn(async move { broker.request("squares", request, MINUTE).await })
}

async fn outcome(call: JoinHandle<Result<Message>>) -> Result<Message> {
    bounded("the call ends", call).await.unwrap()
}

async fn square(number: u64, context: Context) -> Result<()> {
    context.reply(Message::json(&number.pow(2))?).await
}

#[tokio::test]
async fn each_of_thousands_of_calls_gets_its_own_reply() {
    let (_, broker, squares) = set_up();
    let calls = Vec::from_iter((0..3_000_u64).map(|number| call(&broker, number.to_string())));
    squares.until(|queue| queue.stats().ready == 3_000).await.unwrap();

    let _worker = QueueConsumer::new(squares.source(), square).max_concurrent(16).start().unwrap();
    for (number, reply) in (0_u64..).zip(join_all(calls.into_iter().map(outcome)).await) {
        assert_eq!(reply.unwrap().payload::<u64>().unwrap(), number * number);
    }
}

#[tokio::test]
async fn a_call_times_out_on_the_clock_and_its_late_reply_reaches_no_other() {
    let (clock, broker, squares) = set_up();
    let (source, same) = (squares.source(), Message::new("").with_correlation_id("order-7"));
    let first = call(&broker, same.clone());
    let late = receive(&source).await.message;
    clock.advance(MINUTE - Duration::from_millis(1)).await;
    assert!(!first.is_finished());
    clock.advance(Duration::from_millis(1)).await;
    let error = outcome(first).await.unwrap_err();
    assert!(error.kind() == ErrorKind::Timeout && error.to_string().contains("squares"), "{error}");

    let second = call(&broker, same);
    let current = receive(&source).await.message;
    assert_eq!(Context::new(current.clone(), Default::default()).correlation_id(), "order-7");
    for (request, reply) in [(&late, "late"), (&current, "first"), (&current, "repeated")] {
        broker.reply(request, reply).await.unwrap();
    }
    assert_eq!(outcome(second).await.unwrap().body(), "first");
}

#[tokio::test]
async fn a_reply_without_a_correlation_id_ends_no_call_and_is_explained_once() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (_, broker, squares) = set_up();
    let call = call(&broker, "2");
    let request = receive(&squares.source()).await.message;
    for _ in 0..2 {
        broker.publish(request.reply_to().unwrap(), "anonymous").await.unwrap();
    }
    broker.reply(&request, "4").await.unwrap();
    assert_eq!(outcome(call).await.unwrap().body(), "4");
    assert_eq!(logs.count("a reply has no correlation id"), 1);
}

#[tokio::test]
async fn a_handler_that_waits_for_a_reply_lets_the_clock_move() {
    let clock = ControlledClock::new().wait_for_handlers();
    let memory = MemoryBroker::with_clock(clock.clone());
    let (broker, orders, _unserved) = (memory.broker(), memory.queue("orders"), memory.queue("squares"));
    orders.publish("7");
    let ask = move |_: u64, _: Context| {
        let broker = broker.clone();
        async move {
            let error = broker.request("squares", "7", MINUTE).await.unwrap_err();
            if error.kind() == ErrorKind::Timeout { Ok(()) } else { Err(error) }
        }
    };
    let _consumer = QueueConsumer::new(orders.source(), ask).start().unwrap();
    bounded("the clock moves", clock.advance(MINUTE)).await;
    assert_eq!(orders.acked(), 1);
}

#[tokio::test]
async fn a_lost_or_closed_connection_fails_the_calls_at_once() {
    let (_, broker, squares) = set_up();
    let cut = call(&broker, "1");
    squares.until(|queue| queue.stats().ready == 1).await.unwrap();
    squares.cut_connections();
    assert_eq!(outcome(cut).await.unwrap_err().kind(), ErrorKind::Unconfirmed);

    let closed = call(&broker, "2");
    squares.until(|queue| queue.stats().ready == 2).await.unwrap();
    broker.close().await.unwrap();
    assert_eq!(outcome(closed).await.unwrap_err().kind(), ErrorKind::Closed);
}

#[tokio::test]
async fn a_request_through_an_exchange_gets_a_reply_or_names_what_is_missing() {
    let (_, broker, _) = set_up();
    broker.bind("squares", "maths", "square.*").await.unwrap();
    let _worker = QueueConsumer::new(broker.source("squares").await.unwrap(), square).start().unwrap();
    assert_eq!(broker.request_to("maths", "square.small", "3", MINUTE).await.unwrap().body(), "9");

    for (error, kind, name) in [
        (broker.request_to("maths", "cube", "3", MINUTE).await, ErrorKind::Unroutable, "cube"),
        (broker.request_to("physics", "square", "3", MINUTE).await, ErrorKind::NotFound, "physics"),
        (broker.request("cubes", "3", MINUTE).await, ErrorKind::Unroutable, "cubes"),
    ] {
        let error = error.unwrap_err();
        assert!(error.kind() == kind && error.to_string().contains(name), "{error}");
    }
}

#[tokio::test]
async fn a_retried_request_is_still_answered() {
    let (clock, broker, squares) = set_up();
    let flaky = async |number: u64, context: Context| match context.attempt() {
        1 => Err(Error::new(ErrorKind::Other, "square")),
        _ => square(number, context).await,
    };
    let _worker = QueueConsumer::new(squares.source(), flaky).start().unwrap();
    let call = call(&broker, "4");
    clock.advance(MINUTE / 2).await;
    assert_eq!(outcome(call).await.unwrap().body(), "16");
}

#[tokio::test]
async fn a_message_without_a_caller_is_acked() {
    let (_, _, squares) = set_up();
    squares.publish("4");
    let _worker = QueueConsumer::new(squares.source(), square).start().unwrap();
    squares.until(|queue| queue.acked() == 1).await.unwrap();
}

#[tokio::test]
async fn a_request_that_is_refused_returns_that_error() {
    let (_, broker, squares) = set_up();
    squares.fail_next(Operation::Publish, Error::new(ErrorKind::Refused, "publish"));
    assert_eq!(outcome(call(&broker, "4")).await.unwrap_err().kind(), ErrorKind::Refused);
}

#[tokio::test]
async fn only_rabbitmq_over_its_first_protocol_has_requests() {
    for like in ["amqp10", "bullmq", "kafka", "nats", "postgres", "redis", "sqlite", "sqs"] {
        let broker = MemoryBroker::new().like(like).unwrap().broker();
        let error = broker.request("squares", "4", MINUTE).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Unsupported && error.to_string().contains("amqp://"), "{error}");
    }
}

#[tokio::test]
async fn a_reply_reaches_each_address_of_spring_and_a_queue_with_that_name_comes_first() {
    let broker = MemoryBroker::new().like("rabbitmq").unwrap().broker();
    for (queue, key) in [("shop", "shop"), ("nested", "eu/shop"), ("keyless", ""), ("replies/own", "unused")]
    {
        broker.create_queue(queue).await.unwrap();
        broker.bind(queue, "replies", key).await.unwrap();
    }
    broker.bind("shop", "replies", "own").await.unwrap();
    for (address, expected) in [
        ("replies/shop", Some("shop")),
        ("replies/eu/shop", Some("nested")),
        ("replies/", Some("keyless")),
        ("/shop", Some("shop")),
        ("direct://replies/shop", Some("shop")),
        ("direct:///shop", Some("shop")),
        ("replies/own", Some("replies/own")),
        ("/replies/own", Some("replies/own")),
        ("replies/gone", None),
        ("gone/shop", None),
        ("/gone", None),
        ("/", None),
    ] {
        broker.reply(&Message::new("").with_reply_to(address), "4").await.unwrap();
        for queue in ["shop", "nested", "keyless", "replies/own"] {
            let replies = broker.browse(queue, 1_000).await.unwrap().len();
            assert_eq!(replies, usize::from(expected == Some(queue)), "{address} in {queue}");
        }
        if let Some(queue) = expected {
            let source = broker.source(queue).await.unwrap();
            source.ack(receive(&source).await.receipt).await.unwrap();
        }
    }
}
