//! The jobs and keys of [formats 3 and 8](crate::support::stored).

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use redis::aio::MultiplexedConnection;
use windlass::Message;
use windlass::bullmq::{JobOptions, NAME, job_name};
use windlass::source::{Cause, DeadLetter, Nack};

use crate::support::restart_cases::{assert_due_in_an_hour, wait_in_place};
use crate::support::stored::{AT, PROPERTIES, assert_order, order, recent};
use crate::support::{receive, until};
use crate::{ack_next, plain, run, with_queue};

const FIELDS: [(&str, &str); 9] = [
    ("name", "ship"),
    ("data", r#"{"$bytes":"AP8="}"#),
    ("opts", r#"{"attempts":0}"#),
    ("atm", "1"),
    ("failedReason", "declined"),
    ("windlass:id", "order-7"),
    ("windlass:base64", "1"),
    ("windlass:properties", r#"{"content_type":"image/png","headers":{"tenant":"acme"}}"#),
    ("windlass:cause", r#"{"code":"terminal","detail":"declined"}"#),
];

/// The fields of a new job whose body is JSON, and which has all options.
const JSON_JOB: [(&str, &str); 6] = [
    ("name", "default"),
    ("data", r#"{"item": "lamp"}"#),
    (
        "opts",
        r#"{"attempts":5,"backoff":{"delay":1000,"type":"exponential"},"priority":2,"removeOnComplete":9}"#,
    ),
    ("delay", "0"),
    ("priority", "2"),
    ("windlass:id", "order-8"),
];

/// The fields of [`order`] while it waits for an hour.
const ORDER: [(&str, &str); 7] = [
    ("name", "default"),
    ("data", r#"{"$bytes":"AP8="}"#),
    ("delay", "3600000"),
    ("priority", "0"),
    ("windlass:id", "order-7"),
    ("windlass:base64", "1"),
    ("windlass:properties", PROPERTIES),
];

/// The further fields after `publish_after`.
const DELAYED: [(&str, &str); 1] = [("opts", r#"{"attempts":0,"delay":3600000}"#)];

/// The further fields after the first attempt has failed.
const RETRY: [(&str, &str); 5] = [
    ("opts", r#"{"attempts":0}"#),
    ("atm", "1"),
    ("ats", "1"),
    ("failedReason", "declined"),
    ("stacktrace", r#"["terminal: declined"]"#),
];

const HOUR: Duration = Duration::from_secs(3_600);

/// The score of a delayed job is its time in milliseconds, multiplied by this number.
const TICK: u64 = 4_096;

/// Checks that a job has exactly these fields, besides those with the current time.
async fn assert_job(redis: &MultiplexedConnection, id: u32, fields: &[(&str, &str)]) {
    let mut stored: BTreeMap<String, String> = run(redis, &format!("HGETALL bull:orders:{id}")).await;
    for time in ["timestamp", "processedOn"].into_iter().filter_map(|name| stored.remove(name)) {
        recent(time.parse::<u64>().unwrap() / 1_000);
    }
    assert_eq!(stored, fields.iter().map(|&(name, value)| (name.into(), value.into())).collect());
}

async fn store_job(redis: &MultiplexedConnection, id: u32, fields: &[(&str, &str)]) {
    let mut command = redis::cmd("HSET");
    command.arg(format!("bull:orders:{id}")).arg(fields).arg("timestamp").arg(AT * 1_000);
    command.exec_async(&mut redis.clone()).await.unwrap();
}

fn cause() -> Cause {
    Cause::new("terminal").with_detail("declined")
}

#[tokio::test]
async fn a_dead_letter_is_written_as_in_format_3() {
    let (server, broker) = with_queue().await;
    let message = Message::new(vec![0, 0xff]).with_id("order-7").with_content_type("image/png");
    broker.publish("orders", message.with_header("tenant", "acme").with_header(NAME, "ship")).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter(cause())).await.unwrap();
    let stored: BTreeMap<String, String> = run(&plain(&server).await, "HGETALL bull:orders:1").await;
    for (name, value) in FIELDS {
        assert_eq!(stored[name], value);
    }
    assert_eq!(stored["windlass:failedOn"], stored["finishedOn"]);
}

#[tokio::test]
async fn a_dead_letter_of_format_3_is_read() {
    let (server, broker) = with_queue().await;
    let (redis, fields) =
        (plain(&server).await, FIELDS.map(|(name, value)| format!("{name} {value}")).join(" "));
    let rest = "finishedOn 1700000000000 windlass:failedOn 1700000000000 windlass:attempt 3";
    run::<()>(&redis, &format!("HSET bull:orders:1 {fields} {rest}")).await;
    run::<()>(&redis, "ZADD bull:orders:failed 1700000000000 1").await;
    let message = broker.browse("orders.dlq", 1).await.unwrap().remove(0);
    assert_eq!(
        (message.id(), &message.body()[..], job_name(&message)),
        ("order-7", &b"\x00\xff"[..], "ship")
    );
    assert_eq!((message.content_type(), message.attempt()), (Some("image/png"), 3));
    assert_eq!(message.headers().get("tenant"), Some(&"acme".into()));
    let letter = DeadLetter::of(&message).unwrap();
    assert_eq!(
        (letter.cause, letter.at),
        (cause(), SystemTime::UNIX_EPOCH + Duration::from_secs(1_700_000_000))
    );
}

#[tokio::test]
async fn new_delayed_and_retried_jobs_are_written_as_in_format_3() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    broker.publish("orders", order()).await.unwrap();
    assert_eq!(run::<Vec<String>>(&redis, "LRANGE bull:orders:wait 0 -1").await, ["1"]);
    let source = broker.source("orders").await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::retry_after(HOUR, cause())).await.unwrap();
    source.close().await.unwrap();
    broker.publish_after("orders", order(), HOUR).await.unwrap();
    for (id, further) in [(1, &RETRY[..]), (2, &DELAYED)] {
        assert_job(&redis, id, &[&ORDER, further].concat()).await;
        let score: f64 = run(&redis, &format!("ZSCORE bull:orders:delayed {id}")).await;
        recent(score as u64 / TICK / 1_000 - HOUR.as_secs());
    }

    let options = JobOptions::default().with_attempts(5).with_exponential_backoff(Duration::from_secs(1));
    let options = options.with_priority(2).with_keep_completed(9);
    let message = Message::new(r#"{"item": "lamp"}"#).with_id("order-8").with_metadata(options);
    broker.publish("orders", message).await.unwrap();
    assert_job(&redis, 3, &JSON_JOB).await;
    assert_eq!(run::<f64>(&redis, "ZSCORE bull:orders:prioritized 3").await, 8_589_934_593.0);
}

#[tokio::test]
async fn new_delayed_and_retried_jobs_of_format_3_are_read() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    for (id, further) in [(1, &RETRY[..]), (2, &DELAYED)] {
        store_job(&redis, id, &[&ORDER, further].concat()).await;
        run::<()>(&redis, &format!("ZADD bull:orders:delayed {} {id}", (AT * 1_000 + u64::from(id)) * TICK))
            .await;
    }
    store_job(&redis, 3, &JSON_JOB).await;
    run::<()>(&redis, "ZADD bull:orders:prioritized 8589934593 3").await;
    let source = broker.source("orders").await.unwrap();
    for attempt in [2, 1] {
        assert_order(&ack_next(&source).await, (attempt, 0));
    }
    let message = ack_next(&source).await;
    assert_eq!((message.id(), &message.body()[..]), ("order-8", &br#"{"item": "lamp"}"#[..]));
}

#[tokio::test]
async fn a_dead_letter_is_reserved_and_retried_as_in_format_3() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    for id in [1, 2] {
        store_job(&redis, id, &FIELDS).await;
        run::<()>(&redis, &format!("ZADD bull:orders:failed 1700000000000 {id}")).await;
    }
    // Another process has reserved the first one.
    let mut reserve = redis::cmd("SET");
    reserve.arg("bull:orders:1:windlass").arg("other 1700000000000");
    reserve.exec_async(&mut redis.clone()).await.unwrap();
    let source = broker.source("orders.dlq").await.unwrap();
    let delivery = receive(&source).await;
    let reservation: String = run(&redis, "GET bull:orders:2:windlass").await;
    assert_eq!(reservation.split_once(' ').unwrap().1, "1700000000000");
    source.nack(delivery.receipt, Nack::retry_after(HOUR, "test")).await.unwrap();
    assert_eq!(run::<String>(&redis, "GET bull:orders:2:windlass").await, "");
    assert_eq!(run::<String>(&redis, "HGET bull:orders:2 windlass:attempt").await, "2");
}

#[tokio::test]
async fn a_retry_in_place_is_stored_as_in_format_8_while_it_waits() {
    let (server, broker) = with_queue().await;
    let (redis, _running) = (plain(&server).await, wait_in_place(&broker).await);
    let attempts = async || run::<Option<u32>>(&redis, "HGET bull:orders:1 atm").await;
    until("it is stored", async || attempts().await == Some(1)).await;
    assert_due_in_an_hour(&run::<String>(&redis, "HGET bull:orders:1 windlass:retryAt").await);
}
