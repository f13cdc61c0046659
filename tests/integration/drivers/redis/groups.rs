//! Streams with other readers, and dead-letter queues of any name.

use std::collections::HashSet;
use std::time::Duration;

use redis::Value;
use redis::aio::MultiplexedConnection;
use redis::streams::StreamReadReply;
use windlass::dead_letters::DeadLetters;
use windlass::handler::Forward;
use windlass::source::{Nack, SourceOptions};
use windlass::{Context, ErrorKind, QueueConsumer};

use crate::support::broker_cases::logged_destination;
use crate::support::stored::nack_next;
use crate::support::{Logs, log_to, receive, until};
use crate::{ack_next, after, counts, end_leases, fail_in_each_way, group, plain, run, with_queue};

/// Returns the ids of the entries that are new for the group `audit`.
async fn audit(redis: &MultiplexedConnection) -> Vec<String> {
    let read: Option<StreamReadReply> = run(redis, "XREADGROUP GROUP audit one STREAMS orders >").await;
    read.into_iter().flat_map(|read| read.keys).flat_map(|key| key.ids).map(|entry| entry.id).collect()
}

#[tokio::test]
async fn another_group_reads_each_entry_once() {
    for is_own in [true, false] {
        let (_server, redis, broker) = after(&[]).await;
        if is_own {
            broker.create_queue("orders").await.unwrap();
        }
        run::<()>(&redis, "XGROUP CREATE orders audit 0 MKSTREAM").await;
        let mut ids: Vec<String> = vec![run(&redis, "XADD orders 0-1 body bad").await];
        fail_in_each_way(&broker, "orders", &SourceOptions::default()).await;
        for _ in 1..100 {
            ids.push(run(&redis, "XADD orders * body good").await);
        }
        let source = broker.source("orders").await.unwrap();
        for id in &ids[1..] {
            assert_eq!(ack_next(&source).await.id(), id);
        }
        assert_eq!(audit(&redis).await, ids);
        assert_eq!(counts(&broker, &SourceOptions::default()).await, (0, 0, 0));
        assert_eq!(run::<u32>(&redis, "XLEN {orders}.retries@windlass").await, 0);
    }
}

#[tokio::test]
async fn retries_arrive_after_their_group_was_destroyed() {
    let (_server, redis, broker) = after(&["XADD orders * body lamp"]).await;
    nack_next(&broker, "orders", Nack::retry_after(Duration::ZERO, "test")).await;
    assert!(run::<bool>(&redis, "XGROUP DESTROY {orders}.retries@windlass windlass").await);
    assert_eq!(ack_next(&broker.source("orders").await.unwrap()).await.attempt(), 2);
}

#[tokio::test]
async fn a_backlog_with_one_group_is_swept_only_when_something_is_due() {
    let (server, broker) = with_queue().await;
    let (source, redis) = (broker.source("orders").await.unwrap(), plain(&server).await);
    for _ in 0..30 {
        broker.publish("orders", "lamp").await.unwrap();
    }
    for command in ["SET {orders}.expiring 1", "CONFIG RESETSTAT"] {
        run::<()>(&redis, command).await;
        ack_next(&source).await;
    }
    assert!(!run::<String>(&redis, "INFO commandstats").await.contains("cmdstat_set:"));
    for _ in 2..30 {
        ack_next(&source).await;
    }

    broker.publish_after("orders", "delayed", Duration::from_millis(1)).await.unwrap();
    assert_eq!(ack_next(&source).await.body(), "delayed");
    broker.publish("orders", "requeued").await.unwrap();
    let receipt = receive(&source).await.receipt;
    run::<()>(&redis, "XGROUP CREATE orders audit 0").await;
    source.nack(receipt, Nack::requeue_now("test")).await.unwrap();
    assert_eq!(ack_next(&source).await.body(), "requeued");
    assert_eq!(audit(&redis).await.len(), 1);
}

