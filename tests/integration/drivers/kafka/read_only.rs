//! Users who have `Read` on a topic and a group, and little else.

use std::time::Duration;

use windlass::ErrorKind::{Closed, NotFound, Refused, Unsupported};
use windlass::consumer::RetryPolicy;
use windlass::overview::Overview;
use windlass::source::{DeadLetter, Nack, SourceOptions};
use windlass::{Broker, Context, HandlerError, QueueConsumer};

use crate::secured::{Secured, assert_fails};
use crate::support::LIMIT;
use crate::support::broker_cases::logged_destination;
use crate::support::{Logs, log_to, receive, until};
use crate::{ack_next, ack_numbers, number};

/// Creates a topic as another program, and a user who may only read it.
async fn reader(name: &str) -> (&'static Secured, Broker) {
    let secured = Secured::shared().await;
    secured.kafka.create_topic(name, 1, &[]).await;
    (secured, secured.user(name, name, &[&format!("Read topic {name}"), &format!("Read group {name}")]).await)
}

async fn own_queue(name: &str) -> (Broker, SourceOptions) {
    let own = windlass::open("memory:").await.unwrap();
    own.create_queue(name).await.unwrap();
    let options = SourceOptions::default().with_dead_letter_broker(&own);
    (own, options)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_retries_in_its_process_and_has_its_dead_letters_on_another_broker() {
    let (logs, (secured, broker), (own, options)) =
        (Logs::default(), reader("ro").await, own_queue("ro").await);
    let _guard = log_to(logs.clone());
    secured.kafka.fill("ro", 0..10, 1).await;
    let status = Overview::new(&broker).read().await.unwrap().remove(0);
    let counts = status.counts.unwrap();
    let values = [counts.ready(), counts.delayed(), counts.dead_letters()].map(|count| count.value());
    assert_eq!((&*status.queue, values), ("ro", [Some(10), None, None]));
    assert!(counts.oldest.is_some());
    assert_eq!(broker.browse("ro", 99).await.unwrap().len(), 10);

    let handle = |number: u64, context: Context| async move {
        let fails = number == 7 || number == 3 && context.attempt() == 1;
        if fails { Err(HandlerError::failed("test")) } else { Ok(()) }
    };
    let consumer = QueueConsumer::new(broker.source_with("ro", &options).await.unwrap(), handle);
    assert_eq!(logs.count("retries will wait in this process"), 1);
    let consumer =
        consumer.retry_policy(RetryPolicy::delays([Duration::from_millis(50); 2])).start().unwrap();
    until("all records are finished", async || broker.stats("ro").await.unwrap().ready == 0).await;
    let report = consumer.stop().await;
    assert!(report.error.is_none() && report.stats.acked == 9, "{report:?}");

    let letter = ack_next(&own.source("ro.dlq").await.unwrap()).await;
    let DeadLetter { queue, attempts, .. } = DeadLetter::of(&letter).unwrap();
    assert_eq!((number(&letter), letter.id(), &*queue, attempts), (7, "ro-0-7", "ro", 3));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_reader_needs_only_write_on_a_topic_for_dead_letters_and_a_restart_keeps_its_retry() {
    let (secured, broker) = reader("ro-topic").await;
    secured.kafka.create_topic("ro-dead", 1, &[]).await;
    secured.run("allow ro-topic Write topic ro-dead");
    secured.kafka.fill("ro-topic", 0..3, 1).await;
    let options = SourceOptions::default().with_dead_letter_queue("ro-dead");
    let source = broker.source_with("ro-topic", &options).await.unwrap();
    for nack in [Nack::retry_after(LIMIT, "test"), Nack::dead_letter("test")] {
        source.nack(receive(&source).await.receipt, nack).await.unwrap();
    }
    ack_numbers(&source, 2..3).await;
    source.close().await.unwrap();
    assert_eq!(secured.kafka.admin().inner().fetch_watermarks("ro-dead", 0, LIMIT).unwrap(), (0, 1));
    assert_eq!(broker.stats("ro-topic").await.unwrap().ready, 1);
    ack_numbers(&broker.source_with("ro-topic", &options).await.unwrap(), 0..1).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_error_at_the_start_lists_the_choices_and_all_missing_permissions() {
    let (secured, broker) = reader("ro-none").await;
    let error = assert_fails(
        broker.source("ro-none").await,
        Refused,
        r#"`Write` on the topic "ro-none.ro-none.dlq""#,
    );
    for words in [
        "`dead_letter_queue`",
        "with_dead_letter_broker",
        r#"`Read` on the topic "ro-none.ro-none.retry""#,
        r#"`Write` on the topic "ro-none.ro-none.retry""#,
        r#"`Read` on the group "ro-none.ro-none.retry""#,
    ] {
        assert!(error.to_string().contains(words), "no {words} in {error}");
    }

    let (own, options) = own_queue("another").await;
    assert_fails(broker.source_with("ro-none", &options).await, NotFound, "ro-none.dlq");
    for permission in ["topic", "group"] {
        secured.run(&format!("withdraw ro-none Read {permission} ro-none"));
        secured.run(&format!("allow ro-none Describe {permission} ro-none"));
    }
    own.create_queue("ro-none").await.unwrap();
    let error = assert_fails(broker.source_with("ro-none", &options).await, Refused, r#"group "ro-none""#);
    assert!(error.to_string().contains(r#"`Read` on the topic "ro-none""#), "{error}");
    assert_eq!(options.refuse_beyond(&SourceOptions::default()).unwrap_err().kind(), Unsupported);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_stays_while_the_other_broker_refuses_its_dead_letter() {
    let ((secured, broker), (own, options)) = (reader("ro-stays").await, own_queue("ro-stays").await);
    secured.kafka.fill("ro-stays", 0..2, 1).await;
    let source = broker.source_with("ro-stays", &options).await.unwrap();
    own.close().await.unwrap();
    let error = source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap_err();
    assert_eq!(error.kind(), Closed, "{error}");
    ack_numbers(&source, 1..2).await;
    source.release().await.unwrap();
    assert_eq!(Vec::from_iter(broker.browse("ro-stays", 9).await.unwrap().iter().map(number)), [0]);
}

#[tokio::test]
async fn a_partition_that_stops_for_its_waiting_retries_says_so() {
    let (logs, (secured, broker)) = (Logs::default(), reader("ro-gaps").await);
    let (_guard, (_own, options)) = (log_to(logs.clone()), own_queue("ro-gaps").await);
    secured.kafka.fill("ro-gaps", 0..10_000, 1).await;
    let source = broker.source_with("ro-gaps", &options).await.unwrap();
    let settle = async {
        loop {
            let delivery = source.receive().await.unwrap();
            let settled = match number(&delivery.message) % 2 {
                0 => source.nack(delivery.receipt, Nack::retry_after(LIMIT * 2, "test")).await,
                _ => source.ack(delivery.receipt).await,
            };
            settled.unwrap();
        }
    };
    let warned = until("the source warns", async || logs.count(r#"[0] of topic "ro-gaps" are stalled"#) > 0);
    tokio::select! { () = settle => {} () = warned => {} }
    assert!(logs.text().contains("earlier warnings about the retry topic"));
}

#[tokio::test(flavor = "multi_thread")]
async fn retries_move_to_their_topic_once_it_exists() {
    let (kafka, (_own, options)) = (&Secured::shared().await.kafka, own_queue("ro-later").await);
    kafka.create_topic("ro-later", 1, &[]).await;
    let broker = kafka.open("ro-later&topic.metadata.refresh.interval.ms=1000").await;
    let source = broker.source_with("ro-later", &options).await.unwrap();
    broker.publish("ro-later", "0").await.unwrap();
    let retry = Nack::retry_after(Duration::ZERO, "test");
    source.nack(receive(&source).await.receipt, retry.clone()).await.unwrap();
    assert_eq!(broker.stats("ro-later").await.unwrap().delayed, None);

    broker.create_queue("ro-later").await.unwrap();
    until("a retry is stored", async || {
        source.nack(receive(&source).await.receipt, retry.clone()).await.unwrap();
        broker.stats("ro-later").await.unwrap().ready == 0
    })
    .await;
    ack_numbers(&source, 0..1).await;
}

#[tokio::test]
async fn a_reader_can_discard_or_logs_the_broker_that_has_its_dead_letter() {
    let ((secured, broker), (_own, elsewhere)) = (reader("ro-log").await, own_queue("ro-log").await);
    secured.kafka.fill("ro-log", 0..2, 1).await;
    let discarding = SourceOptions::default().with_discard_dead_letters(true);
    let source = broker.source_with("ro-log", &discarding).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    source.close().await.unwrap();
    assert_eq!(broker.stats("ro-log").await.unwrap().ready, 1);

    let source = broker.source_with("ro-log", &elsewhere).await.unwrap();
    assert_eq!(
        logged_destination(&source).await,
        r#"dead_letter_queue="ro-log.dlq" dead_letter_broker="memory""#
    );
    source.close().await.unwrap();
}
