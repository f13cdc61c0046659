//! Queues with the types, arguments and policies of other programs.

use std::time::Duration;

use futures::FutureExt;
use lapin::options::QueueDeclareOptions;
use serde_json::json;
use windlass::ErrorKind;
use windlass::clock::{Clock, SystemClock};
use windlass::source::{Nack, Prefetch};

use crate::foreign::{Foreign, assert_fails, one_warning, table, text};
use crate::support::{Logs, bounded, log_to, receive, until, until_some};

#[tokio::test]
async fn a_single_active_consumer_stays_active_and_keeps_the_order() {
    let (foreign, broker) = Foreign::connect().await;
    foreign.quorum("active", &[("x-single-active-consumer", true.into())]).await;
    foreign.fill("active", 800).await;
    let (active, standby) = (broker.source("active").await.unwrap(), broker.source("active").await.unwrap());
    active.ack(receive(&active).await.receipt).await.unwrap();
    let work = async {
        for id in 1..800 {
            let delivery = receive(&active).await;
            assert_eq!(delivery.message.id(), id.to_string());
            // On other queues, a lower limit and a slow handler return prefetched messages.
            active.set_prefetch(Prefetch::default().with_messages(if id % 200 < 180 { 1_000 } else { 2 }));
            if id == 150 {
                SystemClock.sleep(Duration::from_secs(11)).await;
            }
            drop(active.ack(delivery.receipt));
        }
    };
    tokio::select! {
        () = work => {}
        delivery = receive(&standby) => panic!("the other consumer has message {}", delivery.message.id()),
    }
}

#[tokio::test]
async fn a_queue_with_an_active_consumer_does_not_look_empty() {
    let (foreign, broker) = Foreign::connect().await;
    foreign.quorum("taken", &[("x-single-active-consumer", true.into())]).await;
    foreign.fill("taken", 50).await;
    let source = broker.source("taken").await.unwrap();
    let _held = receive(&source).await;
    let error = until_some("the browse fails", async || broker.browse("taken", 1).await.err()).await;
    assert_fails::<()>(Err(error), ErrorKind::Refused, "single active consumer");
}

#[tokio::test]
async fn streams_and_auto_delete_queues_are_refused_and_left_alone() {
    let (foreign, broker) = Foreign::connect().await;
    let (channel, durable) =
        (foreign.raw.channel().await, QueueDeclareOptions { durable: true, ..Default::default() });
    channel.queue_declare("log".into(), durable, table(&[("x-queue-type", text("stream"))])).await.unwrap();
    assert_fails(broker.source("log").await, ErrorKind::Unsupported, "is a stream,");
    assert_fails(broker.browse("log", 1).await, ErrorKind::Unsupported, "is a stream,");
    assert_fails(broker.create_queue("log").await, ErrorKind::Unsupported, "is a stream,");
    assert_eq!(foreign.raw.count("log.dlq").await, None);

    let options = QueueDeclareOptions { auto_delete: true, ..durable };
    channel.queue_declare("brief.dlq".into(), options, table(&[])).await.unwrap();
    foreign.fill("brief.dlq", 1).await;
    assert_fails(broker.source("brief.dlq").await, ErrorKind::Unsupported, "`amqp://`");
    assert_fails(broker.browse("brief.dlq", 1).await, ErrorKind::Unsupported, "`amqp://`");
    assert_eq!(foreign.raw.count("brief.dlq").await, Some((1, 0)));
}

/// A queue with `expires` is deleted when it has no consumers.
#[tokio::test]
async fn a_paused_source_stays_subscribed() {
    let (foreign, broker) = Foreign::connect().await;
    foreign.quorum("expiring", &[("x-expires", 600_000.into())]).await;
    foreign.fill("expiring", 2).await;
    let source = broker.source("expiring").await.unwrap();
    source.ack(receive(&source).await.receipt).await.unwrap();
    source.release().await.unwrap();
    until("the other message can be browsed", async || {
        broker.browse("expiring", 2).await.unwrap().len() == 1
    })
    .await;
    until("the source is a consumer", async || foreign.raw.count("expiring").await == Some((1, 1))).await;
}

#[tokio::test]
async fn the_advice_about_the_delivery_limit_keeps_the_policy() {
    let ((foreign, broker), logs, queue) = (Foreign::connect().await, Logs::default(), "advised.it's(1)");
    let (_guard, management) = (log_to(logs.clone()), foreign.node.management());
    let policy = json!({"pattern": "^advised", "definition": {"dead-letter-exchange": "theirs"}});
    assert_eq!(
        management.request("PUT", &foreign.node.api_path("policies", "advised"), Some(&policy)).await.0,
        201
    );
    foreign.quorum(queue, &[]).await;
    broker.create_queue(queue).await.unwrap();
    broker.source(queue).await.unwrap();

    let warning = one_warning(&logs, "rabbitmqctl");
    let command = warning.split_once("rabbitmqctl").unwrap().1.split(" queue=").next().unwrap();
    let words = std::process::Command::new("sh").arg("-c").arg(format!("printf '%s\\n' {command}")).output();
    let words = String::from_utf8(words.unwrap().stdout).unwrap();
    foreign.node.ctl(&words.lines().collect::<Vec<_>>()).await;

    let path = foreign.node.api_path("queues", queue);
    let raised =
        async || management.try_get(&path).await.filter(|found| found["delivery_limit"] == 1_000_000);
    let found = until_some("the limit is raised", raised).await;
    assert_eq!(found["effective_policy_definition"]["dead-letter-exchange"], "theirs");
}

