//! Queues that another program has created, with the arguments that matter to a consumer.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use serde_json::json;
use windlass::codec::Raw;
use windlass::source::{Nack, Prefetch};
use windlass::{Context, ErrorKind, HandlerError, MessageSource, QueueConsumer};

use crate::foreign::{ALL, Foreign, Handled, NO_CONFIGURE, READ_ONLY};
use crate::support::rabbit::{Node, Series};
use crate::support::{Logs, bounded, log_to, receive, until};

/// A user who can read the arguments of a queue, and one who cannot.
const USERS: [(&str, [&str; 3]); 2] = [("owner", ALL), ("guest", NO_CONFIGURE)];

async fn ack_in_order(source: &Arc<dyn MessageSource>, ids: Range<usize>) {
    for id in ids {
        let delivery = receive(source).await;
        assert_eq!(delivery.message.id(), id.to_string(), "{}", source.queue_name());
        source.ack(delivery.receipt).await.unwrap();
    }
}

#[tokio::test]
async fn an_auto_delete_queue_lasts_until_its_consumer_stops() {
    for (user, permissions) in USERS {
        let queue = Foreign::auto_delete(&format!("auto-delete-{user}")).await;
        queue.fill(0..1_000, 10).await;
        queue.fill(1_000..1_050, 50_000).await; // above the limit in bytes
        let (broker, handled) = (queue.connect(permissions).await, Handled::default());
        let consumer = handled.consume(broker.source(&queue.name).await.unwrap());
        handled.until(1_050).await;
        consumer.pause().await;
        queue.fill(1_050..1_100, 10).await;
        queue.until_counts(49, 1).await;
        consumer.resume();
        handled.until(1_100).await;
        assert_eq!(consumer.stop().await.stats.acked, 1_100);
        until("the queue is deleted", async || queue.raw.count(&queue.name).await.is_none()).await;
    }
}

#[tokio::test]
async fn a_source_that_stays_subscribed_keeps_its_order_and_leaves_messages_to_others() {
    let queue = Foreign::new("unknown-classic", json!({})).await;
    queue.fill(0..1_000, 10).await;
    let broker = queue.connect(READ_ONLY).await;
    let source = broker.source(&queue.name).await.unwrap();
    source.set_prefetch(Prefetch::default().with_ordered(true));
    for round in 0..5 {
        ack_in_order(&source, round * 100..round * 100 + 100).await;
        source.release().await.unwrap();
    }
    let other = broker.source(&queue.name).await.unwrap();
    let rest = join_all((0..500).map(|_| receive(&other))).await;
    assert!(rest.iter().any(|delivery| delivery.message.id() == "500"));
}

#[tokio::test]
async fn an_ordered_source_warns_if_and_only_if_the_queue_requeues_at_its_end() {
    let (logs, node) = (Logs::default(), Node::shared().await);
    let _guard = log_to(logs.clone());
    // Earlier releases refuse a negative limit.
    let unlimited = (node.series() >= Series(4, 0)).then_some(Some(-1));
    for limit in [None, Some(1_000)].into_iter().chain(unlimited) {
        let mut arguments = json!({"x-queue-type": "quorum"});
        limit.into_iter().for_each(|limit| arguments["x-delivery-limit"] = limit.into());
        let queue = Foreign::on(node, &format!("requeues-{}", limit.unwrap_or(0)), arguments).await;
        queue.fill(0..100, 10).await;
        let (broker, before) = (queue.connect(ALL).await, logs.count("redelivered out of order"));
        let source = broker.source(&queue.name).await.unwrap();
        source.set_prefetch(Prefetch::default().with_messages(1).with_ordered(true));
        ack_in_order(&source, 0..10).await;
        source.nack(receive(&source).await.receipt, Nack::requeue_now("test")).await.unwrap();
        source.release().await.unwrap();
        queue.until_counts(90, 0).await;
        let is_first = receive(&source).await.message.id() == "10";
        assert_eq!(
            logs.count("redelivered out of order") - before,
            usize::from(!is_first),
            "{limit:?}: {}",
            logs.text()
        );
    }
}

#[tokio::test]
async fn a_source_that_has_its_own_requeue_back_stops_without_a_warning() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let queue =
        Foreign::new("own-requeue", json!({"x-queue-type": "quorum", "x-delivery-limit": 1_000})).await;
    queue.fill(0..10, 1).await;
    let broker = queue.connect(ALL).await;
    let source = broker.source(&queue.name).await.unwrap();
    source.set_prefetch(Prefetch::default().with_messages(1).with_ordered(true));
    source.nack(receive(&source).await.receipt, Nack::requeue_now("test")).await.unwrap();
    let again = receive(&source).await;
    assert_eq!(again.message.id(), "0");
    source.release().await.unwrap();
    source.ack(again.receipt).await.unwrap();
    ack_in_order(&source, 1..10).await;
    assert_eq!(logs.count("redelivered out of order"), 0, "{}", logs.text());
}

