//! The keys of an inbox, also of forwarded messages.

use std::collections::HashSet;
use std::time::Duration;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;
use windlass::codec::Raw;
use windlass::handler::{Forward, Handler};
use windlass::inbox::Inbox;
use windlass::memory::MemoryBroker;
use windlass::source::DeadLetter;
use windlass::{Context, HandlerError, Message, QueueConsumer};

use crate::support::{Logs, log_to};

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
    let keys = parts.map(|(name, queue, id)| Inbox::new("").named(name).custom_key(queue, id).unwrap());
    assert_eq!(HashSet::from(keys).len(), parts.len());
    let again = Message::new("sent again, with another time").with_id("7").with_attempt(2);
    assert_eq!(key(&again), INBOX.custom_key("orders", 7).ok());
}

#[test]
fn a_key_that_would_skip_new_messages_or_no_duplicate_is_refused() {
    let refusals = [
        (INBOX.message_key("orders", &Message::new("").with_id("")), "published without an id"),
        (INBOX.key(&Context::for_request("http")), "custom_key"),
        (INBOX.custom_key("orders", ""), "is empty"),
        (INBOX.retention(Duration::ZERO).custom_key("orders", 7), "the retention is 0"),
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
async fn a_handler_with_an_inbox_that_forwards_causes_one_warning() {
    let pack = async |item: Bytes, context: Context| {
        let own = context.clone();
        match &item[..] {
            b"key" => INBOX.key(&context)?,
            b"key in another task" => tokio::spawn(async move { INBOX.key(&own) }).await.unwrap()?,
            _ => String::new(),
        };
        pack((), context).await
    };
    for key in ["key", "key in another task"] {
        let (memory, logs) = (MemoryBroker::new(), Logs::default());
        let (_guard, orders, _parcels) =
            (log_to(logs.clone()), memory.queue("orders"), memory.queue("parcels"));
        let pack = Forward::with(memory.broker(), pack);
        let _consumer = QueueConsumer::with_codec(orders.source(), Raw, pack).start().unwrap();
        for (acked, item, warnings) in [(1, "no inbox", 0), (2, key, 1), (3, key, 1)] {
            orders.publish(item);
            orders.until(|orders| orders.acked() == acked).await.unwrap();
            assert_eq!(logs.count("store them in an `Outbox`"), warnings, "{item}");
        }
    }
}
