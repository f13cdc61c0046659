//! Retries, dead letters and counts belong to one group.

use std::time::Duration;

use windlass::dead_letters::DeadLetters;
use windlass::source::{Nack, SourceOptions};

use crate::ack_next;
use crate::java::{self, Raw};
use crate::steps::{ack_all, bodies, fail, nack_all};
use crate::support::kafka::Kafka;
use crate::support::receive;

#[tokio::test(flavor = "multi_thread")]
async fn another_group_sees_a_retried_and_redriven_record_once() {
    let kafka = Kafka::shared().await;
    let (broker, failing) =
        (kafka.queue("once", 1).await, SourceOptions::default().with_group("once-failing"));
    kafka.open("once-failing").await.create_queue("once").await.unwrap();
    let (other, source) =
        tokio::try_join!(broker.source("once"), broker.source_with("once", &failing)).unwrap();
    broker.publish("once", "lamp").await.unwrap();
    assert_eq!(ack_next(&other).await.body(), "lamp");
    nack_all(&source, 1, Nack::retry("test")).await;
    nack_all(&source, 1, Nack::dead_letter("test")).await;
    let letters = DeadLetters::new(&broker, "once");
    assert_eq!(letters.count().await.unwrap(), 0);
    assert_eq!(letters.options(failing).redrive().await.unwrap().done, 1);
    assert_eq!(ack_next(&source).await.body(), "lamp");
    tokio::try_join!(other.close(), source.close()).unwrap();
    let stats = broker.stats("once").await.unwrap();
    assert_eq!((stats.ready, stats.delayed, java::read("once").await.len()), (0, Some(0), 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_can_have_a_name_that_no_topic_can_have() {
    let kafka = Kafka::shared().await;
    kafka.create_topic("named", 1, &[]).await;
    kafka.fill("named", 0..1, 1).await;
    let (operator, long) = (kafka.open("named").await, "g".repeat(237));
    for (in_url, group) in [("my%20group:1", "my group:1"), ("%C3%A9%40x.dlq", "é@x.dlq"), (&long, &long)] {
        let broker = kafka.open(in_url).await;
        broker.create_queue("named").await.unwrap();
        fail(&broker, "named", &SourceOptions::default(), &[("test", 1)]).await;
        let letters =
            DeadLetters::new(&operator, "named").options(SourceOptions::default().with_group(group));
        assert_eq!(letters.redrive().await.unwrap().done, 1, "{group}");
        assert_eq!(bodies(&broker.browse("named", 10).await.unwrap()), ["0"], "{group}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn groups_whose_topics_collide_get_a_fix_that_works() {
    let kafka = Kafka::shared().await;
    let first = kafka.open("a.b").await;
    first.create_queue("twins").await.unwrap();
    first.publish("twins", "lamp").await.unwrap();
    let error = kafka.open("a_b").await.create_queue("twins").await.unwrap_err().to_string();
    assert!(
        ["twins.a_b.retry", "`retry_topic`", "`dead_letter_queue`"].iter().all(|part| error.contains(part)),
        "{error}"
    );

    let second = kafka.open("a_b&retry_topic=twins.a.b.retry").await;
    let options = SourceOptions::default().with_dead_letter_queue("twins.a.b.dlq");
    fail(&second, "twins", &options, &[("test", 1)]).await;
    assert_eq!(DeadLetters::new(&first, "twins").count().await.unwrap(), 0);
    assert_eq!(DeadLetters::new(&second, "twins").options(options).redrive().await.unwrap().done, 1);
    for broker in [first, second] {
        assert_eq!(bodies(&broker.browse("twins", 10).await.unwrap()), ["lamp"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_queue_gets_only_its_own_retries_from_a_shared_topic() {
    let (kafka, mut queues) = (Kafka::shared().await, Vec::new());
    kafka.create_topic("all-retries", 1, &[]).await;
    java::send("all-retries", &[Raw::new("for another program")]).await;
    // Joined with a dot, the first two pairs are equal.
    for (group, queue) in [("shop", "eu.sales"), ("shop.eu", "sales"), ("shop", "refunds")] {
        let broker = kafka.open(&format!("{group}&retry_topic=all-retries")).await;
        broker.create_queue(queue).await.unwrap();
        broker.publish(queue, queue).await.unwrap();
        let source = broker.source(queue).await.unwrap();
        assert_eq!(bodies(&nack_all(&source, 1, Nack::retry("test")).await), [queue]);
        source.close().await.unwrap();
        queues.push((broker, queue));
    }
    for (broker, queue) in queues {
        assert_eq!(bodies(&broker.browse(queue, 10).await.unwrap()), [queue]);
        let source = broker.source(queue).await.unwrap();
        let retry = ack_all(&source, 1).await;
        assert_eq!((bodies(&retry), retry[0].attempt()), (vec![queue], 2));
        source.close().await.unwrap();
        broker.delete_queue(queue).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stats_and_browse_leave_out_finished_records() {
    let kafka = Kafka::shared().await;
    let broker = kafka.queue("tally", 1).await;
    kafka.fill("tally", 0..6, 1).await;
    let source = broker.source("tally").await.unwrap();
    assert_eq!(receive(&source).await.message.body(), "0");
    ack_all(&source, 2).await;
    nack_all(&source, 1, Nack::retry_after(Duration::from_secs(3_600), "test")).await;
    nack_all(&source, 1, Nack::retry("test")).await;
    source.close().await.unwrap();
    let stats = broker.stats("tally").await.unwrap();
    assert_eq!((stats.ready, stats.delayed, stats.in_flight), (2, Some(2), None));
    for (limit, expected) in [(0, &[][..]), (2, &["0", "5"]), (usize::MAX, &["0", "4", "5"])] {
        assert_eq!(bodies(&broker.browse("tally", limit).await.unwrap()), expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_large_backlog_is_counted_and_browsed_without_a_commit_or_further_topics() {
    let kafka = Kafka::shared().await;
    kafka.create_topic("heap", 5, &[]).await;
    kafka.fill("heap", 0..50_000, 100).await;
    let broker = kafka.open("heap").await;
    for (limit, expected) in [(3, 3), (usize::MAX, 50_000)] {
        assert_eq!(broker.browse("heap", limit).await.unwrap().len(), expected);
    }
    let stats = broker.stats("heap").await.unwrap();
    assert_eq!((stats.ready, stats.delayed, kafka.committed("heap", "heap", 0).await), (50_000, None, None));
}