#[tokio::test]
async fn a_single_active_consumer_stays_active_and_in_order() {
    for (kind, (user, permissions)) in
        ["classic", "quorum"].into_iter().flat_map(|kind| USERS.map(|user| (kind, user)))
    {
        let arguments = json!({"x-queue-type": kind, "x-single-active-consumer": true});
        let queue = Foreign::new(&format!("single-{kind}-{user}"), arguments).await;
        if (kind, permissions) == ("classic", NO_CONFIGURE) && queue.node.series() <= Series(3, 11) {
            continue; // can crash the queue, see the limits in the manual
        }
        let (first, second) = (queue.connect(permissions).await, queue.connect(permissions).await);
        let (active, standby) = (first.source(&queue.name).await.unwrap(), Handled::default());
        active.set_prefetch(Prefetch::default().with_bytes(100_000));
        let (consumer, ()) = tokio::join!(
            async {
                queue.until_counts(0, 1).await;
                let consumer = standby.consume(second.source(&queue.name).await.unwrap());
                // Only the management API counts the waiting consumers of a quorum queue.
                let (management, path) =
                    (queue.node.management(), queue.node.api_path("queues", &queue.name));
                let waits =
                    async || management.try_get(&path).await.is_some_and(|found| found["consumers"] == 2);
                until("the second consumer waits", waits).await;
                queue.fill(0..300, 10).await;
                queue.fill(300..320, 50_000).await; // above the limit in bytes
                queue.fill(320..1_200, 10).await;
                consumer
            },
            ack_in_order(&active, 0..400)
        );
        active.release().await.unwrap();
        ack_in_order(&active, 400..800).await;
        drop(join_all((0..10).map(|_| receive(&active))).await);
        assert_eq!(standby.ids(), [0; 0], "{}", queue.name);

        active.close().await.unwrap();
        standby.until(400).await;
        assert_eq!(standby.ids(), Vec::from_iter(800..1_200), "{}", queue.name);
        consumer.stop().await;
    }
}

#[tokio::test]
async fn a_standby_that_stops_when_idle_waits_for_its_turn() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let arguments = json!({"x-queue-type": "quorum", "x-single-active-consumer": true});
    let queue = Foreign::new("single-idle", arguments).await;
    queue.fill(0..1_000, 10).await;
    let active = queue.connect(ALL).await.source(&queue.name).await.unwrap();
    let _held = receive(&active).await;

    let standby = queue.connect(READ_ONLY).await.source(&queue.name).await.unwrap();
    let succeed = async |_: bytes::Bytes, _: Context| Ok::<_, HandlerError>(());
    let standby = QueueConsumer::with_codec(standby, Raw, succeed)
        .stop_when_idle(Duration::from_secs(3))
        .start()
        .unwrap();
    until("the standby finds ready messages", async || logs.count("is idle but keeps running") > 0).await;
    active.close().await.unwrap();
    assert_eq!(bounded("the standby stops", standby.wait()).await.stats.acked, 1_000);
}

#[tokio::test]
async fn a_single_active_consumer_warns_at_the_first_stop_that_can_change_the_order() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let queue =
        Foreign::new("single-warned", json!({"x-queue-type": "quorum", "x-single-active-consumer": true}))
            .await;
    queue.fill(0..1, 10).await;
    let broker = queue.connect(ALL).await;
    for stops in 1..=6 {
        let source = broker.source(&queue.name).await.unwrap();
        let _held = receive(&source).await;
        source.close().await.unwrap();
        queue.until_counts(1, 0).await;
        assert_eq!(logs.count("the next active consumer"), usize::from(stops == 6), "{}", logs.text());
    }
    assert_eq!(logs.count("`consumer_timeout`"), 0, "{}", logs.text());
}

#[tokio::test]
async fn stops_of_a_single_active_consumer_never_reach_a_delivery_limit() {
    let arguments =
        json!({"x-queue-type": "quorum", "x-single-active-consumer": true, "x-delivery-limit": 2});
    let queue = Foreign::new("single-stopped", arguments).await;
    queue.fill(0..200, 10).await;
    let broker = queue.connect(ALL).await;
    // In a few of these stops, the other messages are still on their way.
    for left in (5..200).rev() {
        let source = broker.source(&queue.name).await.unwrap();
        let delivery = receive(&source).await;
        assert!(delivery.message.unsettled_deliveries() <= 1, "a stop came too close to the limit");
        source.ack(delivery.receipt).await.unwrap();
        source.close().await.unwrap();
        queue.until_counts(left, 0).await;
    }
}

