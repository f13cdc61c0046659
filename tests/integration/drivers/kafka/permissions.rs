//! The table of permissions, and the checks before a source opens.

use std::time::Duration;

use futures::FutureExt;
use windlass::ErrorKind::{Invalid, NotFound, Refused, Unroutable};
use windlass::dead_letters::DeadLetters;
use windlass::source::{Health, Nack};

use crate::secured::{Secured, ack_after_outage, assert_fails};
use crate::support::{Logs, bounded, log_to, receive, until};

const LIMIT: Duration = Duration::from_secs(180);

/// Leaves out the warning of the first producer on a broker that has just started.
pub(crate) fn warnings(logs: &Logs) -> Vec<String> {
    let is_warning = |line: &&str| line.starts_with("WARN") && !line.contains("Coordinator load in progress");
    logs.text().lines().filter(is_warning).map(Into::into).collect()
}

#[tokio::test]
async fn the_permissions_of_the_table_suffice_and_cause_no_warning() {
    let (secured, logs) = (Secured::shared().await, Logs::default());
    let _guard = log_to(logs.clone());
    let user = async |name, permissions: &[&str]| secured.user(name, "billing", permissions).await;
    let (read, write) = ("Read topic orders.billing.", "Write topic orders.billing.");

    user("creator", &["Describe topic *", "Create topic *"]).await.create_queue("orders").await.unwrap();
    let publisher = user("publisher", &["Write topic orders"]).await;
    let consumer =
        user("consumer", &["Read topic orders", read, write, "Read group billing", "Read group billing."])
            .await;
    consumer.create_queue("orders").await.unwrap();
    let source = consumer.source("orders").await.unwrap();
    for body in ["lamp", "desk"] {
        publisher.publish("orders", body).await.unwrap();
        for nack in [Nack::retry_after(Duration::ZERO, "test"), Nack::dead_letter("test")] {
            source.nack(receive(&source).await.receipt, nack).await.unwrap();
        }
    }
    source.close().await.unwrap();

    let viewer =
        user("viewer", &["Read topic orders", read, "Describe group billing", "Describe group billing."])
            .await;
    assert_eq!(DeadLetters::new(&viewer, "orders").list().await.unwrap().len(), 2);
    let operator = user("operator", &[read, write, "Read group billing."]).await;
    assert_eq!(DeadLetters::new(&operator, "orders").limit(1).redrive().await.unwrap().done, 1);
    assert_eq!(DeadLetters::new(&operator, "orders").all().purge().await.unwrap().done, 1);
    assert_eq!(viewer.stats("orders").await.unwrap().delayed, Some(1));
    assert_eq!(viewer.browse("orders", 9).await.unwrap().len(), 1);
    // The only warning is the caveat of a redrive.
    assert_eq!(warnings(&logs).len(), logs.count("go to this group's retry topic"), "{}", logs.text());

    let remover = user("remover", &["Delete topic *", "Describe group billing"]).await;
    assert_fails(remover.delete_queue("orders").await, Refused, "grant `Describe` on all groups");
    secured.run("allow remover Describe group *");
    remover.delete_queue("orders").await.unwrap();
}

#[tokio::test]
async fn a_source_names_each_missing_permission_and_stores_nothing() {
    let (secured, logs) = (Secured::shared().await, Logs::default());
    let _guard = log_to(logs.clone());
    secured.kafka.queue("each", 1).await;
    let needed = [
        "Read topic each",
        "Read topic each.each.retry",
        "Write topic each.each.retry",
        "Write topic each.each.dlq",
        "Read group each",
        "Read group each.each.retry",
    ];
    let broker = secured.user("each", "each", &needed).await;
    // With `Describe`, the broker refuses only a later request.
    for _ in ["without `Describe`", "with `Describe`"] {
        for permission in needed {
            secured.run(&format!("withdraw each {permission}"));
            let words: Vec<_> = permission.split(' ').collect();
            let fix = format!("grant `{}` on the {} {:?}", words[0], words[1], words[2]);
            let (known, opened) = (logs.count(&fix), broker.source("each").await);
            if permission.ends_with(".retry") {
                opened.unwrap().close().await.unwrap();
                assert_eq!(logs.count(&fix), known + 1, "{}", logs.text());
            } else {
                assert!(!assert_fails(opened, Refused, &fix).is_transient());
            }
            secured.run(&format!("allow each {permission}"));
        }
        secured.run("allow each Describe topic *");
        secured.run("allow each Describe group *");
    }
    broker.source("each").await.unwrap().close().await.unwrap();
    for topic in ["each", "each.each.retry", "each.each.dlq"] {
        assert_eq!(secured.kafka.admin().inner().fetch_watermarks(topic, 0, LIMIT).unwrap(), (0, 0));
    }
}

