//! The keys of an inbox, also of forwarded messages.

use std::collections::HashSet;
use std::future::ready;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use tokio_util::sync::CancellationToken;
use windlass::codec::Raw;
use windlass::handler::{Forward, Handler, WithState};
use windlass::inbox::Inbox;
use windlass::memory::MemoryBroker;
use windlass::source::DeadLetter;
use windlass::{Broker, Context, HandlerError, Message, QueueConsumer, Router};

use crate::bench::secs;
use crate::workload::Workload;

const INBOX: Inbox = Inbox::new("billing");

fn key(message: &Message) -> Option<String> {
    INBOX.message_key("orders", message).ok()
}

/// Returns a message as a copy from a broker has it.
fn with_origin(id: &str, origin: &str) -> Message {
    Message::new("lamp").with_id(id).with_header("windlass-id-origin", format!("{origin} {id}"))
}

async fn pack(_: (), _: Context) -> Result<Forward, HandlerError> {
    Ok(Forward::new().publish("parcels", "box"))
}

/// Returns the message that `pack` sends for `order`.
async fn forward(scope: Option<&str>, order: Message) -> Message {
    let (memory, context) = (MemoryBroker::new(), Context::new(order, CancellationToken::new()));
    let parcels = memory.queue("parcels");
    match scope {
        Some(scope) => Forward::with_scope(memory.broker(), scope, pack).handle((), context).await.unwrap(),
        None => Forward::with(memory.broker(), pack).handle((), context).await.unwrap(),
    }
    parcels.messages().remove(0)
}

#[test]
fn stored_keys_stay_the_same() {
    assert_eq!(
        key(&Message::new("lamp").with_id("order-7")).unwrap(),
        "7165800ce5ac5c8d96027294e9b0e90d 2592000000"
    );
    assert_eq!(
        key(&with_origin("orders-0-7", "position 0123")).unwrap(),
        "6084f47048a3570f865c4856c526ed76 2592000000"
    );
}

#[test]
fn a_key_depends_on_the_name_the_queue_and_the_id_alone() {
    let parts = [
        ("a", "b", "c"),
        ("x", "b", "c"),
        ("a", "x", "c"),
        ("a", "b", "x"),
        ("ab", "", "c"),
        ("a", "", "bc"),
    ];
    let keys = parts.map(|(name, queue, id)| {
        Inbox::new("").named(name).custom_key(&(queue, &Message::new("")), id).unwrap()
    });
    assert_eq!(HashSet::from(keys).len(), parts.len());
    let again = Message::new("sent again, with another time").with_id("7").with_attempt(2);
    assert_eq!(key(&again), INBOX.custom_key(&("orders", &Message::new("")), 7).ok());
}

#[test]
fn a_key_that_would_skip_new_messages_or_no_duplicate_is_refused() {
    let refusals = [
        (INBOX.message_key("orders", &Message::new("").with_id("")), "published without an id"),
        (INBOX.key(&Context::for_request("http")), "custom_key"),
        (INBOX.custom_key(&("orders", &Message::new("")), ""), "is empty"),
        (INBOX.retention(Duration::ZERO).custom_key(&("orders", &Message::new("")), 7), "the retention is 0"),
    ];
    for (result, text) in refusals {
        assert!(
            matches!(&result, Err(HandlerError::Terminal(failure)) if failure.to_string().contains(text)),
            "{result:?}"
        );
    }
}

#[tokio::test]
async fn a_message_with_an_invented_id_is_dead_lettered_with_the_fix() {
    let orders = MemoryBroker::new().queue("orders");
    orders.publish(with_origin("random", "invented"));
    let charge = async |_: Bytes, context: Context| anyhow::Ok(INBOX.key(&context)?);
    let _consumer = QueueConsumer::with_codec(orders.source(), Raw, charge).start().unwrap();
    orders.until(|orders| !orders.dead_letters().is_empty()).await.unwrap();
    let letter = DeadLetter::of(&orders.dead_letters()[0]).unwrap();
    assert_eq!((letter.attempts, letter.cause.code()), (1, "terminal"));
    assert!(letter.cause.to_string().contains("`message_id` on RabbitMQ"), "{letter:?}");
}

