//! Steps that many tests have.

use std::sync::Arc;

use futures::{StreamExt, stream};
use serde_json::json;
use windlass::source::{Nack, SourceOptions};
use windlass::{Broker, Error, ErrorKind, Message, MessageSource, Result};

use crate::support::nats::{Nats, Plain};
use crate::support::{receive, until_some};

/// Starts a server with the queue `orders`.
pub(crate) async fn with_queue() -> (Nats, Broker) {
    let nats = Nats::start().await;
    let broker = nats.broker().await;
    broker.create_queue("orders").await.unwrap();
    (nats, broker)
}

/// Starts a server on which another program has created the stream `ORDERS` with the consumer `billing`.
pub(crate) async fn with_stream() -> (Nats, Plain, Broker) {
    let nats = Nats::start().await;
    let (plain, broker) = (nats.plain().await, nats.broker().await);
    plain.add_stream("ORDERS", json!({})).await;
    plain.add_consumer("ORDERS", "billing", json!({})).await;
    (nats, plain, broker)
}

pub(crate) fn group(name: &str) -> SourceOptions {
    SourceOptions::default().with_group(name)
}

/// Publishes messages whose ids and bodies are numbers, in any order.
pub(crate) async fn fill(broker: &Broker, queue: &str, count: usize) {
    let publish = async |number: usize| {
        broker.publish(queue, Message::new(number.to_string()).with_id(number.to_string())).await.unwrap();
    };
    stream::iter(0..count).for_each_concurrent(100, publish).await;
}

pub(crate) async fn ack_next(source: &Arc<dyn MessageSource>) -> Message {
    let delivery = receive(source).await;
    source.ack(delivery.receipt).await.unwrap();
    delivery.message
}

/// Like [`ack_next`], for a source that can still fail for a while.
pub(crate) async fn ack_when_ready(source: &Arc<dyn MessageSource>) -> Message {
    let delivery = until_some("a message arrives", async || source.receive().await.ok()).await;
    source.ack(delivery.receipt).await.unwrap();
    delivery.message
}

pub(crate) async fn nack_next(source: &Arc<dyn MessageSource>, nack: Nack) -> Message {
    let delivery = receive(source).await;
    source.nack(delivery.receipt, nack).await.unwrap();
    delivery.message
}

pub(crate) async fn dead_letter_next(source: &Arc<dyn MessageSource>) -> Message {
    nack_next(source, Nack::dead_letter("test")).await
}

pub(crate) fn bodies(messages: &[Message]) -> Vec<&str> {
    messages.iter().map(|message| str::from_utf8(message.body()).unwrap()).collect()
}

pub(crate) fn subject(message: &Message) -> &str {
    &message.route().unwrap().key
}

/// Checks that a new queue delivers a message.
pub(crate) async fn assert_works(broker: &Broker, queue: &str) {
    broker.create_queue(queue).await.unwrap();
    broker.publish(queue, queue.to_owned()).await.unwrap();
    let source = broker.source(queue).await.unwrap();
    assert_eq!(ack_next(&source).await.body(), queue);
    source.close().await.unwrap();
}

/// Checks the kind of an error, and a part of its text.
#[track_caller]
pub(crate) fn assert_error<T>(result: Result<T>, kind: ErrorKind, part: &str) -> Error {
    let Err(error) = result else { panic!("no error with {part:?}") };
    assert!(
        error.kind() == kind && format!("{error:?}").contains(part),
        "not {kind:?} with {part:?}: {error:?}"
    );
    error
}
