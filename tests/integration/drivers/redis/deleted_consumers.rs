//! `XGROUP DELCONSUMER` drops the pending entries of a process that has crashed.

use std::sync::Arc;

use futures::future::join_all;
use redis::Value;
use redis::aio::MultiplexedConnection;
use windlass::source::{Nack, SourceOptions};
use windlass::{Broker, Message, MessageSource};

use crate::permissions::{rules, user};
use crate::support::{Logs, Server, log_to, receive, until, until_some};
use crate::traffic::start_waiting;
use crate::{ack_next, after, counts, end_leases, group, plain, run, url, with_queue};

/// Receives a message as the consumer `600000`, and never settles it.
async fn abandon_next(server: &Server, options: &SourceOptions) -> Arc<dyn MessageSource> {
    let broker = windlass::open(&format!("{}?lease_ms=600000", url(server))).await.unwrap();
    let source = broker.source_with("orders", options).await.unwrap();
    run::<()>(&plain(server).await, "DEL {orders}.expiring {orders}.expiring@billing").await;
    let _abandoned = receive(&source).await;
    source.release().await.unwrap();
    source
}

/// Publishes messages, and lets a consumer with this name take them.
async fn abandon(broker: &Broker, redis: &MultiplexedConnection, consumer: &str, count: usize) {
    for _ in 0..count {
        broker.publish("orders", "lamp").await.unwrap();
    }
    run::<()>(redis, &format!("XREADGROUP GROUP windlass {consumer} STREAMS orders >")).await;
}

/// Opens a source, waits until it has restored an entry of the stream `key`, and ends the lease of that entry.
async fn recover(server: &Server, key: &str, name: &str) -> Message {
    let (redis, worker) = (plain(server).await, user(server, "worker", &rules("consume")).await);
    run::<()>(&redis, "DEL {orders}.expiring {orders}.expiring@billing").await;
    let source = worker.source_with("orders", &group(name)).await.unwrap();
    let end_lease = async {
        let (id, consumer, ..): (String, String, u64, u64) = until_some("the entry is pending", async || {
            run::<Vec<_>>(&redis, &format!("XPENDING {key} {name} - + 1")).await.pop()
        })
        .await;
        run::<()>(&redis, &format!("XCLAIM {key} {name} {consumer} 0 {id} IDLE 3600000 JUSTID")).await;
        run::<()>(&redis, "XADD {orders}.delayed.signal * due 0").await;
    };
    tokio::join!(ack_next(&source), end_lease).0
}

async fn until_in_flight(broker: &Broker, count: u64) {
    until("the entries are pending", async || counts(broker, &group("windlass")).await.1 == count).await;
}

#[tokio::test]
async fn the_next_process_receives_the_dropped_entries_of_an_own_queue() {
    let cases = [("windlass", "600000"), ("billing", "windlass:600000")].map(async |(name, consumer)| {
        let (server, broker) = with_queue().await;
        let redis = plain(&server).await;
        if name == "billing" {
            broker.source_with("orders", &group(name)).await.unwrap();
            run::<()>(&redis, "XGROUP DESTROY orders windlass").await;
        }
        broker.publish("orders", "lamp").await.unwrap();
        let _crashed = abandon_next(&server, &group(name)).await;
        assert_eq!(run::<u32>(&redis, &format!("XGROUP DELCONSUMER orders {name} {consumer}")).await, 1);
        let message = recover(&server, "orders", name).await;
        assert_eq!((&message.body()[..], message.unsettled_deliveries()), (&b"lamp"[..], 1));
        assert_eq!(counts(&broker, &group(name)).await, (0, 0, 0));
    });
    join_all(cases).await;
}

#[tokio::test]
async fn the_dropped_entries_of_a_released_version_return_if_the_server_counts_reads() {
    let ((server, broker), logs) = (with_queue().await, Logs::default());
    let (_guard, redis) = (log_to(logs.clone()), plain(&server).await);
    abandon(&broker, &redis, "30000", 1).await;
    run::<()>(&redis, "XGROUP DELCONSUMER orders windlass 30000").await;
    let receiving = start_waiting(&server, &broker.source("orders").await.unwrap()).await;
    if run::<String>(&redis, "INFO server").await.contains("redis_version:6.") {
        return assert_eq!(logs.count("XGROUP SETID"), 1, "{}", logs.text());
    }
    assert_eq!(logs.count("restored in-flight messages"), 1, "{}", logs.text());
    end_leases(&server).await;
    assert_eq!(receiving.await.unwrap().message.body(), "lamp");
}

#[tokio::test]
async fn a_running_source_restores_the_dropped_entries_of_another_process() {
    // Sources with the same lease create the name again at once.
    let cases = [("600000", false), ("30000", true)].map(async |(consumer, is_created_again)| {
        let (server, broker) = with_queue().await;
        let redis = plain(&server).await;
        abandon(&broker, &redis, consumer, if is_created_again { 250 } else { 3 }).await;
        let (_, count, _) = counts(&broker, &group("windlass")).await;
        let source = broker.source("orders").await.unwrap();
        let receiving = start_waiting(&server, &source).await;
        let mut delete = redis::pipe();
        delete.atomic().cmd("XGROUP").arg(&["DELCONSUMER", "orders", "windlass", consumer]);
        if is_created_again {
            delete.cmd("XGROUP").arg(&["CREATECONSUMER", "orders", "windlass", consumer]);
            // This causes the next sweep of a busy source.
            delete.cmd("DEL").arg("{orders}.expiring");
            delete.cmd("XADD").arg(&["{orders}.delayed.signal", "*", "due", "0"]);
        }
        delete.exec_async(&mut redis.clone()).await.unwrap();
        until_in_flight(&broker, count).await;
        end_leases(&server).await;
        source.ack(receiving.await.unwrap().receipt).await.unwrap();
        for _ in 1..count {
            ack_next(&source).await;
        }
        assert_eq!(counts(&broker, &group("windlass")).await, (0, 0, 0));
    });
    join_all(cases).await;
}

