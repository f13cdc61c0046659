//! Streams of other programs, which keep their entries.

use redis::Value;
use redis::aio::MultiplexedConnection;
use windlass::codec::Raw;
use windlass::source::SourceOptions;
use windlass::{Context, Error, ErrorKind, QueueConsumer};

use crate::permissions::user;
use crate::support::{Logs, log_to, until};
use crate::{ack_next, after, fail_in_each_way, run};

const LAMP: &str = "XADD orders * body lamp";

async fn read_all(redis: &MultiplexedConnection) -> Value {
    run(redis, "XREAD STREAMS orders 0").await
}

#[tokio::test]
async fn an_event_log_keeps_its_entries_after_create_queue_and_a_consumer() {
    let (_server, redis, broker) = after(&[LAMP; 100]).await;
    let before = read_all(&redis).await;
    broker.create_queue("orders").await.unwrap();
    let handler = async |_: bytes::Bytes, _: Context| Ok::<_, Error>(());
    let consumer = QueueConsumer::with_codec(broker.source("orders").await.unwrap(), Raw, handler);
    let consumer = consumer.start().unwrap();
    until("all are acked", async || consumer.stats().acked == 100).await;
    consumer.stop().await;
    assert_eq!((run::<u32>(&redis, "XLEN orders").await, read_all(&redis).await), (100, before));
}

#[tokio::test]
async fn the_stream_of_another_program_keeps_its_entries_until_it_is_handed_over() {
    for creates in [false, true] {
        for command in ["PING", "XGROUP CREATE orders windlass 0"] {
            let (_server, redis, broker) = after(&[LAMP, command]).await;
            let (before, logs) = (read_all(&redis).await, Logs::default());
            let _guard = log_to(logs.clone());
            if creates {
                broker.create_queue("orders").await.unwrap();
            }
            fail_in_each_way(&broker, "orders", &SourceOptions::default()).await;
            assert_eq!(read_all(&redis).await, before, "{command}");
            assert_eq!(logs.count("`SET {orders}.trim yes`"), 1, "{}", logs.text());

            run::<()>(&redis, "SET {orders}.trim yes").await;
            let source = broker.source("orders").await.unwrap();
            tokio::select! {
                () = until("the stream is empty", async || run::<u32>(&redis, "XLEN orders").await == 0) => {}
                delivery = source.receive() => panic!("{delivery:?}"),
            }
        }
    }
}

#[tokio::test]
async fn a_log_that_was_trimmed_to_nothing_keeps_its_later_entries() {
    let (_server, redis, broker) = after(&[LAMP, "XTRIM orders MAXLEN 0"]).await;
    broker.create_queue("orders").await.unwrap();
    run::<()>(&redis, LAMP).await;
    ack_next(&broker.source("orders").await.unwrap()).await;
    assert_eq!(run::<u32>(&redis, "XLEN orders").await, 1);
}

#[tokio::test]
async fn a_user_who_may_not_inspect_or_mark_a_stream_does_not_adopt_it() {
    for commands in ["+xgroup", "+@all -set"] {
        let (server, redis, admin) = after(&[LAMP]).await;
        user(&server, "owner", commands).await.create_queue("orders").await.unwrap();
        ack_next(&admin.source("orders").await.unwrap()).await;
        assert_eq!(run::<u32>(&redis, "XLEN orders").await, 1, "{commands}");
    }
}

#[tokio::test]
async fn the_stream_of_another_program_is_neither_keyed_nor_deleted() {
    let (_server, redis, broker) = after(&[LAMP]).await;
    let before: Value = run(&redis, "DUMP orders").await;
    assert_eq!(broker.create_keyed_queue("orders", 1).await.unwrap_err().kind(), ErrorKind::Invalid);
    let error = broker.delete_queue("orders").await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
    assert!(error.to_string().contains("`SET {orders}.trim yes`"), "{error}");
    assert_eq!((run::<Value>(&redis, "DUMP orders").await, run::<u32>(&redis, "DBSIZE").await), (before, 1));

    run::<()>(&redis, "SET {orders}.trim yes").await;
    broker.delete_queue("orders").await.unwrap();
    assert_eq!(run::<u32>(&redis, "DBSIZE").await, 0);
}
