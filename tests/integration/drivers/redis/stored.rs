//! The keys and fields of [formats 2, 4, 5 and 8](crate::support::stored).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::cmd;
use windlass::broker::{Once, Published};
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;

use crate::support::receive;
use crate::support::restart_cases::{assert_retry_properties, wait_in_place};
use crate::support::stored::{
    AT, BODY, DROPPED, KEY_A, KEY_B, KEYED_OUTBOX_ROW, PROPERTIES, assert_dead_letter, assert_keyed_backlog,
    assert_limit_continues, assert_order, cause, dead_letter_properties, dead_lettered_at, drop_a_delivery,
    fail_three_times, nack_next, order, publish_keyed_backlog, recent, retry_properties,
};
use crate::{after, plain, run, start, url, with_queue};

type Fields = BTreeMap<String, Vec<u8>>;

fn fields(properties: &str, counts: &[(&str, &str)]) -> Fields {
    let texts = [&[("id", "order-7"), ("properties", properties)], counts].concat();
    let texts = texts.into_iter().map(|(name, text)| (name.into(), text.into()));
    texts.chain([("body".into(), BODY.into())]).collect()
}

async fn add(redis: &MultiplexedConnection, stream: &str, fields: Fields) {
    cmd("XADD").arg(stream).arg("1-0").arg(fields).exec_async(&mut redis.clone()).await.unwrap();
}

async fn first(redis: &MultiplexedConnection, stream: &str) -> Fields {
    run::<Vec<(String, Fields)>>(redis, &format!("XRANGE {stream} - +")).await.remove(0).1
}

#[tokio::test]
async fn leased_delayed_and_dead_lettered_messages_of_format_2_are_read() {
    let server = start(&[]).await;
    let mut redis = plain(&server).await;
    run::<()>(&redis, "XGROUP CREATE orders windlass 0 MKSTREAM").await;
    run::<()>(&redis, "XGROUP CREATE {orders}.dlq windlass 0 MKSTREAM").await;
    add(&redis, "orders", fields(PROPERTIES, &[("attempt", "2"), ("unsettled", "1")])).await;
    // The name of a consumer is its lease in milliseconds.
    run::<()>(&redis, "XREADGROUP GROUP windlass 1 STREAMS orders >").await;
    let broker = windlass::open(&url(&server)).await.unwrap();
    let source = broker.source("orders").await.unwrap();
    let delivery = receive(&source).await;
    assert_order(&delivery.message, (2, 2));
    source.ack(delivery.receipt).await.unwrap();

    let packed = b"\x92\xa31-0\x85\xa2id\xa7order-7\xa4body\xa2\x00\xff\xa7attempt\xa13\xa9unsettled\x00\xaaproperties\xd9";
    let packed = [&packed[..], &[PROPERTIES.len() as u8], PROPERTIES.as_bytes()].concat();
    cmd("ZADD").arg("{orders}.delayed").arg(AT * 1_000).arg(packed).exec_async(&mut redis).await.unwrap();
    assert_order(&receive(&source).await.message, (3, 0));

    add(&redis, "{orders}.dlq", fields(&dead_letter_properties("orders", 3, AT), &[])).await;
    assert_dead_letter(&broker.browse("orders.dlq", 1).await.unwrap()[0], "orders");
}

#[tokio::test]
async fn messages_leases_and_dead_letters_are_written_as_in_format_2() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    broker.publish("orders", order()).await.unwrap();
    assert_eq!(first(&redis, "orders").await, fields(PROPERTIES, &[]));

    let source = broker.source("orders").await.unwrap();
    let receipt = receive(&source).await.receipt;
    let pending: Vec<(String, String, u64, u64)> = run(&redis, "XPENDING orders windlass - + 1").await;
    assert_eq!(pending[0].1, source.capabilities().lease.unwrap().as_millis().to_string());

    source.nack(receipt, Nack::dead_letter(cause())).await.unwrap();
    let letter = first(&redis, "{orders}.dlq").await;
    let at = dead_lettered_at(str::from_utf8(&letter["properties"]).unwrap());
    assert_eq!(
        letter,
        fields(&dead_letter_properties("orders", 1, at), &[("attempt", "1"), ("unsettled", "0")])
    );
}

