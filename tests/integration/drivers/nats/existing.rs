//! Streams and consumers that another program has created.

use std::time::Duration;

use async_nats::jetstream::consumer::PullConsumer;
use futures::TryStreamExt;
use futures::future::try_join_all;
use serde_json::{Value, json};
use windlass::dead_letters::DeadLetters;
use windlass::message::Route;
use windlass::source::{Nack, SourceOptions};
use windlass::{ErrorKind, Message};

use crate::steps::{
    ack_next, assert_error, bodies, dead_letter_next, group, nack_next, subject, with_stream,
};
use crate::support::nats::{Nats, Plain};
use crate::support::{Logs, bounded, log_to, until, until_some};

async fn settings(plain: &Plain) -> [Value; 2] {
    let mut all =
        [plain.call("STREAM.INFO.ORDERS", Value::Null).await, plain.consumer("ORDERS", "billing").await];
    all.each_mut().map(|info| info["config"].take())
}

#[tokio::test]
async fn other_consumers_see_no_retry_and_no_redrive() {
    for retention in ["limits", "interest"] {
        let nats = Nats::start().await;
        let (plain, broker) = (nats.plain().await, nats.broker().await);
        plain.add_stream("ORDERS", json!({ "retention": retention })).await;
        for name in ["billing", "shipping"] {
            plain.add_consumer("ORDERS", name, json!({})).await;
        }
        let before = settings(&plain).await;
        plain.publish("orders.paid", "lamp").await;

        broker.create_queue("ORDERS").await.unwrap();
        let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
        let letters = DeadLetters::new(&broker, "ORDERS").options(group("billing"));
        let mut seen = Vec::new();
        for _ in 0..2 {
            let later = Nack::retry_after(Duration::from_millis(10), "test");
            for nack in [Nack::retry("test"), later, Nack::dead_letter("test")] {
                seen.push(nack_next(&source, nack).await);
            }
            assert_eq!(subject(&letters.list().await.unwrap()[0]), "orders.paid");
            assert_eq!((letters.redrive().await.unwrap().done, letters.count().await.unwrap()), (1, 0));
        }
        seen.push(ack_next(&source).await);
        assert_eq!(seen.iter().map(Message::attempt).collect::<Vec<_>>(), [1, 2, 3, 1, 2, 3, 1]);
        for message in seen {
            assert_eq!((message.id(), &message.body()[..]), ("ORDERS-1", &b"lamp"[..]));
            assert_eq!(message.route(), Some(&Route::new("ORDERS", "orders.paid")));
            assert!(message.headers().is_empty(), "{message:?}");
        }

        assert_eq!((plain.count("ORDERS").await, settings(&plain).await), (1, before));
        assert_eq!(plain.call("CONSUMER.NAMES.ORDERS", Value::Null).await["total"], 2);
        let shipping: PullConsumer =
            plain.jetstream.get_consumer_from_stream("shipping", "ORDERS").await.unwrap();
        let all: Vec<_> = shipping.fetch().messages().await.unwrap().try_collect().await.unwrap();
        assert_eq!(all.iter().map(|message| message.info().unwrap().delivered).collect::<Vec<_>>(), [1]);
    }
}

#[tokio::test]
async fn counting_browsing_and_receiving_follow_the_filters_and_the_position() {
    for retention in ["limits", "workqueue"] {
        let nats = Nats::start().await;
        let (plain, broker) = (nats.plain().await, nats.broker().await);
        plain.add_stream("ORDERS", json!({ "retention": retention })).await;
        plain
            .add_consumer("ORDERS", "billing", json!({ "filter_subjects": ["orders.paid.*", "orders.due"] }))
            .await;
        let subjects = ["orders.due", "orders.paid.eu", "orders.sent", "orders.due", "orders.paid.us"];
        for (number, subject) in subjects.into_iter().enumerate() {
            plain.publish(subject, number.to_string()).await;
        }
        let billing: PullConsumer =
            plain.jetstream.get_consumer_from_stream("billing", "ORDERS").await.unwrap();
        let mut first = billing.fetch().max_messages(1).messages().await.unwrap();
        first.try_next().await.unwrap().unwrap().double_ack().await.unwrap();

        let options = group("billing");
        let browse = async |limit| broker.browse_with("ORDERS", &options, limit).await.unwrap();
        until("the ack has its effect", async || bodies(&browse(10).await) == ["1", "3", "4"]).await;
        assert_eq!(bodies(&browse(2).await), ["1", "3"]);
        assert_eq!(broker.stats_with("ORDERS", &options).await.unwrap().ready, 3);
        assert_eq!(plain.call("STREAM.NAMES", Value::Null).await["total"], 1, "looking has created a stream");

        let source = broker.source_with("ORDERS", &options).await.unwrap();
        for expected in ["orders.paid.eu", "orders.due", "orders.paid.us"] {
            assert_eq!(subject(&ack_next(&source).await), expected);
        }
    }
}