#[tokio::test]
async fn a_queue_that_expires_keeps_the_consumer_of_a_released_source() {
    for kind in ["classic", "quorum"] {
        let queue =
            Foreign::new(&format!("expires-{kind}"), json!({"x-queue-type": kind, "x-expires": 600_000}))
                .await;
        queue.fill(0..1, 10).await;
        let source = queue.connect(ALL).await.source(&queue.name).await.unwrap();
        ack_in_order(&source, 0..1).await;
        source.release().await.unwrap();
        queue.fill(1..2, 10).await;
        queue.until_counts(0, 1).await;
        ack_in_order(&source, 1..2).await;
    }
}

#[tokio::test]
async fn a_stream_is_refused() {
    // The broker cuts the text of an error with a long name.
    for name in ["stream".to_owned(), "s".repeat(200)] {
        let queue = Foreign::new(&name, json!({"x-queue-type": "stream"})).await;
        for (_, permissions) in USERS {
            let broker = queue.connect(permissions).await;
            let (opened, browsed) = (broker.source(&name).await.err(), broker.browse(&name, 1).await.err());
            for error in [opened, browsed, broker.create_queue(&name).await.err()] {
                let error = error.expect("the call fails");
                assert!(
                    error.kind() == ErrorKind::Unsupported && error.to_string().contains("a stream"),
                    "{error}"
                );
            }
        }
    }
}

#[tokio::test]
async fn opening_and_browsing_leave_an_auto_delete_queue_alone() {
    let queue = Foreign::auto_delete("looked-at-only").await;
    queue.fill(0..3, 10).await;
    for (_, permissions) in USERS {
        let broker = queue.connect(permissions).await;
        broker.source(&queue.name).await.unwrap().close().await.unwrap();
        assert_eq!(broker.browse(&queue.name, 10).await.unwrap().len(), 3);
        queue.until_counts(3, 0).await;
    }
}

#[tokio::test]
async fn browsing_never_reaches_a_delivery_limit() {
    for (user, permissions) in [USERS[0], USERS[1], ("reader", READ_ONLY)] {
        let arguments = json!({"x-queue-type": "quorum", "x-delivery-limit": 1});
        let queue = Foreign::new(&format!("low-limit-{user}"), arguments).await;
        queue.fill(0..80, 10).await;
        let broker = queue.connect(permissions).await;
        let is_refused = permissions == READ_ONLY && queue.node.series() < Series(4, 3);
        for _ in 0..4 {
            let found = broker.browse(&queue.name, 100).await.map(|found| found.len());
            assert_eq!(
                found.map_err(|error| error.kind()),
                if is_refused { Err(ErrorKind::Refused) } else { Ok(80) }
            );
        }
        queue.until_counts(80, 0).await;
    }
}

#[tokio::test]
async fn browsing_a_quorum_queue_with_a_single_active_consumer_is_unsupported() {
    let arguments = json!({"x-queue-type": "quorum", "x-single-active-consumer": true});
    let queue = Foreign::new("single-browsed", arguments).await;
    let error = queue.connect(ALL).await.browse(&queue.name, 1).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported, "{error}");
}

#[tokio::test]
async fn requeues_never_reach_a_delivery_limit() {
    for (limit, permissions) in [(2, ALL), (20, READ_ONLY)] {
        let arguments = json!({"x-queue-type": "quorum", "x-delivery-limit": limit});
        let queue = Foreign::new(&format!("requeued-{limit}"), arguments).await;
        queue.fill(0..1, 10).await;
        let source = queue.connect(permissions).await.source(&queue.name).await.unwrap();
        for _ in 0..25 {
            source.nack(receive(&source).await.receipt, Nack::requeue_now("test")).await.unwrap();
        }
        source.close().await.unwrap();
        queue.until_counts(1, 0).await;
    }
}

