use std::collections::HashSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use windlass::clock::ControlledClock;
use windlass::codec::Raw;
use windlass::consumer::{Journal, default_on_result};
use windlass::handler::Forward;
use windlass::inbox::Inbox;
use windlass::memory::{MemoryBroker, Operation};
use windlass::source::{DeadLetter, Settlement, SourceOptions};
use windlass::{ConsumerHandle, Context, Error, ErrorKind, HandlerError, Message, Queue, QueueConsumer};

use crate::support::short_retries;

const PARCELS: Queue<Bytes, Raw> = Queue::with_codec("parcels", Raw).max_body_bytes(8);

async fn pack(item: Bytes, _: Context) -> Result<Forward, HandlerError> {
    let letter = Message::new("packed").with_id("replaced");
    Ok(Forward::new().send(&PARCELS, &"box".into()).send(&PARCELS, &item).publish("letters", letter))
}

/// Starts a consumer of the queue `orders` that requires `published` messages in `parcels` before it settles one.
fn start(memory: &MemoryBroker, journal: &Journal, published: usize) -> ConsumerHandle {
    let parcels = memory.queue("parcels");
    QueueConsumer::with_codec(memory.queue("orders").source(), Raw, Forward::with(memory.broker(), pack))
        .on_result(move |result, _| {
            assert_eq!(parcels.messages().len(), published);
            default_on_result(result)
        })
        .on_event(journal.recorder())
        .retry_policy(short_retries())
        .start()
        .unwrap()
}

#[tokio::test]
async fn forwarded_messages_are_published_before_the_original_is_acked() {
    let (clock, journal) = (ControlledClock::new(), Journal::new());
    let memory = MemoryBroker::with_clock(clock.clone());
    let letters = memory.queue("letters");
    memory.queue("orders").publish(Message::new("lamp").with_id("order-7"));
    let consumer = start(&memory, &journal, 2);
    clock.until_idle().await;
    assert_eq!(journal.to_string(), "orders order-7 attempt 1: done -> ack\n");
    assert_eq!(letters.messages()[0].correlation_id(), Some("order-7"));
    consumer.stop().await;
}

#[tokio::test]
async fn a_failed_forward_is_repeated_with_the_same_ids() {
    let (clock, journal) = (ControlledClock::new(), Journal::new());
    let memory = MemoryBroker::with_clock(clock.clone());
    memory.queue("orders").publish(Message::new("lamp").with_id("order-7"));
    let first = start(&memory, &journal, 2);
    clock.until_idle().await;
    first.stop().await;
    assert!(journal.to_string().starts_with("orders order-7 attempt 1: failed -> retry in 1s"), "{journal}");
    assert!(journal.to_string().contains("letters"), "the error names the missing queue: {journal}");

    let letters = memory.queue("letters");
    let second = start(&memory, &journal, 4);
    clock.advance(Duration::from_secs(1)).await;
    assert!(journal.to_string().ends_with("attempt 2: done -> ack\n"), "{journal}");
    second.stop().await;

    let parcels = memory.queue("parcels").messages();
    let ids: Vec<_> =
        parcels.iter().chain(&letters.messages()).map(|message| message.id().to_owned()).collect();
    assert_eq!(ids[..2], ids[2..4], "both attempts");
    assert!(ids[0] != ids[1] && ids[0] != ids[4] && ids[4] != "replaced", "{ids:?}");
}

#[tokio::test]
async fn an_invalid_output_dead_letters_the_original_and_publishes_nothing() {
    let (clock, journal) = (ControlledClock::new(), Journal::new());
    let memory = MemoryBroker::with_clock(clock.clone());
    let (orders, letters) = (memory.queue("orders"), memory.queue("letters"));
    orders.publish("a very long lamp");
    let consumer = start(&memory, &journal, 0);
    clock.until_idle().await;
    let cause = DeadLetter::of(&orders.dead_letters()[0]).unwrap().cause;
    assert_eq!(cause.code(), "validation:output");
    assert!(cause.detail().unwrap().contains("queue parcels"), "{cause}");
    assert!(cause.detail().unwrap().contains("`max_body_bytes`"), "{cause}");
    assert_eq!(letters.messages().len(), 0);
    consumer.stop().await;
}

#[tokio::test]
async fn a_message_that_is_too_large_for_the_broker_dead_letters_the_original() {
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let (orders, parcels) = (memory.queue("orders"), memory.queue("parcels"));
    orders.publish("lamp");
    parcels.fail_next(Operation::Publish, Error::new(ErrorKind::Refused, "publish").with_transient(false));
    let pack = Forward::with(memory.broker(), pack);
    let consumer = QueueConsumer::with_codec(orders.source(), Raw, pack).start().unwrap();
    clock.until_idle().await;
    assert_eq!(orders.dead_letters().len(), 1);
    consumer.stop().await;
}