#[tokio::test]
async fn a_dropped_retry_returns_on_any_stream() {
    let (server, redis, broker) = after(&["XADD orders * body lamp"]).await;
    let first = broker.source_with("orders", &group("billing")).await.unwrap();
    let receipt = receive(&first).await.receipt;
    first.release().await.unwrap();
    first.nack(receipt, Nack::retry("test")).await.unwrap();
    let _crashed = abandon_next(&server, &group("billing")).await;
    let delete = "XGROUP DELCONSUMER {orders}.retries@billing billing windlass:600000";
    assert_eq!(run::<u32>(&redis, delete).await, 1);
    assert_eq!(recover(&server, "{orders}.retries@billing", "billing").await.attempt(), 2);
}

#[tokio::test]
async fn a_stream_that_keeps_acked_entries_repeats_none_and_causes_one_warning() {
    for is_own in [true, false] {
        let ((server, redis, broker), logs) = (after(&[]).await, Logs::default());
        let _guard = log_to(logs.clone());
        if is_own {
            broker.create_queue("orders").await.unwrap();
        }
        run::<()>(&redis, "XGROUP CREATE orders audit 0 MKSTREAM").await;
        broker.publish("orders", "acked").await.unwrap();
        let first = broker.source_with("orders", &group("billing")).await.unwrap();
        ack_next(&first).await;
        first.close().await.unwrap();
        broker.publish("orders", "dropped").await.unwrap();
        let _crashed = abandon_next(&server, &group("billing")).await;
        for consumer in ["windlass:30000", "windlass:600000"] {
            run::<()>(&redis, &format!("XGROUP DELCONSUMER orders billing {consumer}")).await;
        }
        let source = broker.source_with("orders", &group("billing")).await.unwrap();
        for _ in 0..2 {
            run::<()>(&redis, "DEL {orders}.expiring@billing").await;
            broker.publish("orders", "new").await.unwrap();
            assert_eq!(ack_next(&source).await.body(), "new");
        }
        assert_eq!(counts(&broker, &group("billing")).await, (0, 0, 0));
        assert_eq!(logs.count("XGROUP DELCONSUMER"), 1, "{}", logs.text());
    }
}

#[tokio::test]
async fn entries_that_an_operator_has_skipped_stay_with_one_warning() {
    for was_read in [false, true] {
        let ((server, broker), logs) = (with_queue().await, Logs::default());
        let (_guard, redis) = (log_to(logs.clone()), plain(&server).await);
        if was_read {
            broker.publish("orders", "acked").await.unwrap();
            let first = broker.source("orders").await.unwrap();
            ack_next(&first).await;
            first.close().await.unwrap();
        }
        broker.publish("orders", "skipped").await.unwrap();
        for command in ["XGROUP SETID orders windlass $", "DEL {orders}.expiring"] {
            run::<()>(&redis, command).await;
        }
        let second = broker.source("orders").await.unwrap();
        broker.publish("orders", "new").await.unwrap();
        assert_eq!(ack_next(&second).await.body(), "new");
        second.close().await.unwrap();

        // A later deletion restores only its own entry.
        broker.publish("orders", "dropped").await.unwrap();
        let _crashed = abandon_next(&server, &group("windlass")).await;
        for consumer in ["30000", "600000"] {
            run::<()>(&redis, &format!("XGROUP DELCONSUMER orders windlass {consumer}")).await;
        }
        assert_eq!(recover(&server, "orders", "windlass").await.body(), "dropped");
        assert_eq!(run::<Vec<Value>>(&redis, "XPENDING orders windlass - + 9").await, []);
        assert_eq!(logs.count("XGROUP SETID"), 1, "{}", logs.text());
    }
}

#[tokio::test]
async fn entries_that_another_program_in_the_only_group_has_acked_stay_acked() {
    let ((server, broker), logs) = (with_queue().await, Logs::default());
    let (_guard, redis) = (log_to(logs.clone()), plain(&server).await);
    let source = broker.source("orders").await.unwrap();
    let sweep = async || {
        run::<()>(&redis, "DEL {orders}.expiring").await;
        broker.publish("orders", "new").await.unwrap();
        assert_eq!(ack_next(&source).await.body(), "new");
        source.release().await.unwrap();
    };
    for leaves in [false, true] {
        let id: String = run(&redis, "XADD orders * body lamp").await;
        run::<()>(&redis, "XREADGROUP GROUP windlass python STREAMS orders >").await;
        sweep().await;
        run::<()>(&redis, &format!("XACK orders windlass {id}")).await;
        if leaves {
            run::<()>(&redis, "XGROUP DELCONSUMER orders windlass python").await;
        }
        sweep().await;
        sweep().await;
        assert_eq!(run::<Vec<Value>>(&redis, "XPENDING orders windlass - + 9").await, []);
    }
    assert_eq!(logs.count("WARN"), 0, "{}", logs.text());
}
