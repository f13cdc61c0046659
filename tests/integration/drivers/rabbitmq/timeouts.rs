//! Handlers that are slow, compared with the `consumer_timeout` of the broker.

use std::collections::HashSet;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use serde_json::json;
use windlass::clock::{Clock, SystemClock};
use windlass::codec::Raw as RawCodec;
use windlass::consumer::RetryPolicy;
use windlass::{Context, HandlerError, QueueConsumer};

use crate::foreign::{ALL, Foreign, Handled, NO_CONFIGURE};
use crate::support::rabbit::{Node, Options, Series};
use crate::support::{Direction, Logs, Proxy, log_to, receive, until, until_some};

const TIMEOUT: Duration = Duration::from_secs(4);

async fn impatient_node() -> Node {
    let node =
        Node::start(Options::new().config(format!("consumer_timeout = {}", TIMEOUT.as_millis()))).await;
    node.check_timeouts_often().await;
    node
}

/// Returns true if a consumer of this type of queue can set its own timeout. A single active one then never hands over.
fn has_own_timeout(node: &Node, kind: &str) -> bool {
    kind == "quorum" && node.series() >= Series(4, 3)
}

async fn single<'a>(node: &'a Node, name: &str, kind: &str) -> Foreign<'a> {
    Foreign::on(node, name, json!({"x-queue-type": kind, "x-single-active-consumer": true})).await
}

/// Consumes up to the message `last`. From the message `slow` on, each takes an eighth of the timeout. Returns the id and
/// the unsettled deliveries of each call.
async fn consume(queue: &Foreign<'_>, permissions: [&str; 3], slow: usize, last: usize) -> Vec<(usize, u32)> {
    let calls = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&calls);
    let handle = move |_: Bytes, context: Context| {
        let id: usize = context.message().id().parse().unwrap();
        noted.lock().unwrap().push((id, context.message().unsettled_deliveries()));
        async move {
            if id >= slow {
                SystemClock.sleep(TIMEOUT / 8).await;
            }
            Ok::<_, HandlerError>(())
        }
    };
    let source = queue.connect(permissions).await.source(&queue.name).await.unwrap();
    let consumer = QueueConsumer::with_codec(source, RawCodec, handle).max_concurrent(1).start().unwrap();
    until("the last message is handled", async || calls.lock().unwrap().iter().any(|(id, _)| *id >= last))
        .await;
    consumer.stop().await;
    calls.lock().unwrap().clone()
}

#[tokio::test]
#[ignore = "slow"]
async fn a_slow_single_active_consumer_holds_no_more_than_it_can_handle_in_time() {
    let node = impatient_node().await;
    if node.series() < Series(4, 0) {
        return crate::support::skip("the server cannot change a prefetch");
    }
    let cases = [("quorum", ALL), ("quorum", NO_CONFIGURE), ("classic", ALL), ("classic", NO_CONFIGURE)];
    join_all(cases.into_iter().enumerate().map(async |(index, (kind, permissions))| {
        let queue = single(&node, &format!("slow-{index}"), kind).await;
        queue.fill(0..200, 10).await;
        let calls = consume(&queue, permissions, 0, 20).await;
        assert_eq!(calls[..20], Vec::from_iter((0..20).map(|id| (id, 0))), "{}", queue.name);
    }))
    .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn messages_time_out_only_once_if_a_single_active_consumer_becomes_slow() {
    let node = impatient_node().await;
    let queue = single(&node, "slowing", "quorum").await;
    queue.fill(0..1_500, 10).await;
    let calls = consume(&queue, ALL, 1_000, 1_040).await;
    assert!(calls.iter().all(|(_, failures)| *failures <= 1), "{:?}", &calls[1_000..]);
    assert!(calls.len() <= 1_045, "{:?}", &calls[1_000..]);
}

/// Free workers keep asking for messages, but these could only wait for their key.
#[tokio::test]
#[ignore = "slow"]
async fn messages_that_wait_for_their_key_time_out_only_once() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let node = impatient_node().await;
    let queue = single(&node, "one-key", "quorum").await;
    queue.fill(0..200, 10).await;
    let source = queue.connect(ALL).await.source(&queue.name).await.unwrap();
    let consumer = QueueConsumer::with_codec(source, RawCodec, async |_: Bytes, _: Context| {
        SystemClock.sleep(TIMEOUT / 16).await;
        Ok::<_, HandlerError>(())
    });
    let consumer = consumer.max_concurrent(32).ordered_by(|_| Some("key")).start().unwrap();
    until("three timeouts could have passed", async || consumer.stats().acked >= 60).await;
    let timeouts = usize::from(!has_own_timeout(&node, "quorum"));
    assert_eq!(logs.count("will redeliver the unsettled messages"), timeouts, "{}", logs.text());
    consumer.stop().await;
}

