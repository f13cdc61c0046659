//! Mixed traffic: failing records, busy keys, large values, and records that kill the process.

use std::sync::atomic::{AtomicU32, Ordering};

use futures::future::try_join_all;
use windlass::source::Nack;
use windlass::{Broker, Context, HandlerError, Message, QueueConsumer, Router, kafka};

use crate::support::crashes::{self, FIRST, SPREAD};
use crate::support::handler_cases::handler_tests;
use crate::support::kafka::Kafka;
use crate::support::mixed_cases::mixed_tests;
use crate::support::{receive, until};

async fn connect() -> Broker {
    static GROUPS: AtomicU32 = AtomicU32::new(0);
    Kafka::shared().await.open(&format!("mixed-{}", GROUPS.fetch_add(1, Ordering::Relaxed))).await
}

mixed_tests! {
    connect(),
    connect();
    slow a_few_failing_messages_do_not_hold_up_later_ones: "slow; see `tests/run long`";
    slow a_thousand_failing_messages_do_not_hold_up_a_healthy_one: "slow; see `tests/run long`";
    slow a_busy_key_keeps_its_order_behind_a_slow_handler: "slow; see `tests/run long`";
    slow a_busy_key_keeps_its_order_across_a_pause: "slow; see `tests/run long`";
    slow a_busy_key_keeps_its_order_across_a_restart: "slow; see `tests/run long`";
    slow large_messages_after_small_ones_are_handled_once: "slow; see `tests/run long`";
    slow a_hundred_failing_messages_do_not_hold_up_a_backlog: "checks the scheduler, which runs on SQLite and RabbitMQ by default";
}

handler_tests! {
    connect(),
    connect();
    skip a_loop_keeps_the_leases_of_its_deliveries: "no leases";
    slow long_retries_outlast_an_outage_a_deploy_and_a_broken_replica: "each start and stop waits for a rebalance; see `tests/run long`";
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "started by the tests of killers"]
async fn child_that_aborts() {
    crashes::consume_as_child(async |url| windlass::open(url).await.unwrap()).await;
}

/// A topic in which some records kill the process.
struct Killers {
    broker: Broker,
    url: String,
    queue: &'static str,
    ids: Vec<String>,
}

impl Killers {
    /// Publishes a record for each id, with 5 keys in turn.
    async fn publish(queue: &'static str, partitions: i32, ids: Vec<String>) -> Self {
        let server = Kafka::shared().await;
        server.create_topic(queue, partitions, &[]).await;
        // The test fails if a restart has to wait for the end of a session.
        let url = format!("{}&group.instance.id=only&session.timeout.ms=300000", server.url(queue));
        let broker = windlass::open(&url).await.unwrap();
        broker.create_queue(queue).await.unwrap();
        let messages = ids.iter().zip(["a", "b", "c", "d", "e"].into_iter().cycle());
        let messages =
            messages.map(|(id, key)| Message::new("").with_id(id.clone()).with_header(kafka::KEY, key));
        try_join_all(messages.map(|message| broker.publish(queue, message))).await.unwrap();
        Self { broker, url, queue, ids }
    }

    async fn check(&self, key: Option<&str>) {
        crashes::check_published(&self.broker, &self.url, self.queue, &self.ids, key).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killer_among_healthy_records_is_dead_lettered_once() {
    Killers::publish("killer", 1, crashes::ids(&[3])).await.check(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn killers_in_several_partitions_are_dead_lettered_once() {
    Killers::publish("killers-partitions", 4, crashes::ids(&FIRST)).await.check(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn killers_with_ordered_keys_are_dead_lettered_once() {
    Killers::publish("killers-ordered", 2, crashes::ids(&SPREAD)).await.check(Some(kafka::KEY)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn a_killer_behind_thousands_of_fast_records_is_dead_lettered_once() {
    let mut ids: Vec<_> = (0..10_000).map(|number| format!("fast-{number}")).collect();
    ids.insert(8_000, "killer".into());
    Killers::publish("killer-behind", 1, ids).await.check(None).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn killers_among_retries_are_dead_lettered_once() {
    let killers = Killers::publish("killers-retried", 1, crashes::ids(&[3, 11])).await;
    let (source, mut receipts) = (killers.broker.source(killers.queue).await.unwrap(), Vec::new());
    // The other records stay in the first topic.
    for _ in 0..15 {
        receipts.push(receive(&source).await.receipt);
    }
    try_join_all(receipts.into_iter().map(|receipt| source.nack(receipt, Nack::retry("test"))))
        .await
        .unwrap();
    source.close().await.unwrap();
    killers.check(None).await;
}

#[tokio::test]
async fn a_loop_that_ends_at_a_record_keeps_the_order_of_its_partition() {
    let server = Kafka::shared().await;
    server.create_topic("exits", 1, &[]).await;
    crate::support::exits::check_keeps_order(&server.url("exits"), "exits").await;
}

#[tokio::test]
async fn a_loop_that_ends_main_with_break_repeats_no_message() {
    let server = Kafka::shared().await;
    crate::support::exits::check_break_repeats_nothing(&server.url("breaks")).await;
}

/// A partition fills only its part of the prefetch. The failing messages alone would take 200 s at 50 calls a second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow; see `tests/run long`"]
async fn the_keys_of_a_failing_route_do_not_hold_up_their_partition() {
    let server = Kafka::shared().await;
    server.create_topic("routes", 2, &[]).await;
    let broker = server.open("routes").await;
    broker.create_queue("routes").await.unwrap();
    for _ in 0..10 {
        let messages = ["down", "up"].repeat(1_000).into_iter().map(|kind| Message::new("1").with_kind(kind));
        let messages = messages.map(|message| message.with_header(kafka::KEY, "one partition"));
        try_join_all(messages.map(|message| broker.publish("routes", message))).await.unwrap();
    }
    let router = Router::new()
        .route("down", async |_: u8, _: Context| Err::<(), _>(HandlerError::failed("down")))
        .route("up", async |_: u8, _: Context| Ok::<_, HandlerError>(()));
    let consumer = QueueConsumer::new(broker.source("routes").await.unwrap(), router);
    let consumer =
        consumer.max_concurrent(16).max_per_key(1, |message| Some(message.id().to_owned())).start().unwrap();
    until("the healthy messages are handled", async || consumer.stats().acked == 10_000).await;
    consumer.stop().await;
}
