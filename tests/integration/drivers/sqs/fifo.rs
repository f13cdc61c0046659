//! FIFO queues.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;
use windlass::codec::Raw;
use windlass::dead_letters::DeadLetters;
use windlass::handler::Forward;
use windlass::memory::MemoryBroker;
use windlass::outbox::{Outbox, relay};
use windlass::source::{Delivery, Nack};
use windlass::{Broker, Context, ErrorKind, HandlerError, Message, MessageSource, QueueConsumer};

use crate::gateway::{Gateway, Rule};
use crate::support::{receive, until};
use crate::{broker, shared_server};

async fn new_queue(name: &str) -> (Broker, String) {
    let (broker, queue) = (broker(shared_server().await), format!("{name}.fifo"));
    broker.create_queue(&queue).await.unwrap();
    (broker, queue)
}

async fn next(source: &Arc<dyn MessageSource>, id: &str) -> Delivery {
    let delivery = receive(source).await;
    assert_eq!(delivery.message.id(), id);
    delivery
}

#[tokio::test]
async fn a_retried_message_is_not_overtaken_by_its_group() {
    let (broker, queue) = new_queue("groups").await;
    for (id, group) in [("a1", "a"), ("a2", "a"), ("b1", "b")] {
        let message = Message::new("{}").with_id(id).with_header("MessageGroupId", group);
        broker.publish(&queue, message).await.unwrap();
    }
    let source = broker.source(&queue).await.unwrap();
    let first = next(&source, "a1").await;
    source.nack(first.receipt, Nack::retry_after(Duration::from_secs(5), "test")).await.unwrap();
    let other = next(&source, "b1").await;
    assert_eq!(other.message.headers().get("MessageGroupId"), Some(&"b".into()));
    source.ack(other.receipt).await.unwrap();
    for id in ["a1", "a2"] {
        source.ack(next(&source, id).await.receipt).await.unwrap();
    }
}

#[tokio::test]
async fn forwarded_messages_keep_their_order() {
    let (broker, queue) = new_queue("forwarded").await;
    let split = async |_: Bytes, _: Context| {
        let results = (0..50)
            .fold(Forward::new(), |results, number| results.publish("forwarded.fifo", number.to_string()));
        Ok::<_, HandlerError>(results)
    };
    let orders = MemoryBroker::new().queue("orders");
    orders.publish("");
    let split = Forward::with(broker.clone(), split);
    let _consumer = QueueConsumer::with_codec(orders.source(), Raw, split).start().unwrap();
    let source = broker.source(&queue).await.unwrap();
    for number in 0..50 {
        let delivery = receive(&source).await;
        assert_eq!(delivery.message.body(), number.to_string().as_bytes());
        source.ack(delivery.receipt).await.unwrap();
    }
}

#[tokio::test]
async fn without_a_group_the_whole_queue_is_in_order() {
    let (broker, queue) = new_queue("ordered").await;
    let ids: Vec<_> = (0..20).map(|number| number.to_string()).collect();
    for id in &ids {
        broker.publish(&queue, Message::new("{}").with_id(id)).await.unwrap();
    }
    let source = broker.source(&queue).await.unwrap();
    for id in &ids {
        source.ack(next(&source, id).await.receipt).await.unwrap();
    }
}

#[tokio::test]
async fn a_duplicate_is_dropped_but_a_redriven_message_is_not() {
    let (broker, queue) = new_queue("duplicates").await;
    let message = Message::new("{}").with_id("a").with_header("MessageDeduplicationId", "order-7");
    let message = message.with_header("MessageGroupId", "acme");
    for _ in 0..2 {
        broker.publish(&queue, message.clone()).await.unwrap();
    }
    assert_eq!(broker.stats(&queue).await.unwrap().ready, 1);
    let source = broker.source(&queue).await.unwrap();
    for _ in 0..3 {
        let delivery = next(&source, "a").await;
        assert_eq!(delivery.message.headers().get("MessageGroupId"), Some(&"acme".into()));
        source.nack(delivery.receipt, Nack::dead_letter("test")).await.unwrap();
        assert_eq!(broker.stats("duplicates.fifo.dlq").await.unwrap().ready, 1);
        assert_eq!(DeadLetters::new(&broker, &queue).redrive().await.unwrap().done, 1);
    }
    source.ack(next(&source, "a").await.receipt).await.unwrap();
}

#[tokio::test]
async fn all_dead_letters_of_a_group_are_listed() {
    let (broker, queue) = new_queue("listed").await;
    let source = broker.source(&queue).await.unwrap();
    for id in ["a", "b", "c"] {
        broker.publish(&queue, Message::new("{}").with_id(id)).await.unwrap();
        source.nack(next(&source, id).await.receipt, Nack::dead_letter("test")).await.unwrap();
    }
    assert_eq!(DeadLetters::new(&broker, &queue).list().await.unwrap().len(), 3);
}