/// Lets the first of three messages with one key fail for four timeouts.
async fn retry_in_place(node: &Node, name: String) {
    let queue = Foreign::on(node, &name, json!({"x-queue-type": "quorum"})).await;
    queue.fill(0..3, 10).await;
    let calls = Arc::new(Mutex::new(Vec::new()));
    let noted = Arc::clone(&calls);
    let handle = move |_: Bytes, context: Context| {
        let id: usize = context.message().id().parse().unwrap();
        noted.lock().unwrap().push((id, context.attempt()));
        std::future::ready(if id == 0 { Err(HandlerError::failed("down")) } else { Ok(()) })
    };
    let source = queue.connect(ALL).await.source(&queue.name).await.unwrap();
    let consumer =
        QueueConsumer::with_codec(source, RawCodec, handle).max_concurrent(4).ordered_by(|_| Some("key"));
    let consumer = consumer.retry_policy(RetryPolicy::delays([Duration::from_secs(4); 2])).start().unwrap();
    until("the later messages are handled", async || consumer.stats().acked >= 2).await;
    let stats = consumer.stop().await.stats;
    let (mut calls, times_out) = (calls.lock().unwrap().clone(), !has_own_timeout(node, "quorum"));
    if times_out {
        // A timeout can fall between a call and its settlement, and the call is then repeated.
        let mut seen = HashSet::new();
        calls.retain(|call| seen.insert(*call));
    }
    assert_eq!(calls, [(0, 1), (0, 2), (0, 3), (1, 1), (2, 1)], "{name}");
    assert_eq!((stats.dead_lettered > 0, stats.not_settled > 0), (true, times_out), "{name}: {stats:?}");
}

#[tokio::test]
async fn retries_in_place_that_outlast_the_timeout_keep_their_order_and_end_in_a_dead_letter() {
    let node = Node::start(Options::new().config("consumer_timeout = 2000")).await;
    node.check_timeouts_often().await;
    // The order in which a broker takes messages back depends on its timing, so one queue would show little.
    join_all((0..8).map(|index| retry_in_place(&node, format!("in-place-{index}")))).await;
}

/// Before RabbitMQ 4.3, each timeout counts toward the delivery limit, as these cuts do.
#[tokio::test]
async fn a_retry_in_place_moves_to_the_broker_before_the_delivery_limit_drops_its_key() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let queue =
        Foreign::new("in-place-limited", json!({"x-queue-type": "quorum", "x-delivery-limit": 4})).await;
    queue.fill(0..3, 10).await;
    let proxy = Proxy::start(queue.node.amqp_port());
    let broker = windlass::open(&queue.node.uri_at(proxy.port())).await.unwrap();
    let handle = async |_: Bytes, context: Context| match context.message().id() {
        "0" => Err(HandlerError::failed("down")),
        _ => Ok(()),
    };
    let consumer = QueueConsumer::with_codec(broker.source(&queue.name).await.unwrap(), RawCodec, handle);
    let consumer = consumer
        .ordered_by(|_| Some("key"))
        .retry_policy(RetryPolicy::delays([Duration::from_secs(3_600); 9]));
    let consumer = consumer.start().unwrap();
    for cuts in 0..3 {
        until("all three wait again", async || {
            let stats = consumer.stats();
            stats.retried == 1 && stats.requeued + stats.not_settled == cuts * 3 && consumer.in_flight() == 3
        })
        .await;
        proxy.cut().await;
    }
    until("the later messages are handled", async || consumer.stats().acked == 2).await;
    assert_eq!((consumer.stats().retried, logs.count("almost reached the queue's delivery limit")), (2, 1));
}

