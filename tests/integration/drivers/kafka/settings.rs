//! The parameters of the URL.

use windlass::ErrorKind::{Invalid, Refused};
use windlass::source::Nack;

use crate::secured::{assert_fails, exercise};
use crate::support::kafka::Kafka;
use crate::support::{Ports, receive};

#[tokio::test]
async fn a_wrong_or_unsafe_setting_is_refused_without_its_value() {
    let closed = Ports::claim().unwrap();
    for (parameters, words) in [
        ("acks=1", "must be `all`"),
        ("topic.acks=0", "must be `all`"),
        ("topic.request.required.acks=0", "must be `all`"),
        ("enable.auto.commit=true", "must be `false`"),
        ("allow.auto.create.topics=1", "must be `false`"),
        ("topic.auto.offset.reset=error", "`earliest` or `latest`"),
        ("topic.delivery.timeout.ms=1", "use `publish_timeout_ms`"),
        ("group.id=a", "use `group`"),
        ("group=", "group"),
        ("retry_topic=a:b", "not a valid topic name"),
        ("transactional.id=a", "remove it"),
        ("sasl.jaas.config=s3cr3t", "user:password@host"),
        ("sasl.username=r00t", "a user and a password"),
        ("sasl.username=r00t&sasl.password=s3cr3t%00", "NUL character"),
        ("sasl.password=a&s3cr3t", "%26"),
        ("sasl.mechanism=GSSAPI", "SCRAM-SHA-256"),
        ("security.protocol=s3cr3t", "SASL_SSL"),
        ("tls_server_name=a", "tls_verify=ca"),
        ("tls_ca_file=missing", "cannot read"),
        ("ssl.key.pem=s3cr3t", "ssl.key.pem"),
        ("linger.ms=s3cr3t", "`linger.ms` must be"),
        ("lingerms=s3cr3t", "`lingerms` is unknown"),
        ("revoke_timeout_ms=250000&max.poll.interval.ms=6000", "`revoke_timeout_ms` can be at most 3000"),
        ("max.in.flight=6", "enable.idempotence"),
        ("linger.ms=500&publish_timeout_ms=400", "`publish_timeout_ms` must be greater"),
    ] {
        let url = format!("kafka://127.0.0.1:{}?{parameters}", closed.plain);
        assert_fails(windlass::open(&url).await, Invalid, words);
    }
}

#[tokio::test]
async fn the_usual_settings_of_other_programs_go_with_the_defaults() {
    let parameters = "acks=-1&enable.auto.commit=False&auto.offset.reset=EARLIEST&queue.buffering.max.ms=20\
                      &topic.compression.codec=lz4&topic.metadata.refresh.interval.ms=60000&client.id=shop\
                      &message.max.bytes=5000000&max.partition.fetch.bytes=5000000&reconnect.backoff.ms=2001\
                      &enable.idempotence=true&enable.gapless.guarantee=true&retries=5&session.timeout.ms=30000";
    let broker =
        windlass::open(&format!("{}&{parameters}", Kafka::shared().await.url("usual"))).await.unwrap();
    broker.create_queue("usual").await.unwrap();
    exercise(&broker, "usual").await;
}

#[tokio::test]
async fn a_setting_that_only_consumers_refuse_is_named_by_the_source() {
    let kafka = Kafka::shared().await;
    kafka.queue("impatient", 1).await;
    for (name, kind) in [("max.poll.interval.ms", Invalid), ("session.timeout.ms", Refused)] {
        let broker = windlass::open(&format!("{}&{name}=999", kafka.url("impatient"))).await.unwrap();
        assert_fails(broker.source("impatient").await, kind, name);
    }
}

#[tokio::test]
async fn limits_for_publishing_do_not_apply_to_copies() {
    let (kafka, body) = (Kafka::shared().await, "a".repeat(5_000));
    kafka.queue("limited", 1).await.publish("limited", body.clone()).await.unwrap();
    let url = kafka.url("limited") + "&message.max.bytes=2000&linger.ms=20000";
    let broker = windlass::open(&url).await.unwrap();
    assert_fails(broker.publish("limited", body.clone()).await, Refused, "too large");
    let source = broker.source("limited").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    assert_eq!(*broker.browse("limited.dlq", 1).await.unwrap()[0].body(), body);
}