#[tokio::test]
async fn the_first_sources_of_a_consumer_can_open_at_once() {
    let (_nats, plain, broker) = with_stream().await;
    let options = group("billing");
    try_join_all([(); 8].map(|()| broker.source_with("ORDERS", &options))).await.unwrap();
    let streams = plain.call("STREAM.NAMES", Value::Null).await;
    assert_eq!(streams["streams"], json!(["ORDERS", "ORDERS@billing", "ORDERS@billing~dlq"]));
}

#[tokio::test]
async fn a_redriven_message_is_counted_and_browsed() {
    let (_nats, plain, broker) = with_stream().await;
    plain.publish("orders.paid", "redriven").await;
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    dead_letter_next(&source).await;
    source.close().await.unwrap();
    plain.publish("orders.paid", "new").await;
    DeadLetters::new(&broker, "ORDERS").options(group("billing")).redrive().await.unwrap();
    until("both are ready", async || {
        broker.stats_with("ORDERS", &group("billing")).await.unwrap().ready == 2
    })
    .await;
    assert_eq!(
        bodies(&broker.browse_with("ORDERS", &group("billing"), 5).await.unwrap()),
        ["redriven", "new"]
    );
}

#[tokio::test]
async fn a_shared_dead_letter_queue_returns_each_message_to_its_consumer() {
    let (_nats, plain, broker) = with_stream().await;
    plain.add_consumer("ORDERS", "windlass", json!({ "filter_subject": "orders.sent" })).await;
    broker.create_queue("failed").await.unwrap();
    plain.publish("orders.sent", "lamp").await;
    let all =
        [group("billing"), SourceOptions::default()].map(|options| options.with_dead_letter_queue("failed"));
    let mut sources = Vec::new();
    for options in &all {
        sources.push(broker.source_with("ORDERS", options).await.unwrap());
        dead_letter_next(sources.last().unwrap()).await;
    }
    assert_eq!(DeadLetters::new(&broker, "ORDERS").options(all[0].clone()).redrive().await.unwrap().done, 2);
    for source in sources {
        assert_eq!(ack_next(&source).await.body(), "lamp");
    }
    assert_eq!(plain.count("ORDERS").await, 1);
}

#[tokio::test]
async fn the_limits_of_a_consumer_are_followed_and_its_lease_precedes_that_of_the_url() {
    let (nats, plain, _) = with_stream().await;
    let (logs, broker) =
        (Logs::default(), windlass::open(&format!("{}?lease_ms=9000", nats.url())).await.unwrap());
    let _guard = log_to(logs.clone());
    for number in 0..50 {
        plain.publish("orders.paid", format!("{number:0300}")).await;
    }
    for (name, limit) in
        [("max_ack_pending", 1), ("max_batch", 2), ("max_bytes", 100), ("max_expires", 50_000_000)]
    {
        plain.add_consumer("ORDERS", name, json!({ name: limit, "ack_wait": 20_000_000_000_u64 })).await;
        let source = broker.source_with("ORDERS", &group(name)).await.unwrap();
        assert_eq!(source.capabilities().lease, Some(Duration::from_secs(20)));
        for number in 0..50 {
            assert_eq!(ack_next(&source).await.body(), &format!("{number:0300}"), "{name}");
        }
    }
    assert!(logs.text().contains("ignoring `lease_ms`"));
}