/// Lets two handlers hang beyond the timeout, and only then publishes healthy messages.
async fn publish_behind_hung_handlers(queue: Foreign<'_>, is_ordered: bool) {
    const HUNG: usize = 2;
    let timeouts = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&timeouts);
    let source = queue.connect(ALL).await.source(&queue.name).await.unwrap();
    let mut consumer = QueueConsumer::with_codec(source, RawCodec, move |_: Bytes, context: Context| {
        let timeouts = Arc::clone(&counted);
        async move {
            if context.message().id().parse::<usize>().unwrap() >= HUNG {
                return Ok(());
            }
            context.cancellation().cancelled().await;
            timeouts.fetch_add(1, Relaxed);
            Err(HandlerError::failed("cancelled"))
        }
    });
    if is_ordered {
        consumer = consumer.ordered_by(|message| Some(message.id().to_owned()));
    }
    let consumer = consumer.max_concurrent(4).drain_timeout(Duration::ZERO).start().unwrap();
    queue.fill(0..HUNG, 10).await;
    until("the handlers time out", async || timeouts.load(Relaxed) >= HUNG).await;
    queue.fill(HUNG..HUNG + 50, 10).await;
    until("the healthy messages are handled", async || {
        assert!(timeouts.load(Relaxed) < 4 * HUNG, "{}: healthy messages wait for the hung ones", queue.name);
        consumer.stats().acked >= 50
    })
    .await;
    consumer.stop().await;
}

#[tokio::test]
async fn handlers_that_hang_beyond_the_timeout_do_not_hold_up_later_messages() {
    let node = impatient_node().await;
    let mut cases = Vec::new();
    // From 4.3 on, classic queues have no timeout.
    for kind in
        ["quorum", "classic"].into_iter().filter(|kind| *kind == "quorum" || node.series() < Series(4, 3))
    {
        for (is_single, is_ordered) in [(false, false), (false, true), (true, false), (true, true)] {
            if (is_single || is_ordered) && has_own_timeout(&node, kind) {
                continue;
            }
            let name = format!("hung-{kind}-single-{is_single}-ordered-{is_ordered}");
            let mut arguments = json!({"x-queue-type": kind, "x-single-active-consumer": is_single});
            if has_own_timeout(&node, kind) {
                arguments["x-consumer-timeout"] = json!(TIMEOUT.as_secs() * 1_000);
            }
            cases.push(publish_behind_hung_handlers(Foreign::on(&node, &name, arguments).await, is_ordered));
        }
    }
    join_all(cases).await;
}

/// Lets one handler hang for six timeouts, without a look at its token, and only then publishes healthy messages.
async fn publish_behind_deaf_handler(queue: Foreign<'_>, is_ordered: bool) {
    let source = queue.connect(ALL).await.source(&queue.name).await.unwrap();
    let mut consumer = QueueConsumer::with_codec(source, RawCodec, async |_: Bytes, context: Context| {
        if context.message().id() == "0" {
            std::future::pending::<()>().await;
        }
        Ok::<_, HandlerError>(())
    });
    if is_ordered {
        consumer = consumer.ordered_by(|message| Some(message.id().to_owned()));
    }
    let consumer = consumer.max_concurrent(4).drain_timeout(Duration::ZERO).start().unwrap();
    queue.fill(0..1, 10).await;
    SystemClock.sleep(Duration::from_secs(12)).await; // the input: the time for which the handler hangs
    queue.fill(1..51, 10).await;
    until("the healthy messages are handled", async || {
        assert_eq!(
            consumer.stats().dead_lettered,
            0,
            "{}: healthy messages wait for the hung one",
            queue.name
        );
        consumer.stats().acked >= 50
    })
    .await;
    assert!(queue.raw.count(&format!("{}.dlq", queue.name)).await.is_none(), "{}", queue.name);
    consumer.stop().await;
}

#[tokio::test]
async fn a_handler_that_ignores_its_token_does_not_hold_up_later_messages() {
    let node = Node::start(Options::new().config("consumer_timeout = 2000")).await;
    node.check_timeouts_often().await;
    let mut cases = Vec::new();
    for (is_single, is_ordered) in [(false, false), (false, true), (true, false), (true, true)] {
        let name = format!("deaf-single-{is_single}-ordered-{is_ordered}");
        let arguments = json!({
            "x-queue-type": "quorum",
            "x-consumer-timeout": 2_000,
            "x-delivery-limit": 1_000,
            "x-single-active-consumer": is_single,
        });
        cases.push(publish_behind_deaf_handler(Foreign::on(&node, &name, arguments).await, is_ordered));
    }
    join_all(cases).await;
}