#[tokio::test]
async fn a_pipeline_of_keyed_queues_keeps_the_order_of_each_key() {
    const SECOND: Queue<(u32, u32)> = Queue::new("second");
    let clock = ControlledClock::new();
    let broker = MemoryBroker::with_clock(clock.clone()).broker();
    broker.create_keyed_queue("first", 1).await.unwrap();
    broker.create_keyed_queue("second", 1).await.unwrap();
    for number in 0..20 {
        for key in 0..5 {
            broker.publish("first", SECOND.message(&(key, number)).unwrap().with_key(key)).await.unwrap();
        }
    }
    let handled = Arc::new(Mutex::new([const { Vec::new() }; 5]));
    let pass_on = async |step: (u32, u32), _: Context| anyhow::Ok(Forward::new().send(&SECOND, &step));
    let book = {
        let handled = Arc::clone(&handled);
        move |(key, number): (usize, u32), context: Context| {
            if number == 3 && context.attempt() == 1 {
                return std::future::ready(Err(HandlerError::failed("busy")));
            }
            handled.lock().unwrap()[key].push(number);
            std::future::ready(Ok(()))
        }
    };
    let first =
        QueueConsumer::new(broker.source("first").await.unwrap(), Forward::with(broker.clone(), pass_on));
    let second = QueueConsumer::new(broker.source("second").await.unwrap(), book);
    let _consumers = [first.max_concurrent(16).start().unwrap(), second.max_concurrent(16).start().unwrap()];
    clock.advance(Duration::from_secs(10)).await;
    assert_eq!(*handled.lock().unwrap(), [(); 5].map(|()| Vec::from_iter(0..20)));
}

#[tokio::test]
async fn a_forwarded_message_inherits_the_key_unless_it_has_its_own() {
    async fn pack(item: Bytes, _: Context) -> Result<Forward, HandlerError> {
        Ok(Forward::new()
            .send(&PARCELS, &item)
            .publish("parcels", "box")
            .send_with_key(&PARCELS, &item, "own")
            .publish("parcels", Message::new("box").with_key("own"))
            .send_after(&PARCELS, &item, Duration::from_secs(1)))
    }
    let clock = ControlledClock::new();
    let memory = MemoryBroker::with_clock(clock.clone());
    let (orders, parcels) = (memory.queue("orders"), memory.queue("parcels"));
    let (binary, own) = (Bytes::from_static(b"\xff\0").into(), "own".into());
    orders.publish(Message::new("lamp").with_header("windlass-key", Bytes::from_static(b"\xff\0")));
    let pack = Forward::with(memory.broker(), pack);
    let _consumer = QueueConsumer::with_codec(orders.source(), Raw, pack).start().unwrap();
    clock.advance(Duration::from_secs(2)).await;
    let parcels = parcels.messages();
    let keys = Vec::from_iter(parcels.iter().map(|parcel| parcel.headers().get("windlass-key").unwrap()));
    assert_eq!(keys, [&binary, &binary, &own, &own, &binary]);
}

/// Returns the mails that a consumer with these options forwards for 10 orders.
async fn mails_of(options: SourceOptions) -> Vec<Message> {
    let memory = MemoryBroker::new().like("redis").unwrap();
    let (orders, mails) = (memory.queue("orders"), memory.queue("mails"));
    (0..10).for_each(|order| orders.publish(Message::new("null").with_id(format!("order-{order}"))));
    let source = memory.broker().source_with("orders", &options).await.unwrap();
    let mail = async |(): (), _: Context| anyhow::Ok(Forward::new().publish("mails", "thanks"));
    let _consumer = QueueConsumer::new(source, Forward::with(memory.broker(), mail)).start().unwrap();
    orders.until(|orders| orders.acked() == 10).await.unwrap();
    mails.messages()
}

#[tokio::test]
async fn an_inbox_takes_the_messages_of_each_group_once() {
    let mut keys = HashSet::new();
    for group in ["billing", "shipping", "billing"] {
        let mails = mails_of(SourceOptions::default().with_group(group)).await;
        keys.extend(mails.iter().map(|mail| Inbox::new("mailer").message_key("mails", mail).unwrap()));
    }
    assert_eq!(keys.len(), 20);
}

#[tokio::test]
async fn the_default_group_derives_the_ids_of_a_source_without_a_group() {
    let ids = async |options| Vec::from_iter(mails_of(options).await.iter().map(|mail| mail.id().to_owned()));
    assert_eq!(
        ids(SourceOptions::default().with_group("windlass")).await,
        ids(SourceOptions::default()).await
    );
}

#[tokio::test]
async fn a_forward_that_only_on_result_would_get_is_refused() {
    let source = MemoryBroker::new().queue("orders").source();
    let consumer = QueueConsumer::with_codec(source, Raw, pack).on_result(|_, _| Settlement::Ack);
    let error = consumer.start().unwrap_err();
    assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains("`Forward::with("), "{error}");
}
