//! Settings that would lose messages.

use serde_json::{Value, json};
use windlass::ErrorKind;

use crate::steps::{assert_error, group, with_queue, with_stream};
use crate::support::{Logs, log_to};

#[tokio::test]
async fn a_consumer_that_would_lose_messages_is_refused_with_the_fix() {
    let (_nats, plain, broker) = with_stream().await;
    plain.publish("orders.paid", "lamp").await;
    let (second, hour) = (1_000_000_000_u64, 3_600_000_000_000_u64);
    let faults = [
        (json!({ "deliver_subject": "pushed" }), "create a pull consumer"),
        (json!({ "ack_policy": "none" }), "`ack_policy: explicit`"),
        (json!({ "ack_policy": "all" }), "`ack_policy: explicit`"),
        (json!({ "durable_name": "", "inactive_threshold": hour }), "`durable_name`"),
        (json!({ "inactive_threshold": hour }), "remove its `inactive_threshold`"),
        (json!({ "backoff": [second, hour], "max_deliver": 5 }), "`backoff`"),
        (json!({ "max_deliver": 5 }), "set `max_deliver` to -1"),
        (json!({ "headers_only": true }), "`headers_only`"),
        (json!({ "mem_storage": true }), "`mem_storage`"),
        (json!({ "ack_wait": second / 10 }), "`ack_wait`"),
    ];
    let groups = json!({ "priority_groups": ["a"], "priority_policy": "overflow" });
    let faults = faults.into_iter().chain(plain.has_schedules().then_some((groups, "`priority_groups`")));
    for (number, (settings, fix)) in faults.enumerate() {
        let name = format!("c{number}");
        plain.add_consumer("ORDERS", &name, settings).await;
        let error =
            assert_error(broker.source_with("ORDERS", &group(&name)).await, ErrorKind::Unsupported, fix);
        assert!(error.to_string().contains(&format!("consumer \"{name}\" of stream \"ORDERS\"")), "{error}");
        assert_eq!(plain.consumer("ORDERS", &name).await["num_pending"], 1);
    }
    assert_eq!(
        plain.call("STREAM.NAMES", Value::Null).await["total"],
        1,
        "a refused source has created a stream"
    );
}

#[tokio::test]
async fn a_dead_letter_queue_that_would_lose_messages_is_refused_with_the_fix() {
    let (_nats, plain, broker) = with_stream().await;
    let open = async |queue: &str| {
        broker.source_with("ORDERS", &group("billing").with_dead_letter_queue(queue)).await
    };
    assert_error(open("missing").await, ErrorKind::NotFound, "\"missing\" does not exist");
    plain.add_stream("FOREIGN", json!({})).await;
    assert_error(open("FOREIGN").await, ErrorKind::Unsupported, "`create_queue`");
    let in_memory =
        json!({ "subjects": ["windlass.volatile"], "retention": "workqueue", "storage": "memory" });
    plain.add_stream("volatile", in_memory).await;
    broker.create_queue("volatile").await.unwrap();
    assert_error(open("volatile").await, ErrorKind::Unsupported, "when the server stops");
    let faults = [
        (json!({ "max_msgs": 10, "discard": "old" }), "its limits"),
        (json!({ "max_bytes": 10_000_000, "discard": "old" }), "its limits"),
        (json!({ "max_msgs_per_subject": 10 }), "`max_msgs_per_subject`"),
        (json!({ "max_msg_size": 1_000 }), "raise its `max_msg_size` to 1048576"),
    ];
    for (number, (settings, fix)) in faults.into_iter().enumerate() {
        let queue = format!("failed{number}");
        broker.create_queue(&queue).await.unwrap();
        plain.edit_stream(&queue, settings).await;
        assert_error(open(&queue).await, ErrorKind::Unsupported, fix);
    }
}

#[tokio::test]
async fn a_missing_dead_letter_queue_is_created_and_limits_that_delete_messages_are_logged() {
    let (nats, broker) = with_queue().await;
    let (plain, logs) = (nats.plain().await, Logs::default());
    let _guard = log_to(logs.clone());
    broker.delete_queue("orders.dlq").await.unwrap();
    broker.source("orders").await.unwrap();
    assert!(!logs.text().contains("WARN"), "{}", logs.text());
    plain.edit_stream("orders~dlq", json!({ "max_age": 3_600_000_000_000_u64 })).await;
    plain.edit_stream("orders", json!({ "max_age": 3_600_000_000_000_u64 })).await;
    broker.source("orders").await.unwrap();
    assert_eq!(logs.text().matches("remove its `max_age`").count(), 2, "{}", logs.text());
}

#[tokio::test]
async fn a_queue_that_was_changed_so_that_it_loses_messages_is_refused_with_the_fix() {
    let (nats, broker) = with_queue().await;
    let plain = nats.plain().await;
    plain.edit_stream("orders", json!({ "max_msgs": 10, "discard": "old" })).await;
    let error = assert_error(broker.source("orders").await, ErrorKind::Unsupported, "its limits");
    // The server refuses `discard: new` for a stream with schedules.
    assert_eq!(error.to_string().contains("`discard: new`"), !plain.has_schedules(), "{error}");

    plain.edit_stream("orders", json!({ "max_msgs": -1 })).await;
    plain.call("CONSUMER.DELETE.orders.windlass", Value::Null).await;
    plain.add_consumer("orders", "windlass", json!({})).await;
    assert_error(
        broker.source("orders").await,
        ErrorKind::Unsupported,
        "`filter_subject` to `windlass.orders`",
    );
}

#[tokio::test]
async fn redriven_messages_must_neither_expire_nor_be_the_dead_letters() {
    let (_nats, plain, broker) = with_stream().await;
    broker.create_queue("ORDERS@billing").await.unwrap();
    let looping = group("billing").with_dead_letter_queue("ORDERS@billing");
    assert_error(
        broker.source_with("ORDERS", &looping).await,
        ErrorKind::Invalid,
        "redelivered to the handler",
    );
    plain.edit_stream("ORDERS@billing", json!({ "max_age": 3_600_000_000_000_u64 })).await;
    assert_error(broker.source_with("ORDERS", &group("billing")).await, ErrorKind::Unsupported, "`max_age`");
    assert_error(broker.source_with("ORDERS", &group("a%b")).await, ErrorKind::Invalid, "`group`");
}

#[tokio::test]
async fn a_stream_that_confirms_before_it_writes_is_reported_and_gets_no_dead_letters_of_a_safer_one() {
    let ((_nats, plain, broker), logs) = (with_stream().await, Logs::default());
    // Both features came with NATS 2.12.
    if !plain.has_schedules() {
        return;
    }
    let _guard = log_to(logs.clone());
    let settings =
        json!({ "subjects": ["windlass.hasty"], "retention": "workqueue", "persist_mode": "async" });
    plain.add_stream("hasty", settings).await;
    broker.create_queue("hasty").await.unwrap();

    broker.source("hasty").await.unwrap();
    assert_eq!(logs.count("has `persist_mode: async`"), 1, "{}", logs.text());
    let opened = broker.source_with("ORDERS", &group("billing").with_dead_letter_queue("hasty")).await;
    assert_error(opened, ErrorKind::Unsupported, "`persist_mode: async`");
}