#[tokio::test]
async fn an_own_queue_is_trimmed_as_far_as_all_groups_have_acked() {
    let (server, broker) = with_queue().await;
    let (source, redis) = (broker.source("orders").await.unwrap(), plain(&server).await);
    run::<()>(&redis, "XGROUP CREATE orders audit 0").await;
    for id in 8..12 {
        run::<()>(&redis, &format!("XADD orders {id} body lamp")).await;
        ack_next(&source).await;
    }
    run::<()>(&redis, "XREADGROUP GROUP audit one COUNT 3 STREAMS orders >").await;
    let steps =
        [("XACK orders audit 8 10", 3), ("XACK orders audit 9", 1), ("XGROUP DESTROY orders audit", 0)];
    for (command, left) in steps {
        run::<()>(&redis, command).await;
        tokio::select! {
            () = until(command, async || run::<u32>(&redis, "XLEN orders").await <= left) => {}
            delivery = source.receive() => panic!("{delivery:?}"),
        }
        assert_eq!(run::<u32>(&redis, "XLEN orders").await, left);
    }
}

#[tokio::test]
async fn an_unused_default_group_is_named_and_can_be_removed() {
    let ((server, broker), logs) = (with_queue().await, Logs::default());
    let _guard = log_to(logs.clone());
    let (source, redis) =
        (broker.source_with("orders", &group("billing")).await.unwrap(), plain(&server).await);
    assert!(logs.text().contains("XGROUP DESTROY"), "{}", logs.text());
    run::<()>(&redis, "XGROUP DESTROY orders windlass").await;
    broker.create_queue("orders").await.unwrap();
    broker.publish("orders", "lamp").await.unwrap();
    ack_next(&source).await;
    assert_eq!(run::<u32>(&redis, "XLEN orders").await, 0);
}

#[tokio::test]
async fn a_later_group_gets_delayed_messages_and_no_earlier_retries() {
    let (_server, broker) = with_queue().await;
    broker.publish("orders", "retried").await.unwrap();
    nack_next(&broker, "orders", Nack::retry_after(Duration::from_millis(1), "test")).await;
    broker.publish_after("orders", "delayed", Duration::from_millis(5)).await.unwrap();
    let billing = broker.source_with("orders", &group("billing")).await.unwrap();
    assert_eq!(ack_next(&billing).await.body(), "delayed");
    assert_eq!(counts(&broker, &group("billing")).await, (0, 0, 0));
    let source = broker.source("orders").await.unwrap();
    let mut bodies = [ack_next(&source).await, ack_next(&source).await].map(|message| message.body().clone());
    bodies.sort();
    assert_eq!(bodies, ["delayed", "retried"]);
}

#[tokio::test]
async fn groups_have_separate_retries_and_dead_letters() {
    let (_server, redis, broker) = after(&["XADD orders * body a", "XADD orders * body b"]).await;
    for name in ["windlass", "billing", "shipping"] {
        assert_eq!(counts(&broker, &group(name)).await, (2, 0, 0));
        let source = broker.source_with("orders", &group(name)).await.unwrap();
        for nack in [Nack::dead_letter("test"), Nack::retry_after(Duration::from_secs(3_600), "test")] {
            source.nack(receive(&source).await.receipt, nack).await.unwrap();
        }
        source.close().await.unwrap();
    }
    assert_eq!(broker.stats("orders.dlq@billing").await.unwrap().ready, 1);
    assert_eq!(
        DeadLetters::new(&broker, "orders").options(group("billing")).redrive().await.unwrap().done,
        1
    );
    for (name, ready) in [("windlass", 0), ("billing", 1), ("shipping", 0)] {
        assert_eq!(counts(&broker, &group(name)).await, (ready, 0, 1));
        assert_eq!(broker.browse_with("orders", &group(name), 9).await.unwrap().len() as u64, ready);
    }
    run::<()>(&redis, "SET {orders}.trim yes").await;
    broker.delete_queue("orders").await.unwrap();
    let keys: Vec<String> = run(&redis, "KEYS *").await;
    assert!(keys.iter().all(|key| key.starts_with("{orders}.dlq")), "{keys:?}");
    for (key, left) in [("{orders}.dlq", 1), ("{orders}.dlq@billing", 0), ("{orders}.dlq@shipping", 1)] {
        assert_eq!(run::<u32>(&redis, &format!("XLEN {key}")).await, left, "{key}");
    }
}

