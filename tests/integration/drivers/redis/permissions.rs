//! Users with the access rules of the manual, and with fewer.

use std::time::Duration;

use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;
use windlass::{Broker, Context, ErrorKind, HandlerError, QueueConsumer};

use crate::support::{Logs, Server, bounded, log_to, receive, until_some};
use crate::{ack_next, after, counts, end_leases, fail_in_each_way, group, plain, run, with_queue};

/// Returns the rules in a row of the manual's table.
pub(crate) fn rules(task: &str) -> String {
    let mut lines = include_str!("../../../../docs/reference/redis.md").lines();
    let row = lines.find(|line| line.starts_with(&format!("| {task}"))).unwrap();
    row.rsplit('`').nth(1).unwrap().replace('\\', "")
}

/// Connects as a user with these commands and the documented keys.
pub(crate) async fn user(server: &Server, name: &str, commands: &str) -> Broker {
    let create = format!("ACL SETUSER {name} reset on >secret {} {commands}", rules("all tasks"));
    run::<()>(&plain(server).await, &create).await;
    windlass::open(&format!("redis://{name}:secret@127.0.0.1:{}", server.port())).await.unwrap()
}

#[tokio::test]
async fn the_documented_rules_are_enough() {
    let (server, _, _) = after(&[]).await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let owner = user(&server, "owner", &rules("create and delete")).await;
    let publisher = user(&server, "publisher", &rules("publish")).await;
    let consumer = user(&server, "consumer", &rules("consume")).await;
    let viewer = user(&server, "viewer", &rules("inspect")).await;
    let operator = user(&server, "operator", &[rules("consume"), rules("inspect")].join(" ")).await;
    owner.create_queue("orders").await.unwrap();
    let scheduler = user(&server, "scheduler", &rules("delay")).await;
    scheduler.publish_after("orders", "lamp", Duration::from_millis(1)).await.unwrap();
    let source = consumer.source("orders").await.unwrap();
    let _late = receive(&source).await;
    end_leases(&server).await;
    ack_next(&source).await;
    source.close().await.unwrap();

    for options in [group("windlass"), group("billing")] {
        publisher.publish("orders", "lamp").await.unwrap();
        let source = consumer.source_with("orders", &options).await.unwrap();
        for nack in [Nack::retry_after(Duration::from_millis(1), "test"), Nack::dead_letter("test")] {
            let receipt = receive(&source).await.receipt;
            source.extend(&receipt).await.unwrap();
            source.nack(receipt, nack).await.unwrap();
        }
        source.close().await.unwrap();
        let letters = |broker| DeadLetters::new(broker, "orders").options(options.clone());
        assert_eq!(letters(&viewer).list().await.unwrap().len(), 1);
        assert_eq!(letters(&operator).redrive().await.unwrap().done, 1);
        assert_eq!(counts(&viewer, &options).await, (1, 0, 0));
        fail_in_each_way(&operator, "orders", &options).await;
    }
    owner.create_queue("orders").await.unwrap();
    owner.delete_queue("orders").await.unwrap();
    // The only warning is the caveat of a redrive.
    assert_eq!(
        logs.count("WARN"),
        logs.count("redriven messages go to a separate stream"),
        "{}",
        logs.text()
    );
}

#[tokio::test]
async fn each_missing_rule_is_named_when_the_source_opens() {
    let (server, _) = with_queue().await;
    let all = rules("consume");
    for rule in all.split(' ') {
        let others: Vec<_> = all.split(' ').filter(|other| *other != rule).collect();
        let broker = user(&server, "somebody", &others.join(" ")).await;
        let error = broker.source_with("orders", &group("billing")).await.err().expect(rule);
        assert_eq!((error.kind(), error.is_transient()), (ErrorKind::Refused, false));
        let text = format!("{error:?}");
        assert!(text.contains(&rule[1..]) && !text.contains("somebody"), "{rule}: {text}");
    }
    assert_eq!(run::<u32>(&plain(&server).await, "DBSIZE").await, 2);
    let broker = user(&server, "somebody", "+@all resetkeys ~orders").await;
    let error = broker.source("orders").await.err().unwrap();
    assert!(error.to_string().contains("{orders}.*"), "{error}");
}

#[tokio::test]
async fn a_queue_with_one_group_works_without_the_rules_for_groups_after_a_warning() {
    let ((server, _), logs) = (with_queue().await, Logs::default());
    let broker = user(&server, "somebody", "+@all -xgroup -xtrim -get").await;
    broker.publish("orders", "lamp").await.unwrap();
    fail_in_each_way(&broker, "orders", &group("windlass")).await;
    let _guard = log_to(logs.clone());
    broker.source("orders").await.unwrap();
    assert_eq!(logs.text().matches("+xgroup|create").count(), 1, "{}", logs.text());
}