#[tokio::test]
async fn arguments_that_delete_messages_are_named_when_the_source_opens() {
    let cases = [
        (json!({"x-max-length": 10}), Some("x-max-length")),
        (json!({"x-message-ttl": 60_000, "x-max-priority": 5}), Some("x-message-ttl")),
        (json!({"x-queue-type": "quorum", "x-delivery-limit": 3}), Some("x-delivery-limit")),
        (json!({"x-max-length": 10, "x-overflow": "reject-publish"}), None),
        (json!({"x-message-ttl": 60_000, "x-dead-letter-exchange": "amq.direct"}), None),
    ];
    for (index, (arguments, named)) in cases.into_iter().enumerate() {
        let (queue, logs) = (Foreign::new(&format!("deleting-{index}"), arguments).await, Logs::default());
        let broker = queue.connect(ALL).await;
        let _guard = log_to(logs.clone());
        broker.source(&queue.name).await.unwrap();
        let logs = logs.text();
        assert_eq!(logs.matches("WARN").count(), usize::from(named.is_some()), "{index}: {logs}");
        assert!(named.is_none_or(|name| logs.contains(name)), "{logs}");
    }
}

/// Acks behind a gap need one frame each. The channel of a quorum queue holds back all but the first 32.
#[tokio::test]
async fn acked_messages_do_not_return_after_a_clean_stop() {
    let queue =
        Foreign::new("clean-stops", json!({"x-queue-type": "quorum", "x-delivery-limit": 1_000})).await;
    let broker = queue.connect(ALL).await;
    for round in 0..10 {
        queue.fill(0..100, 10).await;
        let source = broker.source(&queue.name).await.unwrap();
        let _gap = receive(&source).await;
        let others = join_all((0..99).map(|_| receive(&source))).await;
        try_join_all(others.into_iter().map(|delivery| source.ack(delivery.receipt))).await.unwrap();
        source.close().await.unwrap();
        let count = async || queue.raw.count(&queue.name).await;
        until("the consumer has ended", async || matches!(count().await, Some((1.., 0)))).await;
        assert!(queue.raw.get(&queue.name).await.is_some());
        assert_eq!(queue.raw.get(&queue.name).await, None, "round {round}");
    }
}

#[tokio::test]
async fn the_logged_command_raises_the_delivery_limit_and_keeps_the_policy() {
    if Node::shared().await.series() < Series(4, 0) {
        return crate::support::skip("the server has no default delivery limit");
    }
    let (queue, logs) = (Foreign::new("advised", json!({"x-queue-type": "quorum"})).await, Logs::default());
    queue.set_policy(json!({"dead-letter-exchange": "theirs"})).await;
    let broker = queue.connect(ALL).await;
    let _guard = log_to(logs.clone());
    broker.source("advised").await.unwrap().close().await.unwrap();
    assert_eq!(logs.count("rabbitmqctl "), 1, "{}", logs.text());
    queue.connect(ALL).await.create_queue("advised").await.unwrap();
    assert_eq!(logs.count("rabbitmqctl "), 2, "{}", logs.text());
    let logs = logs.text().replace('\'', "");
    let (command, _) = logs.split_once("rabbitmqctl ").unwrap().1.split_once(" queue=").unwrap();
    let (words, definition) = command.split_at(command.find('{').unwrap());
    queue.node.ctl(&words.split_whitespace().chain([definition]).collect::<Vec<_>>()).await;
    let both = json!({"dead-letter-exchange": "theirs", "delivery-limit": 1_000_000});
    until("the queue has both settings", async || {
        let found = queue.node.management().try_get(&queue.node.api_path("queues", "advised")).await;
        found.is_some_and(|found| found["effective_policy_definition"] == both)
    })
    .await;
}

#[tokio::test]
async fn a_queue_that_delays_requeues_is_not_browsed_and_a_stop_delays_few_messages() {
    if Node::shared().await.series() < Series(4, 3) {
        return crate::support::skip("the server cannot delay requeues");
    }
    let arguments =
        json!({"x-queue-type": "quorum", "x-delayed-retry-type": "all", "x-delayed-retry-min": 600_000});
    let (queue, logs) = (Foreign::new("delaying", arguments).await, Logs::default());
    queue.fill(0..1_500, 10).await;
    let (broker, _guard) = (queue.connect(ALL).await, log_to(logs.clone()));
    assert_eq!(broker.browse(&queue.name, 10).await.unwrap_err().kind(), ErrorKind::Unsupported);
    let source = broker.source(&queue.name).await.unwrap();
    assert_eq!(logs.count("x-delayed-retry-type"), 1);
    ack_in_order(&source, 0..500).await;
    source.close().await.unwrap();
    let ready = async || queue.raw.count(&queue.name).await.unwrap();
    until("the consumer has ended", async || ready().await.1 == 0).await;
    assert!(ready().await.0 >= 995, "{:?}", ready().await);
}