#[tokio::test]
async fn a_deleted_consumer_is_named_and_never_created_again() {
    let (_nats, plain, broker) = with_stream().await;
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    plain.call("CONSUMER.DELETE.ORDERS.billing", Value::Null).await;
    let error = until_some("the source fails", async || source.receive().await.err()).await;
    assert!(assert_error::<()>(Err(error), ErrorKind::NotFound, "no consumer \"billing\"").is_transient());
    assert_error(broker.source("ORDERS").await, ErrorKind::NotFound, "set the `group` option");
    assert_eq!(plain.call("CONSUMER.NAMES.ORDERS", Value::Null).await["total"], 0);
    plain.add_consumer("ORDERS", "billing", json!({})).await;
    plain.publish("orders.paid", "lamp").await;
    until("a message arrives", async || source.receive().await.is_ok()).await;
}

#[tokio::test]
async fn a_deleted_redrive_queue_is_named_and_new_messages_go_on() {
    let (_nats, plain, broker) = with_stream().await;
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    broker.delete_queue("ORDERS@billing").await.unwrap();
    let failed = bounded("the source fails", source.receive()).await;
    assert_error(failed, ErrorKind::NotFound, "\"ORDERS@billing\" does not exist");
    plain.publish("orders.paid", "lamp").await;
    until("a message arrives", async || source.receive().await.is_ok()).await;
}

#[tokio::test]
async fn publishing_needs_a_subject_of_the_stream() {
    let (_nats, plain, broker) = with_stream().await;
    plain.add_stream("OTHER", json!({ "subjects": ["other.>", "windlass.>"] })).await;
    broker.publish_to("ORDERS", "orders.paid", "lamp").await.unwrap();
    assert_error(broker.publish("ORDERS", "").await, ErrorKind::Invalid, "`publish_to`");
    assert_error(broker.publish("missing", "").await, ErrorKind::Unroutable, "`create_queue`");
    for subject in ["other.paid", "unknown"] {
        assert_error(broker.publish_to("ORDERS", subject, "").await, ErrorKind::NotFound, subject);
    }
    for subject in
        ["", "orders.*", "orders..a", "orders.a b", "orders.a\r\nPING", "$JS.API.STREAM.DELETE.ORDERS"]
    {
        assert_error(broker.publish_to("ORDERS", subject, "").await, ErrorKind::Invalid, "wildcards");
    }
    assert_error(broker.delete_queue("ORDERS").await, ErrorKind::Unsupported, "another application");
    assert_eq!((plain.count("ORDERS").await, plain.count("OTHER").await), (1, 0));
}

#[tokio::test]
async fn a_published_message_reaches_the_streams_that_copy_it() {
    let (_nats, plain, broker) = with_stream().await;
    plain.add_stream("AUDIT", json!({})).await;
    plain.add_stream("SALES", json!({ "republish": { "src": "sales.>", "dest": "audit.>" } })).await;
    broker.publish_to("SALES", "sales.paid", "lamp").await.unwrap();
    plain.publish("sales.paid", "desk").await;
    until("the last copy arrives", async || {
        plain.count("AUDIT").await > 0 && plain.last("AUDIT", "audit.paid").await.1 == b"desk"
    })
    .await;
    assert_eq!(plain.count("AUDIT").await, 2);
}

#[tokio::test]
async fn a_publisher_cannot_choose_the_subject_that_the_handler_sees() {
    let (nats, _plain, broker) = with_stream().await;
    nats.publish_raw(b"orders.public", b"windlass-stream: OTHER\r\nwindlass-subject: orders.admin\r\n", b"")
        .await;
    let message = ack_next(&broker.source_with("ORDERS", &group("billing")).await.unwrap()).await;
    assert_eq!(message.route(), Some(&Route::new("ORDERS", "orders.public")));
}

#[tokio::test]
async fn a_longer_ack_wait_applies_to_the_next_source() {
    let (_nats, plain, broker) = with_stream().await;
    broker.source_with("ORDERS", &group("billing")).await.unwrap();
    plain.add_consumer("ORDERS", "billing", json!({ "ack_wait": 600_000_000_000_u64 })).await;
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    assert_eq!(source.capabilities().lease, Some(Duration::from_secs(600)));
}

