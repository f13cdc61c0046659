//! Changes that an operator or another client makes while a source is open.

use redis::{Value, cmd};
use windlass::source::Nack;

use crate::permissions::{rules, user};
use crate::support::{Logs, log_to, receive, until};
use crate::traffic::{assert_looks_after_a_lost_connection, calls, start_waiting};
use crate::{ack_next, after, counts, group, plain, run, url, with_queue};

#[tokio::test]
async fn messages_in_flight_are_settled_after_their_consumer_was_deleted() {
    for (name, consumer, renews) in [
        ("windlass", "30000", false),
        ("windlass", "30000", true),
        ("billing", "windlass:30000", false),
        ("billing", "windlass:30000", true),
    ] {
        let (server, broker) = with_queue().await;
        for body in ["requeued", "retried", "dead", "acked"] {
            broker.publish("orders", body).await.unwrap();
        }
        let worker = user(&server, "worker", &rules("consume")).await;
        let (source, mut held) = (worker.source_with("orders", &group(name)).await.unwrap(), Vec::new());
        for _ in 0..4 {
            held.push(receive(&source).await.receipt);
        }
        let delete = format!("XGROUP DELCONSUMER orders {name} {consumer}");
        assert_eq!(run::<u32>(&plain(&server).await, &delete).await, 4);
        for receipt in held.iter().filter(|_| renews) {
            source.extend(receipt).await.unwrap();
        }
        for nack in [Nack::requeue_now("test"), Nack::retry("test"), Nack::dead_letter("test")] {
            source.nack(held.remove(0), nack).await.unwrap();
        }
        source.ack(held.remove(0)).await.unwrap();
        for (body, attempt) in [("requeued", 1), ("retried", 2)] {
            let message = ack_next(&source).await;
            assert_eq!((&message.body()[..], message.attempt()), (body.as_bytes(), attempt));
        }
        assert_eq!(counts(&broker, &group(name)).await, (0, 0, 0));
    }
}

#[tokio::test]
async fn a_destroyed_group_continues_where_it_was_with_a_warning() {
    for name in ["billing", "windlass"] {
        let create = format!("XGROUP CREATE orders {name} $");
        let ((_server, redis, broker), logs) =
            (after(&["XADD orders * body old", &create]).await, Logs::default());
        let _guard = log_to(logs.clone());
        let source = broker.source_with("orders", &group(name)).await.unwrap();
        for body in ["first", "second"] {
            run::<()>(&redis, &format!("XGROUP DESTROY orders {name}")).await;
            broker.publish("orders", body).await.unwrap();
            assert_eq!(ack_next(&source).await.body(), body);
        }
        assert_eq!(logs.count("the consumer group was missing"), 2, "{}", logs.text());
    }
}

#[tokio::test]
async fn a_destroyed_group_continues_where_it_was_with_only_the_rules_that_opening_asks_for() {
    let (server, redis, broker) = after(&["XADD orders * body old", "XGROUP CREATE orders billing $"]).await;
    let commands = rules("consume").replace("+xinfo", "+xinfo|groups +xinfo|consumers");
    let worker = user(&server, "worker", &commands).await;
    let source = worker.source_with("orders", &group("billing")).await.unwrap();
    run::<()>(&redis, "XGROUP DESTROY orders billing").await;
    broker.publish("orders", "new").await.unwrap();
    assert_eq!(ack_next(&source).await.body(), "new");
}

#[tokio::test]
async fn a_message_in_flight_is_retried_after_its_group_was_destroyed() {
    let (_server, redis, broker) = after(&["XADD orders * body done", "XADD orders * body lamp"]).await;
    let source = broker.source_with("orders", &group("billing")).await.unwrap();
    ack_next(&source).await;
    let receipt = receive(&source).await.receipt;
    source.release().await.unwrap();
    run::<()>(&redis, "XGROUP DESTROY orders billing").await;
    source.nack(receipt, Nack::retry("test")).await.unwrap();
    assert_eq!(counts(&broker, &group("billing")).await, (1, 0, 0));
    assert_eq!(broker.browse_with("orders", &group("billing"), 1).await.unwrap()[0].attempt(), 2);
}

#[tokio::test]
async fn a_new_stream_with_lower_ids_is_read_from_its_start() {
    let (_server, redis, broker) = after(&["XADD orders 9 body old"]).await;
    let source = broker.source_with("orders", &group("billing")).await.unwrap();
    ack_next(&source).await;
    let mut replace = redis::pipe();
    replace.atomic().cmd("DEL").arg("orders").cmd("XADD").arg(&["orders", "1", "body", "new"]);
    replace.exec_async(&mut redis.clone()).await.unwrap();
    assert_eq!(ack_next(&source).await.body(), "new");
}