#[tokio::test]
async fn delayed_messages_are_written_as_in_format_2() {
    const HOUR: Duration = Duration::from_secs(3_600);
    // MessagePack has the fields in any order, so the server unpacks them.
    const POP: &str = "local popped, fields = redis.call('ZPOPMIN', '{orders}.delayed'), {}
        for name, value in pairs(cmsgpack.unpack(popped[1])[2]) do
            table.insert(fields, name)
            table.insert(fields, tostring(value))
        end
        return {popped[2], fields}";
    let (server, broker) = with_queue().await;
    let mut redis = plain(&server).await;
    broker.publish("orders", order()).await.unwrap();
    nack_next(&broker, "orders", Nack::retry_after(HOUR, "test")).await;
    broker.publish_after("orders", order(), 2 * HOUR).await.unwrap();

    let mut keys: BTreeSet<String> = run(&redis, "KEYS *").await;
    keys.remove("{orders}.expiring"); // exists for only 1 s
    keys.remove("{orders}.swept"); // for 30 days
    keys.remove("{orders}.failures"); // for an hour
    keys.remove("{orders}.delayed.signal"); // for 10 s
    assert_eq!(Vec::from_iter(keys), ["orders", "{orders}.delayed", "{orders}.dlq"]);
    let retry = (HOUR, &*retry_properties(), &[("attempt", "2"), ("unsettled", "0")][..]);
    for (delay, properties, counts) in [retry, (2 * HOUR, PROPERTIES, &[])] {
        let (due, found): (u64, Fields) = cmd("EVAL").arg(POP).arg(0).query_async(&mut redis).await.unwrap();
        assert_eq!(found, fields(properties, counts));
        recent(due / 1_000 - delay.as_secs());
    }
}

