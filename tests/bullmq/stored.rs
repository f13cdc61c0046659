//! The fields that windlass adds to a job. Never change these literals: such jobs are in the queues of users.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use windlass::Message;
use windlass::bullmq::{NAME, job_name};
use windlass::source::{Cause, DeadLetter, Nack};

use crate::support::receive;
use crate::{plain, run, with_queue};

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

fn cause() -> Cause {
    Cause::new("terminal").with_detail("declined")
}

#[tokio::test]
async fn a_dead_letter_is_written_in_the_stored_format() {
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
async fn a_stored_dead_letter_is_read() {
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
