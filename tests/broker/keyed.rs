//! Keyed queues in memory, and their refusal where a broker has none.

use std::time::Duration;

use windlass::ErrorKind::{Invalid, Unsupported};
use windlass::memory::MemoryBroker;

use crate::support::keyed_cases::keyed_tests;

keyed_tests!(async { MemoryBroker::new().broker() });

#[tokio::test]
async fn each_refusal_names_its_fix() {
    let refusals = [
        ("rabbitmq", "orders", 2, Unsupported, "set `max_per_key` to 1"),
        ("amqp10", "orders", 1, Unsupported, "`amqp://`"),
        ("nats", "orders", 1, Unsupported, "PostgreSQL"),
        ("bullmq", "orders", 1, Unsupported, "PostgreSQL"),
        ("sqs", "orders", 1, Unsupported, "`.fifo`"),
        ("sqs", "orders.fifo", 2, Unsupported, "set `max_per_key` to 1"),
        ("kafka", "orders", 2, Unsupported, "set `max_per_key` to 1"),
        ("redis", "orders", 0, Invalid, "use 1 for ordering"),
        ("redis", "orders", usize::MAX, Invalid, "up to 10000"),
        ("redis", "orders.dlq", 1, Invalid, "name of the original queue"),
    ];
    for (like, queue, limit, kind, fix) in refusals {
        let broker = MemoryBroker::new().like(like).unwrap().broker();
        for result in
            [broker.create_keyed_queue(queue, limit).await, broker.convert_queue(queue, Some(limit)).await]
        {
            let error = result.unwrap_err();
            assert!(error.kind() == kind && error.to_string().contains(fix), "{like}: {error}");
        }
        let calls = u32::from(kind == Unsupported);
        assert_eq!(broker.shared_limit("api", calls, Duration::from_secs(1)).await.unwrap_err().kind(), kind);
    }
}

#[tokio::test]
async fn rabbitmq_converts_no_queue() {
    let broker = MemoryBroker::new().like("rabbitmq").unwrap().broker();
    broker.create_keyed_queue("orders", 1).await.unwrap();
    for limit in [Some(1), None] {
        let error = broker.convert_queue("orders", limit).await.unwrap_err();
        assert!(error.kind() == Unsupported && error.to_string().contains("`windlass move`"), "{error}");
    }
}