#[tokio::test]
async fn browsing_warns_if_a_policy_has_delayed_the_messages() {
    if Node::shared().await.series() < Series(4, 3) {
        return crate::support::skip("the server cannot delay requeues");
    }
    let (queue, logs) =
        (Foreign::new("delayed-by-policy", json!({"x-queue-type": "quorum"})).await, Logs::default());
    queue.fill(0..20, 10).await;
    let (broker, _guard) = (queue.connect(ALL).await, log_to(logs.clone()));
    broker.browse(&queue.name, 5).await.unwrap();
    assert_eq!(logs.count("WARN"), 0);
    queue.set_policy(json!({"delayed-retry-type": "returned", "delayed-retry-min": 600_000})).await;
    broker.browse(&queue.name, 5).await.unwrap();
    assert_eq!(logs.count("delayed-retry-type"), 1);
}

#[tokio::test]
async fn a_source_warns_of_a_queue_that_a_restart_deletes() {
    let (node, logs) = (Node::shared().await, Logs::default());
    let durable = Foreign::new("durable", json!({})).await;
    let (broker, _guard) = (windlass::open(&node.uri()).await.unwrap(), log_to(logs.clone()));
    broker.source(&durable.name).await.unwrap().close().await.unwrap();
    broker.claim("claimed-and-transient").await.unwrap().close().await.unwrap();
    assert_eq!(logs.count("not durable"), 0, "{}", logs.text());
    let channel = durable.raw.channel().await;
    match channel.queue_declare("transient".into(), Default::default(), Default::default()).await {
        Ok(_) => broker.source("transient").await.unwrap().close().await.unwrap(),
        Err(error) => return assert!(node.series() >= Series(4, 3), "only 4.3 forbids such queues: {error}"),
    }
    assert_eq!(logs.count("not durable"), 1, "{}", logs.text());
}

#[tokio::test]
async fn a_loop_that_ends_at_a_message_keeps_the_order_of_a_single_active_consumer() {
    let arguments = json!({"x-queue-type": "quorum", "x-single-active-consumer": true});
    let queue = Foreign::new("single-exits", arguments).await;
    crate::support::exits::check_keeps_order(&queue.node.uri(), "single-exits").await;
}

/// The user may not publish the copy that would replace a requeue, so each stop counts, except since RabbitMQ 4.3.
#[tokio::test]
async fn a_stop_warns_if_and_only_if_the_delivery_limit_dead_letters_its_message() {
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let letters = Foreign::new("last-delivery-letters", json!({})).await;
    letters.bind("last-exchange", "last-delivery").await;
    let arguments =
        json!({"x-queue-type": "quorum", "x-delivery-limit": 1, "x-dead-letter-exchange": "last-exchange"});
    let queue = Foreign::new("last-delivery", arguments).await;
    queue.fill(0..1, 10).await;
    let broker = queue.connect([".*", "^last-exchange$", ".*"]).await;
    for stops in 1..=2 {
        let source = broker.source(&queue.name).await.unwrap();
        let _held = receive(&source).await;
        source.close().await.unwrap();
        if stops == 1 || queue.node.series() >= Series(4, 3) {
            queue.until_counts(1, 0).await;
            assert!(logs.dead_letters().is_empty(), "{}", logs.text());
        } else {
            letters.until_counts(1, 0).await;
            let [warning] = &logs.dead_letters()[..] else { panic!("{}", logs.text()) };
            assert!(warning.contains(r#"id="0" attempt=1 cause=delivery_limit: "#), "{warning}");
        }
    }
}

/// A new prefetch needs a new consumer. The last acks let the queue send a long list of messages to the old one, and
/// RabbitMQ 3.10 shuffles that list when it takes it back.
#[tokio::test]
async fn an_ordered_source_keeps_the_order_while_its_prefetch_changes() {
    let arguments = json!({ "x-queue-type": "quorum", "x-delivery-limit": 1_000 });
    let queue = Foreign::new("changing-prefetch", arguments).await;
    queue.fill(0..2_000, 10).await;
    let source = queue.connect(ALL).await.source(&queue.name).await.unwrap();
    let mut expected = 0..;
    for size in [100, 100, 100, 10].repeat(5) {
        source.set_prefetch(Prefetch::default().with_ordered(true).with_messages(size));
        let mut receipts = Vec::new();
        while receipts.len() < size {
            let batch = bounded("messages arrive", source.receive_batch(size - receipts.len())).await;
            for (delivery, id) in batch.unwrap().into_iter().zip(&mut expected) {
                assert_eq!(delivery.message.id(), id.to_string());
                receipts.push(delivery.receipt);
            }
        }
        assert!(source.ack_batch(receipts).await.iter().all(Result::is_ok));
    }
}