#[tokio::test]
async fn browsing_retrying_and_stopping_do_not_count_against_a_delivery_limit() {
    let ((foreign, broker), logs) = (Foreign::connect().await, Logs::default());
    let _guard = log_to(logs.clone());
    foreign.quorum("limited", &[("x-delivery-limit", 0.into())]).await;
    foreign.fill("limited", 600).await;
    for _ in 0..3 {
        until("a message is browsed", async || !broker.browse("limited", 5).await.unwrap().is_empty()).await;
        let source = broker.source("limited").await.unwrap();
        for nack in [Nack::retry("test"), Nack::requeue_now("test")] {
            source.nack(receive(&source).await.receipt, nack).await.unwrap();
        }
        let _unsettled = receive(&source).await;
        source.close().await.unwrap();
        foreign.until_ready("limited", 600).await;
    }
    let mut cancelled = broker.browse("limited", 600).boxed();
    let start = async {
        while foreign.raw.count("limited").await.unwrap().0 == 600
            && (&mut cancelled).now_or_never().is_none()
        {}
    };
    bounded("the browse takes messages", start).await;
    drop(cancelled);
    foreign.until_ready("limited", 600).await;
    assert_eq!(logs.count("`x-delivery-limit`"), 1, "the broker warns once");
}

#[tokio::test]
async fn a_single_active_consumer_holds_no_more_than_it_can_handle_in_time() {
    let ((foreign, broker), logs) = (Foreign::connect().await, Logs::default());
    let _guard = log_to(logs.clone());
    foreign
        .quorum("timed", &[("x-single-active-consumer", true.into()), ("x-consumer-timeout", 4_000.into())])
        .await;
    foreign.fill("timed", 200).await;
    let source = broker.source("timed").await.unwrap();
    for id in 0..7 {
        let delivery = receive(&source).await;
        assert_eq!(delivery.message.id(), id.to_string());
        SystemClock.sleep(Duration::from_secs(1)).await; // the handler
        source.ack(delivery.receipt).await.unwrap();
    }
    source.close().await.unwrap();
    foreign.until_ready("timed", 193).await;
    assert_eq!(logs.count("consumer_timeout"), 0, "{}", logs.text());
}

#[tokio::test]
async fn a_queue_that_delays_requeues_is_neither_prefetched_nor_browsed() {
    let (foreign, broker) = Foreign::connect().await;
    for (queue, kind) in [("delays-all", "all"), ("delays-returned", "returned")] {
        let arguments = [("x-delayed-retry-type", text(kind)), ("x-delayed-retry-min", 600_000.into())];
        foreign.quorum(queue, &arguments).await;
        foreign.fill(queue, 400).await;
        assert_fails(broker.browse(queue, 10).await, ErrorKind::Unsupported, "`x-delayed-retry-type`");
        let source = broker.source(queue).await.unwrap();
        for _ in 0..100 {
            source.ack(receive(&source).await.receipt).await.unwrap();
        }
        source.close().await.unwrap();
        // The count of a queue can include delayed messages.
        let (source, next) = (broker.source(queue).await.unwrap(), ["100", "101"]);
        let first = receive(&source).await.message;
        assert!(next.contains(&first.id()), "the messages before {} are delayed", first.id());
    }
}

#[tokio::test]
async fn opening_a_healthy_queue_logs_no_complaint() {
    let ((foreign, broker), logs) = (Foreign::connect().await, Logs::default());
    broker.create_queue("healthy").await.unwrap();
    foreign.fill("healthy", 1).await;
    let _guard = log_to(logs.clone());
    for broker in [broker, foreign.user("healthy-reader", ["", "", "^healthy$"]).await] {
        let source = broker.source("healthy").await.unwrap();
        let _delivery = receive(&source).await;
        source.close().await.unwrap();
    }
    assert_eq!((logs.count("ERROR"), logs.count("WARN")), (0, 0), "{}", logs.text());
}

#[tokio::test]
async fn no_acked_message_returns_after_a_clean_stop() {
    let (foreign, broker) = Foreign::connect().await;
    for (queue, single) in [("stopped", false), ("stopped-single", true)] {
        foreign.quorum(queue, &[("x-single-active-consumer", single.into())]).await;
        foreign.fill(queue, 300).await;
        let mut seen = std::collections::HashSet::new();
        for stop in 0..30 {
            let source = broker.source(queue).await.unwrap();
            for left in (0..10).rev() {
                let delivery = receive(&source).await;
                assert!(seen.insert(delivery.message.id().to_owned()), "{queue}, stop {stop}");
                if left == 0 && stop % 2 == 0 {
                    source.release().await.unwrap();
                }
                drop(source.ack(delivery.receipt));
            }
            source.close().await.unwrap();
        }
        assert_eq!(foreign.raw.count(queue).await.unwrap().0, 0);
    }
}
