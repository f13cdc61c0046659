//! The dead-letter queues and exchanges of other programs.

use lapin::BasicProperties;
use serde_json::json;
use windlass::ErrorKind;
use windlass::clock::{Clock, SystemClock};
use windlass::dead_letters::DeadLetters;
use windlass::message::Route;
use windlass::source::{DeadLetter, Nack, SourceOptions};

use crate::foreign::{Foreign, assert_fails, one_warning, redrive_one, reject_next, text};
use crate::support::rabbit::limits::{exceed_delivery_limit, limit_all_queues};
use crate::support::{Logs, log_to, receive};

fn chosen(queue: &str) -> SourceOptions {
    SourceOptions::default().with_dead_letter_queue(queue)
}

fn native() -> SourceOptions {
    SourceOptions::default().with_native_dead_letters(true)
}

#[tokio::test]
async fn a_message_that_the_broker_dead_lettered_is_listed_and_redriven() {
    let (foreign, broker) = Foreign::connect().await;
    foreign.quorum("expired.dlq", &[]).await;
    foreign.fanout("expired-out", &["expired.dlq"]).await;
    let arguments =
        [("x-dead-letter-exchange", text("expired-out")), ("x-dead-letter-routing-key", text("dead"))];
    foreign.quorum("expired", &arguments).await;
    foreign.fanout("expired-in", &["expired"]).await;
    foreign
        .publish_to("expired-in", "order.paid", BasicProperties::default().with_expiration("1".into()))
        .await;

    let record = DeadLetter::of(&redrive_one(&broker, "expired", &SourceOptions::default()).await).unwrap();
    assert_eq!((record.cause.code(), &*record.queue), ("expired", "expired"));
    assert!(SystemClock.wall().duration_since(record.at).unwrap().as_secs() < 600);
    let message = receive(&broker.source("expired").await.unwrap()).await.message;
    assert_eq!(
        (message.route(), DeadLetter::of(&message)),
        (Some(&Route::new("expired-in", "order.paid")), None)
    );
}

#[tokio::test]
async fn queues_share_a_dead_letter_queue_of_any_name_and_type() {
    let ((foreign, broker), options) = (Foreign::connect().await, chosen("parking"));
    foreign.quorum("parks-1", &[]).await;
    broker.create_queue("parks-2").await.unwrap();
    assert_fails(broker.source_with("parks-1", &options).await, ErrorKind::NotFound, "parking");
    foreign.classic("parking").await;
    for queue in ["parks-1", "parks-2"] {
        foreign.fill(queue, 1).await;
        reject_next(&broker, queue, &options).await;
    }
    redrive_one(&broker, "parks-2", &options).await;
    for (queue, count) in [("parks-2", 1), ("parking", 1), ("parks-1", 0), ("parks-2.dlq", 0)] {
        foreign.until_ready(queue, count).await;
    }
    assert_eq!(foreign.raw.count("parks-1.dlq").await, None);
    assert_fails(
        broker.source_with("parks-1", &options.with_group("a")).await,
        ErrorKind::Unsupported,
        "`group`",
    );
}

#[tokio::test]
async fn native_dead_letters_keep_their_cause_and_need_only_read() {
    let (foreign, broker) = Foreign::connect().await;
    let reader = foreign.user("native-reader", ["", "", "^native-.$"]).await;
    foreign.classic("graves").await;
    foreign.fanout("graves", &["graves"]).await;
    for (queue, exchange, options) in
        [("native-1", "graves", native().with_dead_letter_queue("graves")), ("native-2", "", native())]
    {
        let arguments =
            [("x-dead-letter-exchange", text(exchange)), ("x-dead-letter-routing-key", text("graves"))];
        foreign.quorum(queue, &arguments).await;
        foreign.fill(queue, 1).await;
        reject_next(&reader, queue, &options).await;
        let letter = redrive_one(&broker, queue, &options).await;
        assert_eq!((DeadLetter::of(&letter).unwrap().cause.code(), letter.route()), ("terminal", None));
        foreign.until_ready(queue, 1).await;
        assert_eq!(foreign.raw.count(&format!("{queue}.dlq")).await, None);
    }
    let unknown = DeadLetters::new(&broker, "native-1").options(native()).count().await;
    assert_fails(unknown, ErrorKind::Invalid, "`dead_letter_queue`");
}

#[tokio::test]
async fn native_dead_letters_are_refused_if_the_broker_would_drop_them() {
    let (foreign, broker) = Foreign::connect().await;
    let (exchange, key) = ("x-dead-letter-exchange", "x-dead-letter-routing-key");
    for (queue, arguments, kind, part) in [
        ("drops-1", vec![], ErrorKind::Invalid, exchange),
        ("drops-2", vec![(exchange, text("gone"))], ErrorKind::NotFound, "exchange \"gone\""),
        ("drops-3", vec![(exchange, text("")), (key, text("gone"))], ErrorKind::NotFound, "queue \"gone\""),
        ("drops-4", vec![(exchange, text(""))], ErrorKind::Invalid, exchange),
    ] {
        foreign.quorum(queue, &arguments).await;
        assert_fails(broker.source_with(queue, &native()).await, kind, part);
    }
    // The exchange of a policy is not visible, so the named queue gets a copy.
    foreign.classic("drops-none").await;
    foreign.fill("drops-1", 1).await;
    reject_next(&broker, "drops-1", &native().with_dead_letter_queue("drops-none")).await;
    foreign.until_ready("drops-none", 1).await;
}

