//! Dead-letter queues and dead-letter exchanges that another program has set up.

use std::sync::Arc;

use lapin::BasicProperties;
use serde_json::json;
use windlass::dead_letters::DeadLetters;
use windlass::message::Route;
use windlass::source::{DeadLetter, Nack, SourceOptions};
use windlass::topology::{QueueSpec, Topology};
use windlass::{ErrorKind, MessageSource};

use crate::foreign::{ALL, Foreign, NO_CONFIGURE, READ_ONLY};
use crate::support::rabbit::Node;
use crate::support::{Logs, log_to, receive, until_some};
use crate::until_ready;

fn native() -> SourceOptions {
    SourceOptions::default().with_native_dead_letters(true)
}

async fn dead_letter_next(source: &Arc<dyn MessageSource>) {
    source.nack(receive(source).await.receipt, Nack::dead_letter("test")).await.unwrap();
}

#[tokio::test]
async fn a_message_that_the_broker_dead_lettered_is_listed_and_redriven() {
    let arguments = json!({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "expiring-dead"});
    let (queue, dead) =
        (Foreign::new("expiring", arguments).await, Foreign::new("expiring-dead", json!({})).await);
    queue.bind("expiring-in", "paid").await;
    queue.publish_to("expiring-in", "paid", BasicProperties::default().with_expiration("0".into())).await;
    dead.until_counts(1, 0).await;
    let broker = queue.connect(ALL).await;
    let letters = DeadLetters::new(&broker, "expiring").options(native());
    let letter = DeadLetter::of(&letters.list().await.unwrap()[0]).unwrap();
    assert_eq!((letter.cause.code(), &*letter.queue), ("expired", "expiring"));
    assert_eq!(letters.redrive().await.unwrap().expired, 1);
    assert_eq!(letters.include_expired().redrive().await.unwrap().done, 1);
    let message = receive(&broker.source("expiring").await.unwrap()).await.message;
    assert_eq!((message.route(), DeadLetter::of(&message)), (Some(&Route::new("expiring-in", "paid")), None));
}

#[tokio::test]
async fn a_dead_letter_queue_can_have_any_name() {
    let queue = Foreign::new("chosen", json!({})).await;
    let (broker, options) =
        (queue.connect(NO_CONFIGURE).await, SourceOptions::default().with_dead_letter_queue("failures"));
    let error = broker.source_with("chosen", &options).await.err().unwrap();
    assert!(error.kind() == ErrorKind::NotFound && error.to_string().contains("failures"), "{error}");
    let error = broker.source_with("chosen", &options.clone().with_group("billing")).await.err().unwrap();
    assert_eq!(error.kind(), ErrorKind::Unsupported);

    Foreign::new("failures", json!({})).await;
    queue.fill(0..1, 10).await;
    let source = broker.source_with("chosen", &options).await.unwrap();
    dead_letter_next(&source).await;
    assert_eq!(
        DeadLetters::new(&broker, "chosen").options(options).cause("test").redrive().await.unwrap().done,
        1
    );
    assert_eq!(receive(&source).await.message.id(), "0");
    assert_eq!(queue.raw.count("chosen.dlq").await, None);
}

#[tokio::test]
async fn a_user_who_may_only_read_dead_letters_through_a_policy() {
    let queue = Foreign::new("by-policy", json!({"x-queue-type": "quorum"})).await;
    let dead = Foreign::new("by-policy-dead", json!({})).await;
    dead.bind("by-policy-out", "by-policy").await;
    queue.set_policy(json!({"dead-letter-exchange": "by-policy-out"})).await;
    queue.fill(0..2, 10).await;
    let (broker, options) = (queue.connect(READ_ONLY).await, native().with_dead_letter_queue(&dead.name));
    let source = broker.source_with(&queue.name, &options).await.unwrap();
    dead_letter_next(&source).await;
    dead_letter_next(&source).await;
    dead.until_counts(2, 0).await;
    let letters = DeadLetters::new(&broker, &queue.name).options(options).cause("rejected");
    assert_eq!(letters.list().await.unwrap().len(), 2);
}

/// A retry reaches its queue with the name of the queue as its key.
#[tokio::test]
async fn a_dead_letter_exchange_gets_the_first_key_after_a_retry() {
    let queue = Foreign::new("keyed", json!({"x-dead-letter-exchange": "keyed-out"})).await;
    let dead = Foreign::new("keyed-dead", json!({})).await;
    queue.bind("keyed-in", "paid").await;
    dead.bind("keyed-out", "paid").await;
    let broker = queue.connect(ALL).await;
    for options in [native(), native().with_dead_letter_queue(&dead.name)] {
        let source = broker.source_with("keyed", &options).await.unwrap();
        for retries in 0..2 {
            queue.publish_to("keyed-in", "paid", BasicProperties::default()).await;
            for _ in 0..retries {
                source.nack(receive(&source).await.receipt, Nack::retry("test")).await.unwrap();
            }
            dead_letter_next(&source).await;
        }
        source.close().await.unwrap();
    }
    dead.until_counts(4, 0).await;
    assert_eq!(queue.raw.count("keyed.dlq").await, None);
}