#[tokio::test]
async fn an_existing_group_continues_and_only_its_abandoned_entries_are_taken_over() {
    let (_server, redis, broker) = after(&[
        "XADD orders 1 body done",
        "XGROUP CREATE orders billing $",
        "XADD orders 2 body abandoned",
        "XADD orders 3 body running",
        "XREADGROUP GROUP billing 1 STREAMS orders >",
        "XCLAIM orders billing 1 0 2 IDLE 3600000",
        "XCLAIM orders billing 1 0 3 IDLE 100",
    ])
    .await;
    assert_eq!(broker.browse_with("orders", &group("billing"), 9).await.unwrap()[0].id(), "2-0");
    assert_eq!(counts(&broker, &group("billing")).await, (0, 2, 0));
    let message = ack_next(&broker.source_with("orders", &group("billing")).await.unwrap()).await;
    assert_eq!((message.id(), message.unsettled_deliveries()), ("2-0", 1));
    assert_eq!(run::<u32>(&redis, "XACK orders billing 3").await, 1);
    assert_eq!(counts(&broker, &group("billing")).await, (0, 0, 0));
    assert_eq!(run::<u32>(&redis, "XLEN orders").await, 3);
}

#[tokio::test]
async fn a_late_settlement_changes_nothing_although_its_entry_stays() {
    let (server, redis, broker) = after(&["XADD orders * body a", "XADD orders * body b"]).await;
    let source = broker.source("orders").await.unwrap();
    let (a, b) = (receive(&source).await, receive(&source).await);
    end_leases(&server).await;
    let _current = (receive(&source).await, receive(&source).await);
    assert_eq!(source.ack(a.receipt).await.unwrap_err().kind(), ErrorKind::Stale);
    assert_eq!(source.nack(b.receipt, Nack::retry("test")).await.unwrap_err().kind(), ErrorKind::Stale);
    assert_eq!(counts(&broker, &SourceOptions::default()).await, (0, 2, 0));

    let pending: (u32, String, String, Value) =
        run(&redis, "XPENDING {orders}.retries@windlass windlass").await;
    run::<()>(&redis, &format!("XCLAIM {{orders}}.retries@windlass windlass 1 0 {}", pending.1)).await;
    assert_eq!(receive(&source).await.message.unsettled_deliveries(), 2);
}

#[tokio::test]
async fn counting_and_browsing_follow_the_group_and_change_nothing() {
    let (_server, redis, broker) = after(&[]).await;
    for id in 1..=300 {
        run::<()>(&redis, &format!("XADD orders {id} body lamp")).await;
    }
    run::<()>(&redis, "XGROUP CREATE orders late 50").await;
    run::<()>(&redis, "XGROUP CREATE orders audit 0").await;
    run::<()>(&redis, "XREADGROUP GROUP audit one COUNT 10 STREAMS orders >").await;
    let before: Value = run(&redis, "DUMP orders").await;
    for (name, ready, in_flight) in [("windlass", 300, 0), ("late", 250, 0), ("audit", 290, 10)] {
        assert_eq!(counts(&broker, &group(name)).await, (ready, in_flight, 0));
        let browsed = broker.browse_with("orders", &group(name), 2).await.unwrap();
        assert_eq!((browsed.len(), browsed[0].id()), (2, &*format!("{}-0", 301 - ready)));
    }
    assert_eq!((run::<Value>(&redis, "DUMP orders").await, run::<u32>(&redis, "DBSIZE").await), (before, 1));
}

