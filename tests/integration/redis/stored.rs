//! The keys and fields of [formats 2 and 4](crate::support::stored).

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use redis::aio::MultiplexedConnection;
use redis::cmd;
use windlass::broker::{Once, Published};
use windlass::dead_letters::DeadLetters;
use windlass::source::Nack;

use crate::support::receive;
use crate::support::stored::{
    AT, BODY, PROPERTIES, assert_dead_letter, assert_order, cause, dead_letter_properties, dead_lettered_at,
    nack_next, order, recent, retry_properties,
};
use crate::{plain, run, start, url, with_queue};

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
