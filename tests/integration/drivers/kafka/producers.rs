//! The records and the dead letters of other frameworks.

use std::sync::atomic::{AtomicBool, Ordering};
use std::{panic, ptr};

use rdkafka::message::{Header, OwnedHeaders};
use rdkafka::producer::{FutureProducer, FutureRecord};
use windlass::dead_letters::DeadLetters;
use windlass::source::DeadLetter;

use crate::steps::ack_all;
use crate::support::LIMIT;
use crate::support::kafka::Kafka;
use crate::support::producers::{call, captured, router};

async fn send(topic: &str, value: Option<&str>, headers: OwnedHeaders) {
    let producer: FutureProducer = Kafka::shared().await.config().create().unwrap();
    let record = FutureRecord { payload: value, ..FutureRecord::to(topic).key("7").headers(headers) };
    producer.send(record, LIMIT).await.unwrap();
}

fn header(name: &str, value: &str) -> OwnedHeaders {
    OwnedHeaders::new().insert(Header { key: name, value: Some(value) })
}

#[tokio::test(flavor = "multi_thread")]
async fn the_changes_from_debezium_reach_their_routes() {
    let broker = Kafka::shared().await.queue("debezium", 1).await;
    let source = broker.source("debezium").await.unwrap();
    for (name, expected) in [("insert", "inserted 7"), ("delete", "deleted 8"), ("tombstone", "skipped")] {
        send("debezium", captured("debezium", name)["body"].as_str(), OwnedHeaders::new()).await;
        assert_eq!(call(router("debezium"), ack_all(&source, 1).await.remove(0)).await, expected);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dead_letter_from_spring_has_its_cause_and_is_redriven() {
    let broker = Kafka::shared().await.queue("dlt", 1).await;
    send("dlt.dlt.dlq", Some("{}"), header("kafka_dlt-exception-message", "declined")).await;
    let letters = DeadLetters::new(&broker, "dlt").list().await.unwrap();
    assert_eq!(DeadLetter::of(&letters[0]).unwrap().cause.to_string(), "exception: declined");

    assert_eq!(DeadLetters::new(&broker, "dlt").include_unknown_origin().redrive().await.unwrap().done, 1);
    let message = ack_all(&broker.source("dlt").await.unwrap(), 1).await.remove(0);
    assert_eq!((&message.body()[..], DeadLetter::of(&message)), (&b"{}"[..], None));
}

/// With `panic = "abort"`, even a panic that is caught ends the process.
#[tokio::test(flavor = "multi_thread")]
async fn a_header_name_that_is_not_utf_8_causes_no_panic() {
    static HAS_PANICKED: AtomicBool = AtomicBool::new(false);
    let report = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        HAS_PANICKED.fetch_or(panic.to_string().contains("Utf8Error"), Ordering::Relaxed);
        report(panic);
    }));

    let headers = header("first", "1");
    let list = ptr::from_ref(headers.as_borrowed()).cast_mut().cast();
    // SAFETY: Borrowed headers have the address of librdkafka's list, which copies the name. No safe client writes such a one.
    #[allow(unsafe_code)]
    unsafe {
        rdkafka::bindings::rd_kafka_header_add(list, c"\xff".as_ptr(), 1, ptr::null(), 0)
    };
    let headers = headers.insert(Header { key: "last", value: Some("3") });
    assert_eq!(rdkafka::message::Headers::count(&headers), 3);

    let broker = Kafka::shared().await.queue("odd-name", 1).await;
    send("odd-name", Some("{}"), headers).await;
    let message = ack_all(&broker.source("odd-name").await.unwrap(), 1).await.remove(0);
    assert_eq!(Vec::from_iter(message.headers().names()), [r"\xff", "first", "last", "windlass-key"]);
    assert!(!HAS_PANICKED.load(Ordering::Relaxed));
}