#[tokio::test]
async fn a_forwarded_id_is_as_reliable_as_that_of_its_cause() {
    assert_eq!(key(&forward(None, with_origin("random", "invented")).await), None);
    let first = forward(None, with_origin("orders-0-7", "position 0123")).await;
    let again = forward(None, with_origin("orders-0-7", "position 0123")).await;
    let recreated = forward(None, with_origin("orders-0-7", "position 4567")).await;
    assert_eq!(first.id(), recreated.id());
    assert!(key(&first).is_some() && key(&first) == key(&again) && key(&first) != key(&recreated));
    assert!(forward(None, Message::new("lamp")).await.headers().is_empty());
}

#[tokio::test]
async fn scopes_give_services_their_own_ids() {
    let mut ids = Vec::new();
    for scope in [None, Some(""), Some("billing"), Some("shipping"), Some("shipping")] {
        ids.push(forward(scope, Message::new("lamp").with_id("order-7")).await.id().to_owned());
    }
    assert_eq!(ids[3], ids[4]);
    assert_eq!(HashSet::<_>::from_iter(ids).len(), 4);
}

#[tokio::test]
async fn a_handler_that_forwards_gets_no_key_and_keeps_its_messages() {
    type Key = fn(&Context) -> Result<String, HandlerError>;
    let keys: [Key; 4] = [
        |context| INBOX.key(context),
        |context| INBOX.custom_key(context, 7),
        |context| INBOX.message_key("orders", context.message()),
        |context| INBOX.custom_key(&("shop", context.message()), 7),
    ];
    for key in keys {
        let (work, charges) = (Workload::like("rabbitmq"), Arc::new(Mutex::new(HashSet::new())));
        work.publish(10);
        let committed = Arc::clone(&charges);
        let charge = move |_: Bytes, context: Context| {
            let is_new = key(&context).map(|key| committed.lock().unwrap().insert(key));
            ready(is_new.map(|is_new| {
                if is_new { Forward::new().publish("receipts", "paid") } else { Forward::new() }
            }))
        };
        let charge = Forward::with(work.memory.broker(), charge);
        let _consumer = QueueConsumer::with_codec(work.queue.source(), Raw, charge).start().unwrap();
        work.clock.advance(secs(2)).await;
        work.memory.queue("receipts");
        work.clock.advance(secs(600)).await;
        assert_eq!((charges.lock().unwrap().len(), work.queue.stats().delayed), (0, Some(10)));
        assert_ne!(work.warnings_with("store the messages in an `Outbox` instead").len(), 0);
    }
}

#[tokio::test]
async fn other_routes_and_the_next_service_get_their_keys() {
    let memory = MemoryBroker::new();
    let (orders, copies, broker) = (memory.queue("orders"), memory.queue("copies"), memory.broker());
    let charge = async |(): (), context: Context| INBOX.custom_key(&context, 7).map(drop);
    let copy = WithState::new(broker.clone(), async |broker: Broker, (): (), context: Context| {
        broker.publish("copies", context.message().clone()).await?;
        anyhow::Ok(Forward::new().publish("copies", context.message().clone()))
    });
    let router = Router::new().route("charge", charge).route("copy", Forward::with(broker, copy));
    let _consumer = QueueConsumer::new(orders.source(), router).start().unwrap();
    ["charge", "copy"].into_iter().for_each(|kind| orders.publish(Message::new("null").with_kind(kind)));
    orders.until(|orders| orders.acked() == 2).await.unwrap();

    let mut deliveries = copies.source().deliveries();
    for _ in 0..2 {
        let delivery = deliveries.try_next().await.unwrap().unwrap();
        let by_hand = INBOX.custom_key(&("copies", &Message::new("")), 7);
        assert_eq!(INBOX.custom_key(&delivery, 7).unwrap(), by_hand.unwrap());
        delivery.ack().await.unwrap();
    }
}