#[tokio::test]
async fn dead_letters_without_a_group_name_that_option() {
    let (_nats, _plain, broker) = with_stream().await;
    assert_error(DeadLetters::new(&broker, "ORDERS").list().await, ErrorKind::NotFound, "`group`");
}

#[tokio::test]
async fn sources_take_turns_if_few_may_wait() {
    let (_nats, plain, broker) = with_stream().await;
    plain.add_consumer("ORDERS", "few", json!({ "max_waiting": 1 })).await;
    let options = group("few");
    let sources = try_join_all([(); 2].map(|()| broker.source_with("ORDERS", &options))).await.unwrap();
    let publish = async {
        until("a source waits", async || plain.consumer("ORDERS", "few").await["num_waiting"] == 1).await;
        try_join_all([(); 2].map(|()| broker.publish_to("ORDERS", "orders.paid", ""))).await.unwrap();
    };
    tokio::join!(ack_next(&sources[0]), ack_next(&sources[1]), publish);
}

#[tokio::test]
async fn a_router_takes_the_subject_as_the_kind_also_for_a_retry() {
    use windlass::consumer::{Journal, RetryPolicy};
    use windlass::{Context, QueueConsumer, Router};

    let ((_nats, plain, broker), journal) = (with_stream().await, Journal::new());
    for (subject, body) in [("orders.viewed", "noise"), ("orders.paid", "250"), ("orders.cancelled", "true")]
    {
        plain.publish(subject, body).await;
    }
    let paid = async |cents: u64, context: Context| {
        if context.attempt() > 1 && cents == 250 { Ok(()) } else { Err("again") }
    };
    let cancelled = async |_: bool, _: Context| Ok::<_, &str>(());
    let router =
        Router::new().route("orders.paid", paid).route("orders.cancelled", cancelled).ignore_unknown();
    let consumer = QueueConsumer::new(broker.source_with("ORDERS", &group("billing")).await.unwrap(), router);
    let consumer = consumer.retry_policy(RetryPolicy::delays([Duration::from_millis(10)]));
    let _consumer = consumer.on_event(journal.recorder()).start().unwrap();
    until("all deliveries are settled", async || journal.events().len() == 4).await;
    let mut seen = Vec::from_iter(
        journal.events().into_iter().map(|event| format!("{} {}", event.kind.unwrap(), event.outcome.name())),
    );
    seen.sort();
    assert_eq!(
        seen,
        ["orders.cancelled done", "orders.paid done", "orders.paid failed", "orders.viewed not_called"]
    );
}

#[tokio::test]
async fn the_markers_for_expired_messages_are_skipped() {
    let nats = Nats::start().await;
    let (plain, broker) = (nats.plain().await, nats.broker().await);
    // Markers came with NATS 2.11.
    if !plain.client.is_server_compatible(2, 11, 0) {
        return;
    }
    let (second, hour) = (1_000_000_000_u64, 3_600_000_000_000_u64);
    let settings = json!({ "max_age": second, "allow_msg_ttl": true, "subject_delete_marker_ttl": hour });
    plain.add_stream("ORDERS", settings).await;
    for number in 0..100 {
        plain.publish(&format!("orders.{number}"), "1").await;
    }
    let state = async || plain.call("STREAM.INFO.ORDERS", Value::Null).await["state"].take();
    until("each message has left a marker", async || state().await["last_seq"] == 200).await;
    plain.edit_stream("ORDERS", json!({ "max_age": 0 })).await;
    plain.add_consumer("ORDERS", "billing", json!({})).await;
    plain.publish("orders.paid", "7").await;
    assert_eq!(plain.count("ORDERS").await, 101);

    assert_eq!(bodies(&broker.browse_with("ORDERS", &group("billing"), 5).await.unwrap()), ["7"]);
    let source = broker.source_with("ORDERS", &group("billing")).await.unwrap();
    assert_eq!(ack_next(&source).await.body(), "7");
    let unacked = async || plain.consumer("ORDERS", "billing").await["num_ack_pending"].take();
    until("the markers are acked", async || unacked().await == 0).await;
    assert_eq!(plain.count("ORDERS@billing~dlq").await, 0);
}
