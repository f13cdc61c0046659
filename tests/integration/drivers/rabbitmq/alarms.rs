//! A broker that cannot store retries.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use serde_json::json;
use windlass::codec::Raw as RawCodec;
use windlass::consumer::RetryPolicy;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::foreign::{ALL, Foreign};
use crate::support::rabbit::{Node, Options, Series};
use crate::support::until;

const MESSAGES: usize = 3_000;

/// Consumes a backlog in which each tenth message fails, and waits for an hour. These are more than a prefetch.
async fn drain(queue: &Foreign<'_>) {
    let calls = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&calls);
    let handle = move |_: Bytes, context: Context| {
        let id: usize = context.message().id().parse().unwrap();
        noted.lock().unwrap().push(id);
        std::future::ready(if id.is_multiple_of(10) { Err(HandlerError::failed("test")) } else { Ok(()) })
    };
    let source = queue.connect(ALL).await.source(&queue.name).await.unwrap();
    let retries = RetryPolicy::delays([Duration::from_secs(3_600)]);
    let consumer = QueueConsumer::with_codec(source, RawCodec, handle)
        .max_concurrent(4)
        .retry_policy(retries)
        .start()
        .unwrap();
    until("the healthy messages are acked", async || consumer.stats().acked as usize == MESSAGES / 10 * 9)
        .await;
    assert_eq!(calls.lock().unwrap().len(), MESSAGES, "{}", queue.name);
    consumer.stop().await;
    queue.until_counts(MESSAGES as u32 / 10, 0).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn retries_that_the_broker_cannot_store_wait_in_the_process_and_hold_up_nothing() {
    let (node, mut queues) = (Node::start(Options::new()).await, Vec::new());
    for (name, is_single) in [("limit", false), ("memory", false), ("disk", true)] {
        // From RabbitMQ 4.3 on, only a classic queue lets a single active consumer raise its prefetch.
        let kind = if is_single && node.series() >= Series(4, 3) { "classic" } else { "quorum" };
        let arguments = json!({"x-queue-type": kind, "x-single-active-consumer": is_single});
        let queue = Foreign::on(&node, name, arguments).await;
        queue.fill(0..MESSAGES, 10).await;
        queues.push(queue);
    }
    node.ctl(&["set_vhost_limits", r#"{"max-queues": 3}"#]).await;
    drain(&queues[0]).await;
    node.memory_alarm(true).await;
    drain(&queues[1]).await;
    node.ctl(&["set_disk_free_limit", "100000GB"]).await;
    node.ctl(&["set_vm_memory_high_watermark", "absolute", "2GB"]).await;
    drain(&queues[2]).await;
}