#[tokio::test]
async fn the_first_dead_letter_creates_the_default_queue() {
    let ((foreign, broker), logs) = (Foreign::connect().await, Logs::default());
    let _guard = log_to(logs.clone());
    foreign.quorum("bare", &[]).await;
    foreign.fill("bare", 1).await;
    let _source = broker.source("bare").await.unwrap();
    one_warning(&logs, "bare.dlq");
    assert_eq!(foreign.raw.count("bare.dlq").await, None);
    reject_next(&broker, "bare", &SourceOptions::default()).await;
    foreign.until_ready("bare.dlq", 1).await;
}

#[tokio::test]
async fn no_dead_letter_is_lost_if_a_policy_ends_at_least_once_and_their_queue_is_missing() {
    let (foreign, broker) = Foreign::connect().await;
    limit_all_queues(foreign.node, "policies", json!({"overflow": "drop-head"})).await;
    broker.create_queue("dropping").await.unwrap();
    foreign.fill("dropping", 10).await;
    broker.delete_queue("dropping.dlq").await.unwrap();
    let source = broker.source("dropping").await.unwrap();
    for _ in 0..2 {
        for _ in 0..5 {
            source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
        }
        foreign.until_ready("dropping.dlq", 5).await;
        broker.delete_queue("dropping.dlq").await.unwrap();
    }
    source.close().await.unwrap();

    // This user cannot create the queue.
    foreign.fill("dropping", 1).await;
    let source =
        foreign.user("dropping-reader", ["", "", "^dropping$"]).await.source("dropping").await.unwrap();
    let refused = source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await;
    assert_fails(refused, ErrorKind::Refused, "dropping.dlq");
}

/// These letters are above the limit of their new queue from the start.
#[tokio::test]
async fn letters_at_the_delivery_limit_outlast_a_listing_and_a_redrive_of_one() {
    let (foreign, broker) = Foreign::connect().await;
    exceed_delivery_limit(foreign.node, &broker, "listed", 20).await;
    let letters = DeadLetters::new(&broker, "listed").cause("delivery_limit");
    assert_eq!(letters.clone().limit(1).list().await.unwrap().len(), 1);
    for _ in 0..2 {
        foreign.until_ready("listed.dlq", 20).await;
        assert_eq!(letters.list().await.unwrap().len(), 20);
    }

    exceed_delivery_limit(foreign.node, &broker, "redriven", 20).await;
    assert_eq!(DeadLetters::new(&broker, "redriven").limit(1).redrive().await.unwrap().done, 1);
    foreign.until_ready("redriven.dlq", 19).await;
}

#[tokio::test]
async fn a_chosen_queue_wins_over_the_queue_that_the_arguments_name() {
    let (foreign, broker) = Foreign::connect().await;
    broker.create_queue("own").await.unwrap();
    foreign.classic("parking").await;
    foreign.fill("own", 1).await;
    reject_next(&broker, "own", &native().with_dead_letter_queue("parking")).await;
    foreign.until_ready("parking", 1).await;
}

#[tokio::test]
async fn a_retry_in_a_classic_dead_letter_queue_waits_in_the_process() {
    let (foreign, broker) = Foreign::connect().await;
    foreign.classic("waits.dlq").await;
    foreign.fill("waits.dlq", 1).await;
    let source = broker.source("waits.dlq").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry("test")).await.unwrap();
    assert_eq!(receive(&source).await.message.attempt(), 2);
}

#[tokio::test]
async fn a_body_that_quotes_the_annotation_of_a_dead_letter_is_unchanged() {
    let ((foreign, broker), body) = (Foreign::connect().await, b"\xa3\x0cx-opt-deaths\xf0");
    foreign.quorum("quoted", &[]).await;
    assert!(foreign.raw.publish("quoted", "a", body).await);
    assert_eq!(&receive(&broker.source("quoted").await.unwrap()).await.message.body()[..], body);
}

#[tokio::test]
async fn limits_in_the_url_are_refused_with_the_fix() {
    let uri = format!("{}?dead_letter_max_messages=5", crate::support::rabbit::Node::shared().await.uri());
    for url in [crate::url(&uri), uri] {
        assert_fails(windlass::open(&url).await, ErrorKind::Invalid, "`admin::Deployment`");
    }
}

/// The broker holds the refused letters in their own queue, which then refuses new messages.
#[tokio::test]
#[ignore = "slow; see `tests/run long`"]
async fn a_length_limit_for_all_queues_drops_no_dead_letter() {
    let (foreign, broker) = Foreign::connect().await;
    limit_all_queues(foreign.node, "policies", json!({"max-length": 100})).await;
    broker.create_queue("orders").await.unwrap();
    let (source, mut confirmed) = (broker.source("orders").await.unwrap(), 0);
    let refusal = loop {
        match broker.publish("orders", "invalid").await {
            Ok(()) => confirmed += 1,
            Err(error) => break error,
        }
        assert!(confirmed < 300, "the queues have no room for so many");
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    };
    assert!(refusal.to_string().contains("full dead-letter queue"), "{refusal}");
    assert!(confirmed > 200, "{confirmed}");
    crate::support::until("the two queues have all messages", async || {
        let queues = foreign.node.management().queues(foreign.node.vhost()).await;
        queues.iter().filter_map(|queue| queue["messages"].as_u64()).sum::<u64>() == confirmed
    })
    .await;
}
