//! Each line of the guide `producers`, with the messages of that producer. The tests of AMQP 1.0 have a real broker.

#[allow(unreachable_pub)]
#[path = "../support/producers.rs"]
mod lines;

use serde_json::json;
use windlass::engine::json;
use windlass::{Context, HandlerError, Message, Router};

use self::lines::{call, cancelled, captured, created, inserted, router};

fn message(producer: &str, name: &str) -> Message {
    let sent = captured(producer, name);
    let mut properties = json!({"headers": sent.get("headers").unwrap_or(&json!({}))});
    for name in ["content_type", "content_encoding"] {
        properties[name] = sent["properties"][name].clone();
    }
    let message = json::read(Message::new(""), &properties.to_string()).unwrap();
    match sent["body"].as_str() {
        Some(body) => message.with_body(body.to_owned()),
        None => message.with_header("windlass-tombstone", true),
    }
}

#[test]
fn these_tests_have_each_line_of_the_guide() {
    let tested = include_str!("../support/producers.rs").replace(char::is_whitespace, "");
    let guide = include_str!("../../docs/reference/producers.md");
    let lines = Vec::from_iter(guide.split("let router =").skip(1).filter_map(|rest| rest.split(';').next()));
    assert_eq!(lines.len(), 7);
    for line in lines {
        assert!(tested.contains(&line.replace(char::is_whitespace, "")), "{line}");
    }
}

#[tokio::test]
async fn each_message_reaches_its_handler() {
    for producer in ["spring", "masstransit", "symfony", "nestjs"] {
        assert_eq!(call(router(producer), message(producer, "created")).await, "created 7");
        assert_eq!(call(router(producer), message(producer, "cancelled")).await, "cancelled 8");
    }
    for (producer, name, expected) in [
        ("spring", "timer", "cancelled 8"),
        ("spring", "forwarded", "cancelled 8"),
        ("symfony", "delayed", "cancelled 8"),
        ("symfony", "retried", "created 7"),
        ("celery", "created_kwargs", "created 7"),
        ("celery", "countdown", "cancelled 8"),
        ("s3", "created_raw", "uploaded orders/7.json"),
        ("s3", "removed_raw", ""),
        ("debezium", "insert", "inserted 7"),
        ("debezium", "delete", "deleted 8"),
        ("debezium", "tombstone", "skipped"),
    ] {
        assert_eq!(call(router(producer), message(producer, name)).await, expected, "{producer}: {name}");
    }
}

#[tokio::test]
async fn the_variants_in_the_guide_work() {
    let positional = async |(id,): (u64,), _: Context| Ok::<_, HandlerError>(format!("created {id}"));
    let celery = Router::by_header("task").payload_field("0").route("shop.tasks.order_created", positional);
    assert_eq!(call(celery, message("celery", "created")).await, "created 7");

    let nestjs = Router::by_field("pattern.action").payload_field("data").route("created", created);
    assert_eq!(call(nestjs, message("nestjs", "created_object_pattern")).await, "created 7");

    let debezium = Router::by_field("payload.op").payload_field("payload").route("c", inserted);
    assert_eq!(call(debezium, message("debezium", "insert_with_schema")).await, "inserted 7");

    for (name, expected) in [("created", "created 7"), ("cancelled", "cancelled 8")] {
        let masstransit = Router::by_field("messageType")
            .payload_field("message")
            .route("urn:message:Shop.Contracts:IOrderEvent", cancelled)
            .route("urn:message:Shop.Contracts:OrderCreated", created);
        assert_eq!(call(masstransit, message("masstransit", name)).await, expected);
    }
}

#[tokio::test]
async fn a_message_that_is_not_supported_gets_its_reason_and_is_not_ignored() {
    for (producer, name, expected) in [
        ("symfony", "php_serializer", "no header `type`"),
        ("nestjs", "created_object_pattern", "route by a field or header that holds a string"),
        ("celery", "created", "missing field `id`"),
        ("s3", "test_event_raw", "no field `Records.0.eventName`"),
    ] {
        let error = call(router(producer), message(producer, name)).await;
        assert!(error.contains(expected), "{producer}: {error}");
    }
}

#[tokio::test]
async fn a_message_from_windlass_needs_no_envelope() {
    let own = Message::new(r#"{"id": 7, "data": {"id": 1}}"#).with_kind("order.created");
    assert_eq!(call(router("nestjs"), own).await, "created 7");
    let error = call(router("nestjs"), Message::new(r#"{"pattern": "order.created", "id": 7}"#)).await;
    assert!(error.contains("check `payload_field`"), "{error}");
}
