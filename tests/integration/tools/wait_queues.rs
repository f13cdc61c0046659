//! Repairs of a RabbitMQ queue, whose delayed messages are in further queues.

use std::time::Duration;

use lapin::types::{AMQPValue, FieldTable};
use windlass::source::Nack;

use crate::program::Program;
use crate::sites::{Site, numbered};
use crate::support::rabbit::{QueueType, Raw};
use crate::support::receive;
use crate::web::Web;

const HOUR: Duration = Duration::from_secs(3_600);

async fn with_40_delayed() -> Site {
    let site = Site::rabbitmq().await;
    site.broker.create_queue("orders").await.unwrap();
    for number in 0..40 {
        site.broker.publish_after("orders", "{}", HOUR * (1 + number % 2)).await.unwrap();
    }
    site
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deletion_asks_about_all_messages_and_leaves_no_wait_queue() {
    let site = with_40_delayed().await;
    let raw = Raw::connect(&site.url).await;
    raw.declare("orders.wait.5", QueueType::Classic, FieldTable::default()).await;
    site.fill("orders", numbered(8)).await;
    let source = site.broker.source("orders").await.unwrap();
    let mut held = Vec::new();
    for _ in 0..8 {
        held.push(receive(&source).await);
    }
    site.status_until("orders", "they are reported", |status| status["in_flight"] == 8).await;

    let plain = Program::new(&site.url);
    plain.run("delete orders").await.expect(4, &["with an unknown number of messages?"]);
    assert_eq!(plain.json("delete orders --dry-run").await["accuracy"], "unknown");
    let web = Web::of_program(&site.program, "dashboard orders").await;
    web.until("overview", "orders").await;
    web.until(&web.plan("plan-delete-queue?name=orders").await, "Delete the queue with about 48 messages")
        .await;
    site.program
        .feed("delete orders", "y\n")
        .await
        .expect(0, &["with about 48 messages?", "in flight: about 8"]);
    let left = site.on_call().await.list_queues().await.unwrap();
    assert_eq!(Vec::from_iter(left.iter().map(|queue| &queue.name)), ["orders.dlq", "orders.wait.5"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_run_now_with_their_attempts_and_are_emptied() {
    let site = with_40_delayed().await;
    site.fill("orders", numbered(1)).await;
    let source = site.broker.source("orders").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry_after(3 * HOUR, "failed")).await.unwrap();

    assert_eq!(
        Program::new(&site.url).json("messages run-now orders --limit 1 --yes").await["made_ready"],
        1
    );
    assert_eq!(site.program.json("messages run-now orders --limit 10 --yes").await["made_ready"], 10);
    for attempt in [2].into_iter().chain([1; 10]) {
        let delivery = receive(&source).await;
        assert_eq!((delivery.message.attempt(), delivery.message.unsettled_deliveries()), (attempt, 0));
        source.ack(delivery.receipt).await.unwrap();
    }
    source.close().await.unwrap();

    site.broker.create_queue("other").await.unwrap();
    site.program.run("move orders other").await.expect(4, &["30 left in the source queue"]);
    site.program.feed("empty orders", "y\n").await.expect(0, &["delete 30 messages?"]);
    assert_eq!(site.program.json("empty orders --dry-run").await["found"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_wait_queues_of_a_deleted_queue_are_listed() {
    let site = with_40_delayed().await;
    let raw = Raw::connect(&site.url).await;
    raw.channel().await.queue_delete("orders".into(), Default::default()).await.unwrap();
    site.program
        .run("status --interval 0s")
        .await
        .expect(0, &["orders.wait.v2.3600s", "orders.wait.v2.4096s"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_messages_in_a_wait_queue_of_format_6_are_counted_and_deleted_with_their_queue() {
    let site = with_40_delayed().await;
    let (raw, mut arguments) = (Raw::connect(&site.url).await, FieldTable::default());
    arguments.insert("x-message-ttl".into(), AMQPValue::LongLongInt(3_600_000));
    arguments.insert("x-dead-letter-exchange".into(), AMQPValue::LongString("".into()));
    arguments.insert("x-dead-letter-routing-key".into(), AMQPValue::LongString("orders".into()));
    raw.declare("orders.wait.3600000", QueueType::Quorum, arguments).await;
    assert!(raw.publish("orders.wait.3600000", "old", b"{}").await);

    assert_eq!(site.program.json("empty orders --dry-run").await["found"], 41);
    site.program.run("delete orders --yes").await.expect(0, &[]);
    assert_eq!(raw.count("orders.wait.3600000").await, None);
}