#[tokio::test]
async fn a_dead_letter_queue_can_have_any_name() {
    for name in ["failed", "orders.dlq"] {
        let (_server, redis, broker) = after(&["XADD orders * body lamp"]).await;
        let options = SourceOptions::default().with_dead_letter_queue(name);
        let error = broker.source_with("orders", &options).await.err().unwrap();
        assert!(error.kind() == ErrorKind::NotFound && error.to_string().contains(name), "{error}");

        run::<()>(&redis, &format!("XGROUP CREATE {name} alerts 0 MKSTREAM")).await;
        fail_in_each_way(&broker, "orders", &options).await;
        assert_eq!(run::<u32>(&redis, &format!("XLEN {name}")).await, 1, "`alerts` has not read it");
        assert_eq!(run::<Vec<String>>(&redis, "KEYS *}.dlq").await, [""; 0]);
    }
}

#[tokio::test]
async fn a_shared_dead_letter_queue_returns_each_message_to_its_group() {
    let (_server, _, broker) = after(&["XADD orders * body lamp"]).await;
    broker.create_queue("failed").await.unwrap();
    let groups = ["windlass", "billing"].map(|name| group(name).with_dead_letter_queue("failed"));
    for options in &groups {
        let source = broker.source_with("orders", options).await.unwrap();
        source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
        source.close().await.unwrap();
    }
    DeadLetters::new(&broker, "orders").options(groups[1].clone()).redrive().await.unwrap();
    for options in &groups {
        assert_eq!(counts(&broker, options).await, (1, 0, 0));
    }
}

#[tokio::test]
async fn a_key_of_another_type_is_named_when_the_source_opens() {
    let (_server, _, broker) = after(&["XADD orders * body lamp", "LPUSH jobs a"]).await;
    let options = SourceOptions::default().with_dead_letter_queue("jobs");
    for opened in [broker.source("jobs").await, broker.source_with("orders", &options).await] {
        let text = opened.err().unwrap().to_string();
        assert!(text.contains("jobs") && text.contains("must be a stream"), "{text}");
    }
}

#[tokio::test]
async fn groups_forward_messages_with_different_ids() {
    let (_server, broker) = with_queue().await;
    broker.create_queue("mails").await.unwrap();
    let mail = async |_: u32, _: Context| Ok::<_, windlass::Error>(Forward::new().publish("mails", "thanks"));
    let mut consumers = Vec::new();
    for name in ["billing", "shipping"] {
        let source = broker.source_with("orders", &group(name)).await.unwrap();
        consumers.push(QueueConsumer::new(source, Forward::with(broker.clone(), mail)).start().unwrap());
    }
    for order in 0..10 {
        broker.publish("orders", order.to_string()).await.unwrap();
    }
    until("all are forwarded", async || consumers.iter().all(|consumer| consumer.stats().acked == 10)).await;
    let mails = broker.browse("mails", 100).await.unwrap();
    assert_eq!(HashSet::<_>::from_iter(mails.iter().map(|mail| mail.id())).len(), 20);
}

#[tokio::test]
async fn a_group_that_discards_creates_no_dead_letter_queue_and_another_logs_its_own() {
    let (_server, redis, broker) = after(&["XADD orders * body lamp"]).await;
    let options = group("audit").with_discard_dead_letters(true);
    let source = broker.source_with("orders", &options).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap();
    source.close().await.unwrap();
    assert_eq!(counts(&broker, &options).await, (0, 0, 0));
    assert_eq!(run::<Vec<String>>(&redis, "KEYS *dlq*").await, [""; 0]);

    let source = broker.source_with("orders", &group("billing")).await.unwrap();
    assert_eq!(logged_destination(&source).await, r#"dead_letter_queue="orders.dlq@billing""#);
}
