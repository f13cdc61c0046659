//! The limits of a small hosting plan: connections, and unacknowledged messages.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use futures::TryStreamExt;
use lapin::protocol::{AMQPClass, basic, channel};
use serde_json::json;
use windlass::clock::{Clock, SystemClock};
use windlass::source::Nack;
use windlass::{Broker, ConsumerHandle, Context, ErrorKind, HandlerError, QueueConsumer};

use crate::gateway::{Gateway, Rules};
use crate::support::rabbit::{Node, Raw};
use crate::support::{Logs, bounded, is_empty, log_to, receive, until, until_some};

#[tokio::test]
async fn a_start_at_the_connection_limit_names_it_and_waits_for_a_free_connection() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let node = Node::shared().await;
    for (user, limit) in [
        ("small-plan-1", "/api/user-limits/small-plan-1/max-connections".to_owned()),
        ("small-plan-2", node.api_path("vhost-limits", "max-connections")),
    ] {
        let url = node.uri_of(user, [".*"; 3]).await;
        assert_eq!(node.management().request("PUT", &limit, Some(&json!({"value": 1}))).await.0, 204);
        let old_replica =
            until_some("a connection is free", async || Raw::try_connect(&url).await.ok()).await;
        until("the broker counts the connection", async || Raw::try_connect(&url).await.is_err()).await;

        let error = windlass::open(&format!("{url}?startup_timeout_ms=10000")).await.unwrap_err();
        let text = format!("{error:?}");
        assert_eq!((error.kind(), error.is_transient()), (ErrorKind::Disconnected, true), "{text}");
        assert!(text.contains("connection limit (1) is reached; raise"), "{text}");
        assert!(!text.contains("check that the broker is running"), "{text}");
        assert!(!text.contains("password") && !text.contains(user), "{text}");

        let warnings = logs.count("connection limit");
        let patient = format!("{url}?startup_timeout_ms=0");
        let new_replica = tokio::spawn(async move { windlass::open(&patient).await });
        until("the new replica is refused", async || logs.count("connection limit") > warnings).await;
        old_replica.close().await;
        let broker = bounded("the new replica starts", new_replica).await.unwrap().unwrap();
        broker.close().await.unwrap();
    }
}

/// The publishing connection opens at the first retry.
#[tokio::test]
async fn a_retry_keeps_its_delay_and_its_attempt_without_a_second_connection() {
    let (node, broker) = crate::broker_with("orders").await;
    broker.publish("orders", "1").await.unwrap();
    let url = node.uri_of("one-connection", [".*"; 3]).await;
    let limit = "/api/user-limits/one-connection/max-connections";
    assert_eq!(node.management().request("PUT", limit, Some(&json!({"value": 1}))).await.0, 204);
    let limited = windlass::open(&url).await.unwrap();
    until("the broker counts the connection", async || Raw::try_connect(&url).await.is_err()).await;

    let source = limited.source("orders").await.unwrap();
    let delay = Duration::from_secs(1);
    let first = receive(&source).await;
    let failed_at = SystemClock.now();
    source.nack(first.receipt, Nack::retry_after(delay, "busy")).await.unwrap();
    assert_eq!(receive(&source).await.message.attempt(), 2);
    assert!(SystemClock.now() - failed_at >= delay);
}

const MAX_UNACKED: usize = 1_000;

/// Closes a connection that has too many unacknowledged messages.
#[derive(Clone, Default)]
struct UnackedLimit {
    tags: HashMap<u16, BTreeSet<u64>>,
    /// The highest number on any connection.
    peak: Arc<AtomicUsize>,
}

impl Rules for UnackedLimit {
    fn pass(&mut self, channel: u16, method: &mut AMQPClass) -> bool {
        use basic::AMQPMethod::{Ack, Deliver, Nack};
        let tags = self.tags.entry(channel).or_default();
        match *method {
            AMQPClass::Basic(Deliver(basic::Deliver { delivery_tag, .. })) => _ = tags.insert(delivery_tag),
            AMQPClass::Basic(
                Ack(basic::Ack { delivery_tag, multiple }) | Nack(basic::Nack { delivery_tag, multiple, .. }),
            ) => match multiple {
                true => *tags = tags.split_off(&(delivery_tag + 1)),
                false => _ = tags.remove(&delivery_tag),
            },
            AMQPClass::Channel(channel::AMQPMethod::CloseOk(_)) => tags.clear(),
            _ => {}
        }
        let unacked = self.tags.values().map(BTreeSet::len).sum();
        self.peak.fetch_max(unacked, Relaxed);
        unacked <= MAX_UNACKED
    }
}

/// Starts a consumer whose 5 keys leave most of its workers idle, so that it prefetches all that it may.
async fn start_ordered(broker: &Broker, max_prefetch: usize, calls: &Arc<AtomicUsize>) -> ConsumerHandle {
    let calls = Arc::clone(calls);
    let handler = move |_: u32, _: Context| {
        calls.fetch_add(1, Relaxed);
        async {
            SystemClock.sleep(Duration::from_millis(2)).await;
            Ok::<_, HandlerError>(())
        }
    };
    QueueConsumer::new(broker.source("orders").await.unwrap(), handler)
        .max_concurrent(100)
        .ordered_by_payload(|number: &u32| number % 5)
        .max_prefetch(max_prefetch)
        .start()
        .unwrap()
}

/// Returns a broker behind the limit, whose queue has this many messages.
async fn limited_broker(rules: UnackedLimit, messages: usize) -> (Gateway, Broker) {
    let gateway = Gateway::start(Node::shared().await, rules).await;
    let broker = windlass::open(&format!("{}?publish_timeout_ms=60000", gateway.url)).await.unwrap();
    broker.create_queue("orders").await.unwrap();
    broker
        .publish_all("orders", (0..messages).map(|number| number.to_string()))
        .try_collect::<()>()
        .await
        .unwrap();
    (gateway, broker)
}

/// The page on hosting recommends this setting.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_prefetch_of_400_stays_within_1000_unacked_messages() {
    let rules = UnackedLimit::default();
    let (_gateway, broker) = limited_broker(rules.clone(), 5_000).await;
    let calls = Arc::default();
    let consumer = start_ordered(&broker, 400, &calls).await;
    until("all messages are handled", async || calls.load(Relaxed) >= 5_000).await;
    assert!(consumer.stop().await.error.is_none());
    let peak = rules.peak.load(Relaxed);
    assert!((400..=MAX_UNACKED).contains(&peak), "{peak}");
    assert_eq!(calls.load(Relaxed), 5_000);
    assert!(is_empty(&broker, "orders").await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_default_prefetch_can_exceed_1000_unacked_messages() {
    let rules = UnackedLimit::default();
    let (_gateway, broker) = limited_broker(rules.clone(), 5_000).await;
    let _consumer = start_ordered(&broker, 2_000, &Arc::default()).await;
    until("the limit is exceeded", async || rules.peak.load(Relaxed) > MAX_UNACKED).await;
}