#[tokio::test]
async fn a_single_active_consumer_of_a_quorum_queue_takes_its_full_prefetch_without_a_priority() {
    let node = Node::shared().await;
    if !has_own_timeout(node, "quorum") {
        return crate::support::skip("a consumer cannot set its timeout");
    }
    for (name, permissions) in [("full", ALL), ("full-restricted", NO_CONFIGURE)] {
        let queue = single(node, name, "quorum").await;
        queue.fill(0..1_000, 10).await;
        let source = queue.connect(permissions).await.source(name).await.unwrap();
        let _held = receive(&source).await;
        queue.until_counts(750, 1).await;
        let path = node.api_path("queues", name);
        let consumers = until_some("the API shows the consumer", async || {
            node.management().try_get(&path).await?["consumer_details"]
                .as_array()
                .filter(|all| !all.is_empty())
                .cloned()
        });
        let consumers = consumers.await;
        let arguments = &consumers[0]["arguments"];
        assert!(
            arguments["x-consumer-timeout"].as_u64() > Some(1 << 32) && arguments["x-priority"].is_null(),
            "{arguments}"
        );
    }
}

/// Cuts the connection of a source after `bytes`, while the source asks for more messages.
async fn cut_while_the_prefetch_grows(node: &Node, bytes: u64) {
    let queue = single(node, &format!("cut-{bytes}"), "quorum").await;
    queue.fill(0..100, 10).await;
    let proxy = Proxy::start(node.amqp_port());
    let broker = windlass::open(&node.uri_at(proxy.port())).await.unwrap();
    let source = broker.source(&queue.name).await.unwrap();
    let _held = receive(&source).await;
    proxy.refuse(true).await;
    proxy.cut_after(bytes, Direction::ToBroker);
    for _ in 0..20 {
        if source.receive().await.is_err() {
            break;
        }
    }
    proxy.cut().await;
    let handled = Handled::default();
    let _next = handled.consume(queue.connect(ALL).await.source(&queue.name).await.unwrap());
    handled.until(100).await;
}

#[tokio::test]
async fn a_queue_goes_on_if_the_connection_of_its_single_active_consumer_is_cut_while_the_prefetch_grows() {
    let node = Node::shared().await;
    // A cancel has more than 40 bytes, so one cut falls between the start of a successor and the end of its predecessor.
    join_all((0..=240).step_by(40).map(|bytes| cut_while_the_prefetch_grows(node, bytes))).await;
}

#[tokio::test]
async fn a_single_active_consumer_prefetches_more_only_when_it_needs_more() {
    let node = Node::shared().await;
    for kind in ["quorum", "classic"]
        .into_iter()
        .filter(|kind| node.series() >= Series(4, 0) && !has_own_timeout(node, kind))
    {
        let queue = single(node, &format!("growing-{kind}"), kind).await;
        queue.fill(0..1_000, 10).await;
        let source = queue.connect(ALL).await.source(&queue.name).await.unwrap();
        let ready = async || queue.raw.count(&queue.name).await.unwrap().0;
        let first = receive(&source).await;
        assert!(ready().await > 990);
        for id in 1..100 {
            assert_eq!(receive(&source).await.message.id(), id.to_string());
        }
        source.ack(first.receipt).await.unwrap();
        assert!(ready().await > 400);
    }
}

/// A quorum queue delivers messages in the order of their return.
#[tokio::test]
async fn a_single_active_consumer_that_stops_at_once_keeps_the_order_of_returned_messages() {
    let queue = single(Node::shared().await, "returned-twice", "quorum").await;
    queue.fill(0..300, 10).await;
    let broker = queue.connect(ALL).await;
    for count in [40, 1, 300] {
        let source = broker.source(&queue.name).await.unwrap();
        for id in 0..count {
            let delivery = receive(&source).await;
            assert_eq!(delivery.message.id(), id.to_string(), "{count}");
            if count == 300 {
                source.ack(delivery.receipt).await.unwrap();
            }
        }
        source.close().await.unwrap();
        queue.until_counts(if count == 300 { 0 } else { 300 }, 0).await;
    }
}