#[tokio::test]
async fn the_other_methods_name_their_missing_permissions() {
    let secured = Secured::shared().await;
    secured.kafka.queue("guest", 1).await;
    let (broker, write) = (secured.user("guest", "guest", &[]).await, r#"`Write` on the topic "guest""#);
    assert_fails(broker.publish("guest", "lamp").await, Refused, write);
    assert_fails(broker.create_queue("guest").await, Refused, r#"`Describe` on the topic "guest""#);
    assert_fails(broker.source("guest").await, Refused, r#"`Write` on the topic "guest.guest.dlq""#);

    secured.run("allow guest Read topic *");
    assert_fails(broker.stats("guest").await, Refused, r#"on the group "guest""#);
    assert_fails(broker.create_queue("guest-2").await, Refused, r#"`Create` on the topic "guest-2""#);
    assert_fails(broker.delete_queue("guest").await, Refused, r#"`Delete` on the topic "guest""#);
    // A user who may write to no topic at all gets another error from the broker.
    for topic in ["guest-2", "guest"] {
        assert_fails(broker.publish("guest", "lamp").await, Refused, write);
        secured.run(&format!("allow guest Write topic {topic}"));
    }
    broker.publish("guest", "lamp").await.unwrap();
}

#[tokio::test]
async fn a_source_reports_a_withdrawn_permission_until_it_is_back() {
    let secured = Secured::shared().await;
    let root = secured.kafka.queue("back", 1).await;
    let needed =
        ["Read topic back", "Read topic back.", "Read group back", "Write topic back.", "Read group back."];
    let broker = secured.user("back", "back", &needed).await;
    let source = broker.source("back").await.unwrap();
    for permission in &needed[..3] {
        secured.run(&format!("withdraw back {permission}"));
        // The source reads the topic for retries only while it has records.
        if permission.ends_with('.') {
            secured.kafka.fill("back.back.retry", 0..1, 1).await;
        }
        let error =
            assert_fails(bounded("the source fails", source.receive()).await, Refused, "grant `Read`");
        assert!(error.is_transient());
        secured.run(&format!("allow back {permission}"));
        until("the source recovers without a record", async || {
            assert!(source.receive().now_or_never().is_none_or(|received| received.is_err()));
            source.health() == Health::Ready
        })
        .await;
        root.publish("back", *permission).await.unwrap();
        assert_eq!(ack_after_outage(&source).await, permission);
        until("the ack is committed", async || root.stats("back").await.unwrap().ready == 0).await;
    }
}

#[tokio::test]
async fn a_record_stays_while_its_dead_letter_is_forbidden() {
    let secured = Secured::shared().await;
    secured.kafka.queue("stays", 1).await.publish("stays", "lamp").await.unwrap();
    let broker =
        secured.user("stays", "stays", &["Read topic *", "Read group *", "Write topic stays."]).await;
    let source = broker.source("stays").await.unwrap();
    secured.run("withdraw stays Write topic stays.");
    let settled = source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await;
    assert_fails(settled, Refused, "grant `Write`");
    // The source may be trying to store the record as a retry instead.
    if let closed @ Err(_) = source.close().await {
        assert_fails(closed, Refused, "grant `Write`");
    }
    assert_eq!(broker.stats("stays").await.unwrap().ready, 1);
    secured.run("allow stays Write topic stays.");
    let source = broker.source("stays").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!(DeadLetters::new(&broker, "stays").count().await.unwrap(), 1);
}

#[tokio::test]
async fn a_missing_group_or_topic_is_named_and_nothing_is_created() {
    let kafka = &Secured::shared().await.kafka;
    let broker = kafka.open("absent").await;
    assert_fails(broker.publish("absent", "lamp").await, Unroutable, "create_queue");
    assert_fails(broker.source("absent").await, NotFound, "create_queue");
    assert_fails(broker.stats("absent").await, NotFound, "create_queue");
    assert_fails(broker.browse("absent", 1).await, NotFound, "create_queue");
    broker.delete_queue("absent-deleted").await.unwrap();

    let publisher = windlass::open(&format!("kafka://{}", kafka.address())).await.unwrap();
    publisher.create_queue("bare").await.unwrap();
    assert_fails(publisher.source("bare").await, Invalid, "?group=");
    let error = assert_fails(broker.source("bare").await, NotFound, "create_queue").to_string();
    assert_eq!(["bare.absent.retry", "bare.absent.dlq"].map(|name| error.matches(name).count()), [1, 1]);

    // The controller creates topics in order.
    kafka.create_topic("last", 1, &[]).await;
    let all = kafka.admin().inner().fetch_metadata(None, LIMIT).unwrap();
    assert_eq!(all.topics().iter().map(|topic| topic.name()).find(|name| name.contains("absent")), None);
}

#[tokio::test]
async fn topics_for_copies_with_risky_settings_cause_warnings() {
    let (kafka, logs) = (&Secured::shared().await.kafka, Logs::default());
    let _guard = log_to(logs.clone());
    kafka.queue("risky", 1).await.source("risky").await.unwrap().close().await.unwrap();
    assert_eq!(warnings(&logs), [""; 0]);
    for topic in ["risky.own.retry", "risky.own.dlq"] {
        kafka.create_topic(topic, 1, &[]).await;
    }
    until("the broker sends the settings in time", async || {
        kafka.open("own").await.source("risky").await.unwrap().close().await.unwrap();
        !warnings(&logs).is_empty()
    })
    .await;
    let count = |words| warnings(&logs).iter().filter(|line| line.contains(words)).count();
    assert_eq!(
        ["`max.message.bytes`", "delete pending retries", "delete old dead letters"].map(count),
        [2, 1, 1]
    );
}