#[tokio::test]
async fn the_fields_of_other_programs_are_written_and_read_as_in_format_4() {
    let whole = [("windlass-field-0", "7"), ("item", "lamp"), ("windlass-fields", r#"["id","item"]"#)];
    let extra = [("windlass-field-0", "a"), ("tag", "b"), ("windlass-extra-fields", r#"["tag","tag"]"#)];
    for (sent, stored, restored) in
        [("id 7 item lamp", whole, "id 7 item lamp"), ("id 7 body lamp tag a tag b", extra, "tag a tag b")]
    {
        let (server, broker) = with_queue().await;
        let redis = plain(&server).await;
        run::<()>(&redis, &format!("XADD orders 1 {sent}")).await;
        nack_next(&broker, "orders", Nack::dead_letter(cause())).await;
        let letter = first(&redis, "{orders}.dlq").await;
        for (name, value) in stored {
            assert_eq!(letter.get(name), Some(&value.into()), "{name} in {letter:?}");
        }

        DeadLetters::new(&broker, "orders").redrive().await.unwrap();
        let entries: Vec<(String, Vec<String>)> = run(&redis, "XREVRANGE orders + (1-0").await;
        assert!(entries[0].1.join(" ").contains(restored), "{entries:?}");
    }
}

#[tokio::test]
async fn the_key_of_a_message_is_written_and_read_as_in_format_4() {
    let (server, broker) = with_queue().await;
    let redis = plain(&server).await;
    let publish = async |key| {
        broker.publish_once("orders", order(), Once::new(key, Duration::from_secs(3_600))).await.unwrap()
    };
    publish("order 7").await;
    let end: u64 =
        cmd("ZSCORE").arg("{orders}.keys").arg("order 7").query_async(&mut redis.clone()).await.unwrap();
    recent(end / 1_000 - 3_600);

    run::<()>(&redis, &format!("ZADD {{orders}}.keys {end} order-8")).await;
    assert_eq!(publish("order-8").await, Published::Duplicate);
}

#[tokio::test]
async fn a_keyed_queue_of_format_5_keeps_its_order() {
    // The lease of `a1` has expired, and `a3` is a delayed message that has its ticket before the group has read it.
    // `b1` is ready, or waits for a timer.
    for place in ["ready", "timers"] {
        let (_server, mut redis, broker) = after(&[
            "XGROUP CREATE orders windlass 0 MKSTREAM",
            "XGROUP CREATE {orders}.dlq windlass 0 MKSTREAM",
            &format!("XADD orders 1-0 id a1 body x properties {KEY_A}"),
            &format!("XADD orders 2-0 id a2 body x properties {KEY_A}"),
            &format!("XADD orders 3-0 id b1 body x properties {KEY_B}"),
            "XREADGROUP GROUP windlass 9999999999999 STREAMS orders >",
            &format!("XADD orders 4-0 id a3 body x properties {KEY_A}"),
            "XCLAIM orders windlass 9999999999999 0 4-0 FORCE JUSTID",
            "SET {orders}.keyed 1",
            "SET {orders}.keyed.counter 1700000000000005",
            "ZADD {orders}.keyed.sizes 3 =a 1 =b",
            "ZADD {orders}.keyed.early 0 s4-0",
            "ZADD {orders}.keyed.leases 1700000030000000 060a24181e4005=a\x00060a24181e4001s1-0",
            "ZADD {orders}.keyed.line 0 =a\x00060a24181e4002s2-0 0 =a\x00060a24181e4004s4-0",
            &format!("ZADD {{orders}}.keyed.{place} 1700000000000000 =b\x00060a24181e4003s3-0"),
        ])
        .await;
        let copy = b"\x84\xa2id\xa2a1\xa4body\xa1x\xa7attempt\xa12\xaaproperties\xd9\x20";
        let copy = [&copy[..], KEY_A.as_bytes()].concat();
        cmd("HSET").arg("{orders}.keyed.copies").arg("s1-0").arg(copy).exec_async(&mut redis).await.unwrap();
        assert_keyed_backlog(&broker, "orders").await;
    }
}

/// Returns the members and the scores of a sorted set of the keyed queue `orders`.
async fn keyed_set(redis: &MultiplexedConnection, name: &str) -> Vec<(String, f64)> {
    run(redis, &format!("ZRANGE {{orders}}.keyed.{name} 0 -1 WITHSCORES")).await
}

#[tokio::test]
async fn the_keys_of_a_keyed_queue_are_written_as_in_format_5() {
    let (_server, redis, broker) = after(&[]).await;
    broker.create_keyed_queue("orders", 1).await.unwrap();
    publish_keyed_backlog(&broker, "orders").await;
    assert_eq!(run::<String>(&redis, "GET {orders}.keyed").await, "1");
    let entries: Vec<(String, Fields)> = run(&redis, "XRANGE orders - +").await;
    assert_eq!(entries[0].1["properties"], KEY_A.as_bytes());
    assert_eq!(entries[2].1["properties"], KEYED_OUTBOX_ROW.as_bytes());

    let _unsettled = receive(&broker.source("orders").await.unwrap()).await;
    let hashed = format!("={}43193bfeba3cf781db0b2587cd676365ec7820ba", "k".repeat(64));
    assert_eq!(
        keyed_set(&redis, "sizes").await,
        [(hashed, 1.0), ("=parcels/a".into(), 1.0), ("=a".into(), 2.0)]
    );
    let pending: Vec<(String, String, u64, u64)> =
        run(&redis, "XPENDING orders windlass - + 9 9999999999999").await;
    assert_eq!(pending.len(), 4);
}

#[tokio::test]
async fn the_tickets_of_a_keyed_queue_are_written_as_in_format_5() {
    const FIRST: &str = "=a\x00060a24181e4001s1-0";
    const COPY: &str = "local copy = cmsgpack.unpack(redis.call('HGET', '{orders}.keyed.copies', 's1-0'))
        return {copy.id, copy.body, tostring(copy.attempt)}";
    let (_server, mut redis, broker) = after(&[]).await;
    broker.create_keyed_queue("orders", 1).await.unwrap();
    run::<()>(&redis, "SET {orders}.keyed.counter 1700000000000000").await;
    run::<()>(&redis, &format!("XADD orders 1-0 id a1 body x properties {KEY_A}")).await;
    run::<()>(&redis, &format!("XADD orders 2-0 id a2 body x properties {KEY_A}")).await;

    let source = broker.source("orders").await.unwrap();
    let receipt = receive(&source).await.receipt;
    assert_eq!(keyed_set(&redis, "line").await, [("=a\x00060a24181e4002s2-0".into(), 0.0)]);
    assert_eq!(run::<String>(&redis, "GET {orders}.keyed.counter").await, "1700000000000003");
    let (lease, end) = keyed_set(&redis, "leases").await.remove(0);
    assert_eq!(lease, format!("060a24181e4003{FIRST}"));
    recent(end as u64 / 1_000_000);

    source.release().await.unwrap();
    source.nack(receipt, Nack::requeue_now("test")).await.unwrap();
    source.close().await.unwrap();
    let (ticket, since) = keyed_set(&redis, "ready").await.remove(0);
    assert_eq!(ticket, FIRST);
    recent(since as u64 / 1_000_000);

    nack_next(&broker, "orders", Nack::retry_after(Duration::from_secs(3_600), "test")).await;
    let (ticket, due) = keyed_set(&redis, "timers").await.remove(0);
    assert_eq!(ticket, FIRST);
    recent(due as u64 / 1_000_000 - 3_600);
    let copy: Vec<String> = cmd("EVAL").arg(COPY).arg(0).query_async(&mut redis).await.unwrap();
    assert_eq!(copy, ["a1", "x", "2"]);
}

#[tokio::test]
async fn a_shared_limit_is_read_and_written_as_in_format_5() {
    let (_server, redis, broker) = after(&[]).await;
    assert_limit_continues(
        &broker,
        async |slot| run(&redis, &format!("SET windlass:limit:payments {slot}")).await,
        async || run(&redis, "GET windlass:limit:payments").await,
    )
    .await;
}

#[tokio::test]
async fn failures_are_added_to_the_counters_of_format_5() {
    let (_server, mut redis, broker) = after(&[]).await;
    broker.create_queue("plain").await.unwrap();
    broker.create_keyed_queue("keyed", 1).await.unwrap();
    // The retries that have replaced their entry, those that have kept it, and the dead letters.
    for (queue, expected) in [("plain", "32 20 11"), ("keyed", "30 22 11")] {
        let key = format!("{{{queue}}}.failures");
        cmd("SET").arg(&key).arg("30 20 10").exec_async(&mut redis).await.unwrap();
        fail_three_times(&broker, queue).await;
        assert_eq!(run::<String>(&redis, &format!("GET {key}")).await, expected);
    }
}

#[tokio::test]
async fn a_dropped_message_is_marked_as_in_format_5() {
    let (server, broker) = with_queue().await;
    drop_a_delivery(&broker).await;
    assert_eq!(first(&plain(&server).await, "orders").await["properties"], DROPPED.as_bytes());
}

#[tokio::test]
async fn a_retry_in_place_is_stored_as_in_format_8_when_its_consumer_stops() {
    let (server, broker) = with_queue().await;
    assert!(wait_in_place(&broker).await.stop().await.error.is_none());
    let stored = first(&plain(&server).await, "orders").await;
    assert_eq!(stored["attempt"], b"2");
    assert_retry_properties(str::from_utf8(&stored["properties"]).unwrap());
}