#[tokio::test]
async fn native_dead_letters_are_kept_if_the_broker_would_delete_them() {
    let (logs, plain) = (Logs::default(), Foreign::new("no-exchange", json!({})).await);
    let unbound = Foreign::new("no-binding", json!({"x-dead-letter-exchange": "amq.direct"})).await;
    let dead = Foreign::new("no-binding.dlq", json!({})).await;
    let broker = plain.connect(ALL).await;
    let error = broker.source_with(&plain.name, &native()).await.err().unwrap();
    assert!(
        error.kind() == ErrorKind::Invalid && error.to_string().contains("`dead_letter_queue`"),
        "{error}"
    );

    let _guard = log_to(logs.clone());
    for (queue, options) in [(plain, native().with_dead_letter_queue(&dead.name)), (unbound, native())] {
        queue.fill(0..2, 10).await;
        let source = broker.source_with(&queue.name, &options).await.unwrap();
        dead_letter_next(&source).await;
        dead_letter_next(&source).await;
    }
    dead.until_counts(4, 0).await;
    assert_eq!(logs.text().matches("WARN").count(), 1, "{}", logs.text());
}

/// Declares `builds` with the dead-letter exchange `failed`, whose bindings are up to another program.
async fn open_builds() -> (windlass::Broker, Arc<dyn MessageSource>) {
    let broker = windlass::open(&Node::shared().await.uri()).await.unwrap();
    let builds = QueueSpec::classic("builds").argument("x-dead-letter-exchange", "failed");
    broker.declare(&Topology::new().queue(builds)).await.unwrap();
    broker.publish("builds", "{}").await.unwrap();
    let source = broker.source("builds").await.unwrap();
    (broker, source)
}

#[tokio::test]
async fn a_dead_letter_passes_a_retry_loop_of_another_program_only_once() {
    let (broker, source) = open_builds().await;
    let back =
        json!({"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "builds", "x-message-ttl": 1});
    Foreign::new("delayed", back).await.bind("failed", "builds").await;
    dead_letter_next(&source).await;
    source.nack(receive(&source).await.receipt, Nack::retry("test")).await.unwrap();
    dead_letter_next(&source).await;
    until_ready(&broker, "builds.dlq", 1).await;
}

#[tokio::test]
async fn a_dead_letter_returns_through_a_binding_of_another_program_only_once() {
    let (broker, source) = open_builds().await;
    let builds = json!({"x-queue-type": "classic", "x-dead-letter-exchange": "failed"});
    Foreign::new("builds", builds).await.bind("failed", "builds").await;
    dead_letter_next(&source).await;
    dead_letter_next(&source).await;
    until_ready(&broker, "builds.dlq", 1).await;
}

#[tokio::test]
async fn a_dead_letter_that_an_operator_has_published_again_follows_the_exchange_again() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let (_broker, source) = open_builds().await;
    let parked = Foreign::new("parked", json!({})).await;
    parked.bind("failed", "builds").await;
    dead_letter_next(&source).await;
    let letter = until_some("the letter is parked", || parked.raw.get("parked")).await;
    assert!(parked.raw.publish_with("builds", &letter.body, letter.properties).await);
    dead_letter_next(&source).await;
    parked.until_counts(1, 0).await;
    assert_eq!(logs.count("WARN"), 0, "{}", logs.text());
}

#[tokio::test]
async fn a_dead_letter_that_the_queue_behind_the_exchange_refuses_is_kept() {
    let (broker, source) = open_builds().await;
    let full = json!({"x-max-length": 0, "x-overflow": "reject-publish"});
    Foreign::new("parked", full).await.bind("failed", "builds").await;
    dead_letter_next(&source).await;
    until_ready(&broker, "builds.dlq", 1).await;
}

#[tokio::test]
async fn a_dead_letter_whose_key_has_no_binding_is_kept() {
    let queue = Foreign::new("partly", json!({"x-dead-letter-exchange": "partly-out"})).await;
    let dead = Foreign::new("partly-dead", json!({})).await;
    dead.bind("partly-out", "bound").await;
    let (broker, options) = (queue.connect(ALL).await, native().with_dead_letter_queue(&dead.name));
    let source = broker.source_with("partly", &options).await.unwrap();
    for key in ["bound", "unbound"] {
        queue.bind("partly-in", key).await;
        queue.publish_to("partly-in", key, BasicProperties::default()).await;
        dead_letter_next(&source).await;
    }
    assert_eq!(
        DeadLetters::new(&broker, "partly").options(options).cause("test").list().await.unwrap().len(),
        2
    );
}
