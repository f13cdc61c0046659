//! The memory broker in place of a named broker. The tests of each broker compare it with its imitation.

use std::time::Duration;

use windlass::clock::ControlledClock;
use windlass::dead_letters::DeadLetters;
use windlass::memory::{MemoryBroker, MemoryQueue};
use windlass::source::{DeadLetter, Nack, SourceOptions};
use windlass::{ConsumerHandle, Context, ErrorKind, HandlerError, Message, QueueConsumer, Result};

use crate::support::{receive, short_retries};

const BROKERS: [&str; 9] =
    ["rabbitmq", "amqp10", "kafka", "nats", "postgres", "sqlite", "redis", "bullmq", "sqs"];

fn like(name: &str) -> MemoryBroker {
    MemoryBroker::new().like(name).unwrap()
}

fn group(name: &str) -> SourceOptions {
    SourceOptions::default().with_group(name)
}

#[track_caller]
fn assert_error<T>(result: Result<T>, kind: ErrorKind, text: &str) {
    let error = result.err().expect("an error");
    assert!(error.kind() == kind && error.to_string().contains(text), "{error}");
}

#[tokio::test]
async fn each_imitation_has_the_abilities_of_its_broker() {
    let mut table = String::new();
    for name in BROKERS {
        let broker = windlass::open(&format!("memory:?like={name}")).await.unwrap();
        broker.create_queue("orders").await.unwrap();
        let abilities = [
            ("bind", broker.bind("orders", "events", "#").await),
            ("topics", broker.broadcast("news", "").await),
            ("claims", broker.claim("mine").await.map(drop)),
            ("delays", broker.publish_after("orders", "", Duration::from_secs(1)).await),
            ("list", broker.list_queues().await.map(drop)),
            ("groups", broker.source_with("orders", &group("windlass")).await.map(drop)),
        ];
        table += name;
        for (ability, result) in abilities {
            match result {
                Ok(()) => table += &format!(" {ability}"),
                Err(error) => assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}"),
            }
        }
        table += "\n";
    }
    let expected = "rabbitmq bind topics claims delays\n\
                    amqp10 bind topics claims\n\
                    kafka list groups\n\
                    nats topics claims delays list groups\n\
                    postgres topics claims delays list\n\
                    sqlite topics claims delays list\n\
                    redis topics claims delays list groups\n\
                    bullmq delays list\n\
                    sqs delays list\n";
    assert_eq!(table, expected);
}

#[tokio::test]
async fn a_broker_is_named_by_any_scheme_or_url() {
    let schemes = "amqp amqps amqps10 postgresql rediss valkey valkeys redis+sentinel rediss+sentinel bullmqs \
                   bullmq+sentinel bullmqs+sentinel tls memory: sqs: SQS://eu-west-1 sqlite://queue.db";
    schemes.split(' ').for_each(|scheme| drop(like(scheme)));
    let error = MemoryBroker::new().like("user:secret@host").unwrap_err().to_string();
    assert!(error.contains("`postgres`") && !error.contains("user") && !error.contains("secret"), "{error}");
    assert_error(windlass::open("memory:?like=").await, ErrorKind::Invalid, "unknown broker");
}

#[test]
fn a_broker_in_use_cannot_start_to_imitate() {
    let (with_queue, with_clone) = (MemoryBroker::new(), MemoryBroker::new());
    with_queue.queue("orders");
    assert_error(with_queue.like("sqs"), ErrorKind::Invalid, "right after `new`");
    assert_error(with_clone.clone().like("sqs"), ErrorKind::Invalid, "right after `new`");
}

#[tokio::test]
async fn names_that_the_broker_refuses_are_refused() {
    let (unicode, stars, long) = ("ä".repeat(51), "*".repeat(84), "a".repeat(77));
    for (name, queue) in [
        ("rabbitmq", &*unicode),
        ("amqp10", "amq.orders"),
        ("kafka", "my orders"),
        ("nats", &stars),
        ("bullmq", "eu:orders"),
        ("sqs", "eu.orders"),
        ("sqs", "orders-dlq"),
        ("sqs", &long),
    ] {
        assert_error(like(name).broker().create_queue(queue).await, ErrorKind::Invalid, "");
        like("postgres").broker().create_queue(queue).await.unwrap();
    }
    let memory = like("sqs");
    memory.queue("eu.orders");
    assert_error(memory.broker().source("eu.orders").await, ErrorKind::Invalid, "invalid SQS queue name");
    assert_error(
        memory.broker().publish("eu.orders", "").await,
        ErrorKind::Invalid,
        "invalid SQS queue name",
    );
    memory.queue("arn:aws:sqs:eu-west-1:7:orders.fifo");
    memory.broker().source("arn:aws:sqs:eu-west-1:7:orders.fifo").await.unwrap();
}

