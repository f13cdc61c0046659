//! A cluster whose policy caps the settings of new topics. `TopicPolicy.java` reads the caps from the name of a topic.

use std::time::{Duration, UNIX_EPOCH};

use futures::future::{join_all, try_join_all};
use rdkafka::admin::{AdminOptions, ResourceSpecifier};
use tokio::sync::OnceCell;
use windlass::clock::{Clock, SystemClock};
use windlass::source::Nack;
use windlass::{ErrorKind, Message};

use crate::foreign::noise;
use crate::support::kafka::Kafka;
use crate::support::{Logs, Ports, log_to, receive};
use crate::{ack_next, java};

const SIZE: &str = "max.message.bytes";
const AGE: &str = "retention.ms";
const BYTES: &str = "retention.bytes";

async fn capped() -> &'static Kafka {
    const SETTINGS: [&str; 2] = [
        concat!("plugin=", env!("CARGO_MANIFEST_DIR"), "/drivers/kafka/TopicPolicy.java"),
        "create.topic.policy.class.name=TopicPolicy",
    ];
    static CAPPED: OnceCell<Kafka> = OnceCell::const_new();
    CAPPED.get_or_init(|| Kafka::start(Ports::claim().unwrap(), &SETTINGS)).await
}

/// Returns `max.message.bytes`, `retention.ms` and `retention.bytes`.
async fn limits(kafka: &Kafka, topic: &str) -> [i64; 3] {
    let described =
        kafka.admin().describe_configs(&[ResourceSpecifier::Topic(topic)], &AdminOptions::new()).await;
    let settings = described.unwrap().remove(0).unwrap();
    [SIZE, AGE, BYTES].map(|name| settings.get(name).unwrap().value.as_ref().unwrap().parse().unwrap())
}

#[tokio::test]
async fn retry_and_dead_letter_topics_get_the_highest_limits_that_the_policy_allows() {
    const DAY: i64 = 86_400_000;
    let kafka = capped().await;
    // The queue, its settings, the limits of its retry topic, and the warnings about each of these.
    for (queue, settings, expected, warnings) in [
        ("8mib-small", &[][..], [8 << 20, 30 * DAY, -1], [0, 0, 0]),
        ("8mib-large", &[(SIZE, "7340032")], [8 << 20, 30 * DAY, -1], [0, 0, 0]),
        ("8mib-full", &[(SIZE, "8388608")], [8 << 20, 30 * DAY, -1], [2, 0, 0]),
        ("2mib", &[(SIZE, "1000000")], [1_250_000, 30 * DAY, -1], [0, 0, 0]),
        ("week", &[], [8 << 20, 7 * DAY, -1], [0, 1, 0]),
        ("week-brief", &[(AGE, "3600000")], [8 << 20, 7 * DAY, -1], [0, 1, 0]),
        ("day", &[(AGE, "86400000")], [8 << 20, DAY, -1], [0, 1, 0]),
        (
            "8mib-week-1gib",
            &[(SIZE, "8388608"), (BYTES, "1073741824")],
            [8 << 20, 7 * DAY, 1 << 30],
            [2, 1, 1],
        ),
    ] {
        kafka.create_topic(queue, 1, settings).await;
        let logs = Logs::default();
        let _guard = log_to(logs.clone());
        kafka.open("billing").await.create_queue(queue).await.unwrap();
        assert_eq!(limits(kafka, &format!("{queue}.billing.retry")).await, expected, "{queue}");
        assert_eq!(limits(kafka, &format!("{queue}.billing.dlq")).await[0], expected[0], "{queue}");
        let fixes = ["`max.message.bytes` by 20%", "keep retry delays", "add a circuit breaker"];
        assert_eq!(fixes.map(|fix| logs.count(fix)), warnings, "{queue}: {}", logs.text());
    }
}

#[tokio::test]
async fn three_replicas_create_a_capped_queue_at_once_and_again_with_one_warning() {
    let kafka = capped().await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let replicas = join_all([(); 3].map(|()| kafka.open("replicas"))).await;
    for _ in 0..2 {
        try_join_all(replicas.iter().map(|broker| broker.create_queue("week-shared"))).await.unwrap();
    }
    assert_eq!(logs.count("the cluster does not allow"), 1, "{}", logs.text());

    replicas[0].publish("week-shared", "lamp").await.unwrap();
    let source = replicas[1].source("week-shared").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry("test")).await.unwrap();
    let retry = receive(&source).await;
    assert_eq!(retry.message.attempt(), 2);
    source.nack(retry.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!(replicas[2].browse("week-shared.dlq", 9).await.unwrap().len(), 1);
    assert_eq!(logs.count("retries will wait in this process"), 0, "{}", logs.text());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_at_the_cap_is_retried_and_stays_in_its_queue_if_its_dead_letter_does_not_fit() {
    let kafka = capped().await;
    kafka.create_topic("8mib-brim", 1, &[(SIZE, "8388608")]).await;
    let broker = kafka.open("brim").await;
    broker.create_queue("8mib-brim").await.unwrap();
    let body = noise((8 << 20) - 150);
    broker.publish("8mib-brim", Message::new(body.clone()).with_id("1")).await.unwrap();

    let source = broker.source("8mib-brim").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry("test")).await.unwrap();
    let retry = receive(&source).await;
    assert!(retry.message.attempt() == 2 && *retry.message.body() == body);
    let refused = source.nack(retry.receipt, Nack::dead_letter("test")).await.unwrap_err();
    // Closing fails, too, if it meets the next try.
    for error in [refused].into_iter().chain(source.close().await.err()) {
        assert!(error.to_string().contains(SIZE), "{error}");
    }

    let restarted = broker.source("8mib-brim").await.unwrap();
    assert!(*ack_next(&restarted).await.body() == body);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_is_due_before_a_short_retention_deletes_it() {
    let (kafka, logs) = (Kafka::shared().await, Logs::default());
    let _guard = log_to(logs.clone());
    kafka.create_topic("fleeting.fleeting.retry", 1, &[(AGE, "7200000")]).await;
    let broker = kafka.queue("fleeting", 1).await;
    broker.publish("fleeting", "lamp").await.unwrap();
    let source = broker.source("fleeting").await.unwrap();

    source
        .nack(receive(&source).await.receipt, Nack::retry_after(Duration::from_hours(24), "test"))
        .await
        .unwrap();

    let retry = java::read("fleeting.fleeting.retry").await.remove(0);
    let due = retry.headers.into_iter().find(|(name, _)| name == "windlass-due").unwrap().1.unwrap();
    let due = UNIX_EPOCH + Duration::from_millis(str::from_utf8(&due).unwrap().parse().unwrap());
    let left = due.duration_since(SystemClock.wall()).unwrap();
    assert!((Duration::from_mins(50)..=Duration::from_mins(61)).contains(&left), "{left:?}");
    assert_eq!(logs.count("retried earlier than requested"), 1, "{}", logs.text());
}

#[tokio::test]
async fn a_policy_that_lower_limits_do_not_satisfy_is_named_with_the_topic() {
    let error = capped().await.open("billing").await.create_queue("uncompacted").await.unwrap_err();
    assert_eq!((error.kind(), error.is_transient()), (ErrorKind::Refused, false));
    let text = error.to_string();
    assert!(text.contains("policy rejected") && text.contains("\"uncompacted.billing.dlq\""), "{text}");
}