#[tokio::test]
async fn a_rule_that_is_removed_in_flight_neither_loses_nor_copies_a_message() {
    let (server, redis, admin) = after(&["XADD orders * body lamp"]).await;
    for rule in ["-xadd", "-xack", "-xdel", "-xgroup", "-xrange", "-xpending"] {
        let broker = user(&server, &format!("user{rule}"), "+@all").await;
        let source = broker.source_with("orders", &group(rule)).await.unwrap();
        let delivery = receive(&source).await;
        source.release().await.unwrap();
        run::<()>(&redis, &format!("ACL SETUSER user{rule} {rule}")).await;
        let error = source.nack(delivery.receipt, Nack::requeue_now("test")).await.unwrap_err();
        assert_eq!((error.kind(), error.is_transient()), (ErrorKind::Refused, false), "{error}");
        assert_eq!(counts(&admin, &group(rule)).await, (0, 1, 0), "{rule}");
    }
}

#[tokio::test]
async fn creating_a_queue_needs_only_the_rule_for_groups() {
    for commands in ["+xgroup", "+xgroup +eval"] {
        let (server, _, admin) = after(&[]).await;
        let owner = user(&server, "owner", commands).await;
        for _ in 0..2 {
            owner.create_queue("orders").await.unwrap();
        }
        admin.publish("orders", "lamp").await.unwrap();
        fail_in_each_way(&admin, "orders", &group("windlass")).await;
    }
}

#[tokio::test]
async fn a_queue_with_one_group_is_counted_without_access_to_its_messages() {
    let (server, admin) = with_queue().await;
    admin.publish("orders", "lamp").await.unwrap();
    let viewer = user(&server, "viewer", "+eval +time +xinfo +xlen +zcard +zcount").await;
    assert_eq!(counts(&viewer, &group("windlass")).await, (1, 0, 0));
    assert_eq!(DeadLetters::new(&viewer, "orders").count().await.unwrap(), 0);
    run::<()>(&plain(&server).await, "SET {orders}.trim no").await;
    assert_eq!(viewer.stats("orders").await.unwrap_err().kind(), ErrorKind::Refused);
}

#[tokio::test]
async fn a_consumer_that_may_not_publish_receives_and_acks() {
    let (server, admin) = with_queue().await;
    admin.publish("orders", "lamp").await.unwrap();
    let commands = "+eval +time +exists +set +xack +xdel +xinfo +xpending +xreadgroup +zrangebyscore";
    ack_next(&user(&server, "consumer", commands).await.source("orders").await.unwrap()).await;
    assert_eq!(counts(&admin, &group("windlass")).await, (0, 0, 0));
}

#[tokio::test]
async fn a_consumer_that_may_not_create_its_lost_group_resumes_after_create_queue() {
    let (server, admin) = with_queue().await;
    let consumer = user(&server, "consumer", "+@all -xgroup -xtrim -get").await;
    let (source, redis) = (consumer.source("orders").await.unwrap(), plain(&server).await);
    run::<()>(&redis, "FLUSHALL").await;
    run::<()>(&redis, "XADD orders * body lamp").await;
    assert_eq!(source.receive().await.unwrap_err().kind(), ErrorKind::Refused);
    run::<()>(&redis, "DEL orders").await;
    admin.create_queue("orders").await.unwrap();
    run::<()>(&redis, "XADD orders * body lamp").await;
    let delivery = until_some("the entry arrives", async || source.receive().await.ok()).await;
    assert_eq!(delivery.message.body(), "lamp");
}

#[tokio::test]
async fn an_idle_consumer_that_may_not_count_warns_and_stops() {
    let (server, _) = with_queue().await;
    let logs = Logs::default();
    let _guard = log_to(logs.clone());
    let source = user(&server, "consumer", &rules("consume")).await.source("orders").await.unwrap();
    let consumer = QueueConsumer::new(source, async |_: u32, _: Context| Ok::<_, HandlerError>(()));
    let consumer = consumer.stop_when_idle(Duration::from_millis(50)).start().unwrap();
    assert!(bounded("the consumer stops", consumer.wait()).await.error.is_none());
    assert_eq!(logs.count("is not allowed to count its messages"), 1, "{}", logs.text());
}
