//! The codecs in consumers and streams, on the memory broker.

use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::TryStreamExt;
use windlass::clock::{Clock, ControlledClock};
use windlass::codec::{ConfluentAvro, ConfluentJson, ConfluentProtobuf};
use windlass::memory::MemoryBroker;
use windlass::source::DeadLetter;
use windlass::{BatchConsumer, BatchContext, Context, HandlerError, Queue, QueueConsumer};

use crate::server::{Server, failure};
use crate::support::{bounded, short_retries, until};
use crate::{Item, framed, lamp, record};

#[tokio::test]
async fn no_record_is_lost_or_dead_lettered_while_the_registry_is_down() {
    let (server, clock) = (Server::start().await, ControlledClock::new());
    let memory = MemoryBroker::with_clock(clock.clone());
    let (broker, queue) = (memory.broker(), memory.queue("orders"));
    // The time of the test passes faster than a request, so the time limit must not apply.
    let codec = ConfluentAvro::new(&server.registry().clock(clock.clone()).timeout(Duration::MAX)).unwrap();
    let orders = Queue::with_codec("orders", codec.with_latest_schema("orders-value").await.unwrap());
    for count in 0..200 {
        broker.send(&orders, &Item { count, ..lamp() }).await.unwrap();
    }

    server.state().reply = Some(failure(50001, "down"));
    let counts = Arc::new(Mutex::new(Vec::new()));
    let handled = Arc::clone(&counts);
    let ship = move |item: Item, _: Context| {
        handled.lock().unwrap().push(item.count);
        ready(Ok::<_, HandlerError>(()))
    };
    let consumer = QueueConsumer::open(&broker, &Queue::with_codec("orders", codec), ship).await.unwrap();
    let consumer = consumer.max_concurrent(8).retry_policy(short_retries()).start().unwrap();

    let pass_time_until = async |is_done: &dyn Fn() -> bool| {
        while !is_done() {
            assert_eq!(queue.dead_letters().len(), 0);
            clock.advance(Duration::from_millis(100)).await;
        }
    };
    // The retries would end after 7 s.
    let end = clock.now() + Duration::from_secs(45);
    bounded("the outage", pass_time_until(&|| clock.now() >= end)).await;
    assert!(server.requests() > 2, "the consumer keeps asking");
    assert_eq!(queue.acked(), 0);

    server.state().reply = None;
    bounded("all records", pass_time_until(&|| queue.acked() == 200)).await;
    consumer.stop().await;
    counts.lock().unwrap().sort_unstable();
    assert_eq!(*counts.lock().unwrap(), Vec::from_iter(0..200));
}

#[tokio::test]
async fn a_record_with_a_new_schema_waits_for_the_registry_and_keeps_its_attempt() {
    // Apicurio replies with the code 404 if the URL lacks its path.
    for (is_stream, code) in [(false, 503), (true, 503), (false, 404), (true, 404)] {
        let (server, clock) = (Server::start().await, ControlledClock::new());
        let queue = MemoryBroker::with_clock(clock.clone()).queue("orders");
        let codec =
            ConfluentAvro::new(&server.registry().clock(clock.clone()).timeout(Duration::MAX)).unwrap();
        server.state().reply = Some(failure(code, "no"));
        queue.publish(record("avro"));
        let source = queue.source();
        let first = tokio::spawn(async move {
            if is_stream {
                let (_, delivery) =
                    source.payloads_with_codec::<Item>(codec).try_next().await.unwrap().unwrap();
                return delivery.message().attempt();
            }
            let (attempts, mut attempt) = tokio::sync::mpsc::unbounded_channel();
            let ship = move |_: Item, context: Context| ready(attempts.send(context.attempt()));
            let _consumer = QueueConsumer::with_codec(source, codec, ship).start().unwrap();
            attempt.recv().await.unwrap()
        });
        let pass_time_until = async |is_done: &dyn Fn() -> bool| {
            while !is_done() {
                assert_eq!(queue.dead_letters().len(), 0);
                clock.advance(Duration::from_secs(1)).await;
            }
        };
        bounded("30 requests", pass_time_until(&|| server.requests() >= 30)).await;
        server.state().reply = None;
        bounded("the record", pass_time_until(&|| first.is_finished())).await;
        assert_eq!(first.await.unwrap(), 1);
    }
}

#[tokio::test]
async fn bad_bytes_are_dead_lettered_at_once_and_unknown_ids_hold_up_nothing() {
    let (server, queue) =
        (Server::start().await, MemoryBroker::with_clock(ControlledClock::new()).queue("orders"));
    for message in [framed(1, b"\x7e"), framed(77, b""), record("avro")] {
        queue.publish(message);
    }
    let ship = |_: Item, _: Context| ready(Ok::<_, HandlerError>(()));
    let consumer = QueueConsumer::with_codec(queue.source(), server.avro(), ship).start().unwrap();
    let state = || (queue.acked(), queue.dead_letters().len(), queue.stats().delayed);
    until("each record is settled", || ready(state() == (1, 1, Some(1)))).await;
    let cause = DeadLetter::of(&queue.dead_letters()[0]).unwrap().cause.to_string();
    assert!(cause.starts_with("validation:input: failed to decode Avro with schema 1: at `item`"), "{cause}");
    consumer.stop().await;
}

#[tokio::test]
async fn batches_and_streams_fetch_schemas() {
    let (server, memory) = (Server::start().await, MemoryBroker::new());
    let queue = memory.queue("batches");
    ["shop.Order", "shop.Order with header"].into_iter().for_each(|name| queue.publish(record(name)));
    let insert = |items: Vec<Item>, _: BatchContext| {
        assert!(items.iter().all(|item| *item == lamp()));
        ready(Ok::<_, HandlerError>(()))
    };
    let codec = ConfluentProtobuf::new(&server.registry(), "shop.Order").unwrap();
    let consumer = BatchConsumer::with_codec(queue.source(), codec, insert).start().unwrap();
    until("the batch is acked", || ready(queue.acked() == 2)).await;
    consumer.stop().await;

    let (avro, json) = (memory.queue("avro"), memory.queue("json"));
    avro.publish(record("avro"));
    json.publish(record("json"));
    for mut items in [
        avro.source().payloads_with_codec::<Item>(server.avro()),
        json.source().payloads_with_codec(ConfluentJson::new(&server.registry()).unwrap()),
    ] {
        assert_eq!(bounded("a record", items.try_next()).await.unwrap().unwrap().0, lamp());
    }
}