#[tokio::test]
async fn the_limits_of_sqs_apply() {
    let broker = like("sqs").broker();
    broker.create_queues(["orders", "orders.fifo"]).await.unwrap();
    let delay = |queue, seconds| broker.publish_after(queue, "", Duration::from_secs(seconds));
    delay("orders", 900).await.unwrap();
    delay("orders.fifo", 0).await.unwrap();
    assert_error(delay("orders", 901).await, ErrorKind::Invalid, "15 minutes");
    assert_error(delay("orders.fifo", 1).await, ErrorKind::Unsupported, "FIFO");
    let text = Message::new(vec![b'a'; 900_000]);
    broker.publish("orders", text.clone()).await.unwrap();
    for message in [text.with_header("note", "a".repeat(200_000)), Message::new(vec![0xff; 900_000])] {
        assert_error(broker.publish("orders", message).await, ErrorKind::Invalid, "too large");
    }
}

#[tokio::test]
async fn each_delivery_is_an_attempt_only_like_nats_and_sqs() {
    for (name, expected) in [("nats", [1, 2, 2, 3, 4]), ("sqs", [1, 2, 2, 3, 4]), ("redis", [1, 1, 1, 1, 2])]
    {
        let clock = ControlledClock::new();
        let orders = MemoryBroker::with_clock(clock.clone()).like(name).unwrap().queue("orders");
        orders.publish("");
        let (source, mut attempts, minute) = (orders.source(), Vec::new(), Duration::from_secs(60));
        let postpone = Nack::requeue_after(minute, "test");
        // Without a nack, the lease ends. The source itself leaves out a postponement.
        for nack in [Some(Nack::requeue_now("test")), Some(postpone), None, Some(Nack::retry("test")), None] {
            let delivery = receive(&source).await;
            attempts.push(delivery.message.attempt());
            let waits = !matches!(nack, Some(Nack::RequeueNow { .. } | Nack::Retry { .. }));
            if let Some(nack) = nack {
                source.nack(delivery.receipt, nack).await.unwrap();
            }
            if waits {
                clock.advance(minute).await;
            }
        }
        assert_eq!(attempts, expected, "{name}");
    }
}

#[tokio::test]
async fn a_slow_failing_handler_is_retried_dead_lettered_and_redriven_in_each_imitation() {
    async fn fail(_: bytes::Bytes, context: Context) -> std::result::Result<(), HandlerError> {
        context.clock().sleep(Duration::from_secs(100)).await;
        Err(HandlerError::failed("no stock"))
    }
    for name in BROKERS {
        let clock = ControlledClock::new();
        let memory = MemoryBroker::with_clock(clock.clone()).like(name).unwrap();
        let (orders, broker) = (memory.queue("orders"), memory.broker());
        orders.publish("");
        let source = broker.source("orders").await.unwrap();
        let consumer = QueueConsumer::with_codec(source, windlass::codec::Raw, fail)
            .retry_policy(short_retries())
            .start()
            .unwrap();
        clock.advance(Duration::from_secs(420)).await;
        assert_eq!(DeadLetter::of(&orders.dead_letters()[0]).unwrap().attempts, 4, "{name}");
        consumer.stop().await;
        assert_eq!(DeadLetters::new(&broker, "orders").redrive().await.unwrap().done, 1, "{name}");
        assert_eq!(orders.messages()[0].attempt(), 1, "{name}");
    }
}

#[tokio::test]
async fn the_url_sets_the_lease_of_an_imitation() {
    for (url, lease) in [("like=sqs", Some(60)), ("like=sqs&lease_ms=5000", Some(5)), ("lease_ms=5000", None)]
    {
        let broker = windlass::open(&format!("memory:?{url}")).await.unwrap();
        broker.create_queue("orders").await.unwrap();
        assert_eq!(
            broker.source("orders").await.unwrap().capabilities().lease,
            lease.map(Duration::from_secs)
        );
    }
}

#[tokio::test]
async fn limits_for_dead_letters_are_refused_unless_the_broker_has_them() {
    for name in BROKERS {
        let opened = windlass::open(&format!("memory:?like={name}&dead_letter_max_messages=9")).await;
        match name {
            "postgres" | "sqlite" | "redis" => drop(opened.unwrap()),
            _ => assert_error(opened, ErrorKind::Invalid, "`dead_letter_max_messages` works only on"),
        }
    }
}