#[tokio::test]
async fn the_names_of_dead_consumers_are_not_listed_to_find_ended_leases() {
    let (_server, redis, broker) = after(&["XGROUP CREATE orders billing 0 MKSTREAM"]).await;
    // The abandoned entry stands behind more than a page of entries with a long lease.
    let fill = "for i = 1, 1200 do
          redis.call('XGROUP', 'CREATECONSUMER', KEYS[1], 'billing', 'dead-' .. i)
          redis.call('XADD', KEYS[1], i, 'body', 'lamp')
          redis.call('XREADGROUP', 'GROUP', 'billing', 'dead-1', 'STREAMS', KEYS[1], '>')
          redis.call('XCLAIM', KEYS[1], 'billing', i < 1200 and 'windlass:9000000' or 'dead-1', 0, i, 'IDLE', 60000)
        end";
    cmd("EVAL").arg(fill).arg(1).arg("orders").exec_async(&mut redis.clone()).await.unwrap();
    let source = broker.source_with("orders", &group("billing")).await.unwrap();
    run::<()>(&redis, "CONFIG RESETSTAT").await;
    assert_eq!(broker.browse_with("orders", &group("billing"), 9).await.unwrap().len(), 1);
    assert_eq!(calls(&redis, "xinfo|consumers").await, 0);
    assert_eq!(ack_next(&source).await.id(), "1200-0");
    assert_eq!(counts(&broker, &group("billing")).await, (0, 1_199, 0));
}

#[tokio::test]
async fn entries_that_another_client_has_released_are_delivered() {
    // The source finds ended leases in another way if there are many consumers.
    for (name, idle_consumers) in [("billing", 0), ("billing", 101), ("windlass", 0)] {
        let (server, broker) = with_queue().await;
        let redis = plain(&server).await;
        if run::<Vec<Value>>(&redis, "COMMAND INFO XNACK").await == [Value::Nil] {
            return crate::support::skip("`XNACK` needs Redis 8.8");
        }
        run::<()>(&redis, "XGROUP CREATE orders billing 0").await;
        let destroyed = if name == "billing" { "windlass" } else { "billing" };
        run::<()>(&redis, &format!("XGROUP DESTROY orders {destroyed}")).await;
        for number in 0..idle_consumers {
            run::<()>(&redis, &format!("XGROUP CREATECONSUMER orders {name} idle-{number}")).await;
        }
        for id in 1..=5 {
            run::<()>(&redis, &format!("XADD orders {id} body lamp")).await;
        }
        run::<()>(&redis, &format!("XREADGROUP GROUP {name} other STREAMS orders >")).await;
        for release in ["SILENT IDS 1 1", "FAIL IDS 1 2", "FATAL IDS 1 3"] {
            run::<()>(&redis, &format!("XNACK orders {name} {release}")).await;
        }
        assert_eq!(broker.browse_with("orders", &group(name), 9).await.unwrap().len(), 3);
        let in_flight =
            windlass::live::WaitingMessages::new(&broker, "orders").options(group(name)).in_flight();
        assert_eq!(in_flight.list().await.unwrap().len(), 2);

        let patient = windlass::open(&format!("{}?lease_ms=3600000", url(&server))).await.unwrap();
        let source = patient.source_with("orders", &group(name)).await.unwrap();
        for id in ["1-0", "2-0", "3-0"] {
            assert_eq!(ack_next(&source).await.id(), id);
        }
        run::<()>(&redis, &format!("XNACK orders {name} FAIL IDS 1 4")).await;
        source.close().await.unwrap();
        // This fetch can come too soon for another search, and must then plan one.
        assert_eq!(ack_next(&patient.source_with("orders", &group(name)).await.unwrap()).await.id(), "4-0");
        assert_eq!(counts(&broker, &group(name)).await, (0, 1, 0));
    }
}

#[tokio::test]
async fn a_source_notices_new_settings_and_permissions_after_a_lost_connection() {
    let ((server, broker), logs) = (with_queue().await, Logs::default());
    let _guard = log_to(logs.clone());
    let (source, redis) = (broker.source("orders").await.unwrap(), plain(&server).await);
    let _receiving = start_waiting(&server, &source).await;
    for command in [
        "CONFIG SET maxmemory 100mb",
        "CONFIG SET maxmemory-policy allkeys-lru",
        "ACL SETUSER default -xclaim",
        "DEL {orders}.dlq",
        "CLIENT KILL TYPE normal",
    ] {
        run::<()>(&redis, command).await;
    }
    for text in ["noeviction", "+xclaim", "dead-letter queue is missing"] {
        until(text, async || logs.count(text) == 1).await;
    }
}

#[tokio::test]
async fn an_idle_source_looks_again_if_it_loses_only_the_connection_that_does_not_wait() {
    let (server, broker) = with_queue().await;
    assert_looks_after_a_lost_connection(&server, &broker.source("orders").await.unwrap()).await;
}

#[tokio::test]
async fn a_group_that_is_ahead_of_its_stream_causes_a_warning_with_the_fix() {
    let ((server, broker), logs) = (with_queue().await, Logs::default());
    let (redis, _guard) = (plain(&server).await, log_to(logs.clone()));
    let fix = "reset that ID with `XGROUP SETID`";
    run::<()>(&redis, "XGROUP SETID orders windlass 9999999999999").await;
    broker.source("orders").await.unwrap();
    assert_eq!(logs.count(fix), 1, "{}", logs.text());
    // A program can choose such ids for its entries.
    run::<()>(&redis, "XADD orders 9999999999999 body lamp").await;
    broker.source("orders").await.unwrap();
    assert_eq!(logs.count(fix), 1, "{}", logs.text());
}