#[tokio::test]
async fn dead_letters_are_listed_and_redriven_in_their_order() {
    let (broker, queue) = new_queue("sorted").await;
    let (source, ids) =
        (broker.source(&queue).await.unwrap(), Vec::from_iter((0..25).map(|id| id.to_string())));
    for id in &ids {
        broker
            .publish(&queue, Message::new("{}").with_id(id).with_header("MessageGroupId", "a"))
            .await
            .unwrap();
        source.nack(next(&source, id).await.receipt, Nack::dead_letter("test")).await.unwrap();
    }
    // SQS promises no order between groups.
    let gateway = Gateway::start(|_| {
        Rule::edit(|reply| {
            reply
                .get_mut("Messages")
                .and_then(|all| all.as_array_mut())
                .into_iter()
                .for_each(|all| all.reverse())
        })
    });
    let letters = DeadLetters::new(&gateway.await.broker(), &queue);
    assert_eq!(Vec::from_iter(letters.list().await.unwrap().iter().map(Message::id)), ids);
    assert_eq!(letters.redrive().await.unwrap().done, 25);
    for id in &ids {
        source.ack(next(&source, id).await.receipt).await.unwrap();
    }
}

#[tokio::test]
async fn numbers_are_groups_and_deduplication_ids() {
    let (broker, queue) = new_queue("numbers").await;
    for (id, group, deduplication) in [("a", 1, 7_u32), ("duplicate", 1, 7), ("b", 2, 8)] {
        let message = Message::new("{}").with_id(id).with_header("MessageGroupId", group);
        broker.publish(&queue, message.with_header("MessageDeduplicationId", deduplication)).await.unwrap();
    }
    assert_eq!(broker.stats(&queue).await.unwrap().ready, 2);
    let source = broker.source(&queue).await.unwrap();
    let (first, _of_another_group) = (next(&source, "a").await, next(&source, "b").await);
    let properties = first.message.metadata::<windlass::sqs::Properties>().unwrap();
    assert_eq!(properties.deduplication_id.as_deref(), Some("7"));
    for name in ["MessageGroupId", "MessageDeduplicationId"] {
        let error =
            broker.publish(&queue, Message::new("{}").with_header(name, vec![1.into()])).await.unwrap_err();
        assert!(error.kind() == ErrorKind::Invalid && error.to_string().contains(name), "{error}");
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_refused_dead_letter_does_not_return_to_the_handler() {
    let (broker, queue) = new_queue("held").await;
    let letters = format!("{queue}.dlq");
    broker.publish(&queue, "{}").await.unwrap();
    let source = broker.source(&queue).await.unwrap();
    broker.delete_queue(&letters).await.unwrap();
    source.nack(receive(&source).await.receipt, Nack::dead_letter("test")).await.unwrap_err();
    broker.create_queue(&queue).await.unwrap();
    tokio::select! {
        again = source.receive() => panic!("{again:?}"),
        () = until("the message is moved", async || broker.stats(&letters).await.unwrap().ready == 1) => {}
    }
}

#[tokio::test]
async fn a_fifo_queue_refuses_a_delay() {
    let (broker, queue) = new_queue("refusing").await;
    let error = broker.publish_after(&queue, "{}", Duration::from_secs(1)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unsupported);
}

#[tokio::test]
async fn only_the_call_for_a_key_sets_the_group_also_through_an_outbox_and_a_redrive() {
    let (broker, queue) = new_queue("keyed").await;
    broker.create_keyed_queue(&queue, 1).await.unwrap();
    let source = broker.source(&queue).await.unwrap();
    let database = windlass::open("sqlite::memory:").await.unwrap();
    database.create_keyed_queue("outbox", 1).await.unwrap();
    let _relay = relay(database.source("outbox").await.unwrap(), broker.clone()).start().unwrap();
    let hashed = Uuid::new_v5(&Uuid::NAMESPACE_OID, "ü ü".as_bytes()).to_string();
    for (message, group) in [
        (Message::new("{}").with_key("a"), "a"),
        (Message::new("{}").with_key("ü ü"), &hashed),
        (Message::new("{}").with_key("a").with_header("MessageGroupId", "chosen"), "chosen"),
        (Message::new("{}").with_header("windlass-key", "released"), "windlass"),
    ] {
        let row = Outbox::new("outbox").row(&queue, message.clone()).unwrap();
        database.publish("outbox", row.message().clone()).await.unwrap();
        let mut delivery = next(&source, message.id()).await;
        if group == "a" {
            source.nack(delivery.receipt, Nack::dead_letter("test")).await.unwrap();
            DeadLetters::new(&broker, &queue).redrive().await.unwrap();
            delivery = next(&source, message.id()).await;
        }
        assert_eq!(delivery.message.key(), message.key());
        assert_eq!(delivery.message.headers().get("MessageGroupId"), Some(&group.into()));
        source.ack(delivery.receipt).await.unwrap();
    }
}