#[tokio::test]
async fn a_second_group_is_refused_instead_of_sharing_the_messages() {
    for name in ["kafka", "nats", "redis"] {
        let memory = like(name);
        let (broker, _) = (memory.broker(), memory.queue("orders"));
        for _ in 0..2 {
            broker.source_with("orders", &group("billing")).await.unwrap();
        }
        assert_error(broker.source("orders").await, ErrorKind::Unsupported, "its own `MemoryBroker`");
    }
}

#[tokio::test]
async fn only_an_existing_stream_of_nats_has_groups_and_subjects() {
    let memory = like("nats");
    let (broker, existing) = (memory.broker(), memory.queue("ORDERS"));
    broker.create_queues(["own", "ORDERS"]).await.unwrap();
    assert_error(broker.source_with("own", &group("billing")).await, ErrorKind::NotFound, "`group`");
    assert_error(broker.publish_to("own", "orders.paid", "").await, ErrorKind::NotFound, "subject");
    assert_error(broker.publish_to("ORDERS", "orders.*", "").await, ErrorKind::Invalid, "wildcards");
    assert_error(broker.source_with("ORDERS", &group("a.b")).await, ErrorKind::Invalid, "`group`");
    broker.publish_to("ORDERS", "orders.paid", "").await.unwrap();
    assert_eq!(existing.messages()[0].route().unwrap().key, "orders.paid");
}

#[tokio::test]
async fn dead_letters_go_to_another_broker_only_like_kafka() {
    let (kafka, other) = (like("kafka"), like("postgres"));
    let (orders, options) =
        (kafka.queue("orders"), SourceOptions::default().with_dead_letter_broker(&other.broker()));
    assert_error(kafka.broker().source_with("orders", &options).await, ErrorKind::NotFound, "orders.dlq");
    let theirs = other.queue("orders");
    assert_error(
        other.broker().source_with("orders", &options).await,
        ErrorKind::Unsupported,
        "dead_letter_broker",
    );

    orders.publish("lamp");
    let source = kafka.broker().source_with("orders", &options).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("no_stock")).await.unwrap();
    assert_eq!(DeadLetter::of(&theirs.dead_letters()[0]).unwrap().cause.to_string(), "no_stock");
    assert!(orders.dead_letters().is_empty() && orders.in_flight().is_empty());
}

#[tokio::test]
async fn the_dead_letters_of_bullmq_have_no_queue_of_their_own() {
    let broker = like("bullmq").broker();
    broker.create_queues(["orders", "failed"]).await.unwrap();
    let chosen = SourceOptions::default().with_dead_letter_queue("failed");
    assert_error(broker.source_with("orders", &chosen).await, ErrorKind::Unsupported, "dead_letter_queue");
    assert_error(broker.publish("orders.dlq", "").await, ErrorKind::Unsupported, "failed jobs");
}

/// Starts three consumers, of which the first fails at once.
fn replicas(queue: &MemoryQueue) -> [ConsumerHandle; 3] {
    [true, false, false].map(|is_broken| {
        let handler = move |_: u32, _: Context| async move {
            if is_broken { Err(HandlerError::failed("broken")) } else { Ok(()) }
        };
        QueueConsumer::new(queue.source(), handler).max_concurrent(4).start().unwrap()
    })
}

fn calls(replica: &ConsumerHandle) -> u64 {
    let stats = replica.stats();
    stats.acked + stats.retried + stats.dead_lettered + stats.requeued
}

#[tokio::test]
async fn waiting_consumers_take_turns() {
    for name in BROKERS {
        let clock = ControlledClock::new();
        let queue = MemoryBroker::with_clock(clock.clone()).like(name).unwrap().queue("orders");
        let replicas = replicas(&queue);
        for order in 0..9 {
            clock.advance(Duration::from_millis(100)).await;
            queue.publish(order.to_string());
        }
        clock.until_idle().await;
        assert_eq!(replicas.each_ref().map(calls), [3, 3, 3], "{name}");
        assert_eq!(queue.acked(), 6, "{name}");
    }
}

#[tokio::test]
async fn waiting_consumers_share_a_burst_and_skip_a_paused_one() {
    let clock = ControlledClock::new();
    let queue = MemoryBroker::with_clock(clock.clone()).like("rabbitmq").unwrap().queue("orders");
    let replicas = replicas(&queue);
    clock.until_idle().await;
    replicas[0].pause().await;
    (0..2).for_each(|order| queue.publish(order.to_string()));
    clock.until_idle().await;
    assert_eq!(replicas.each_ref().map(calls), [0, 1, 1]);
}
