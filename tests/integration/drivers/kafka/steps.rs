//! Steps that the tests of records and of dead letters share.

use std::sync::Arc;

use futures::future::try_join_all;
use windlass::source::{Nack, Receipt, SourceOptions};
use windlass::{Broker, Message, MessageSource};

use crate::java::{self, Raw};
use crate::support::{receive, until};

/// The settings of a topic for [`compact`].
pub(crate) const COMPACT_SOON: &[(&str, &str)] = &[
    ("cleanup.policy", "compact"),
    ("delete.retention.ms", "0"),
    ("min.cleanable.dirty.ratio", "0"),
    ("segment.ms", "100"),
];

/// Waits for compaction. Kafka spares the last segment, so this appends tombstones that windlass ignores.
pub(crate) async fn compact(topic: &str, is_done: impl Fn(&[Raw]) -> bool) {
    let filler = [Raw::tombstone("windlass:ffffffff-ffff-ffff-ffff-ffffffffffff")];
    until("the topic is compacted", async || {
        java::send(topic, &filler).await;
        let mut records = java::read(topic).await;
        records.retain(|record| !filler.contains(record));
        is_done(&records)
    })
    .await;
}

async fn receive_all(source: &Arc<dyn MessageSource>, count: usize) -> (Vec<Message>, Vec<Receipt>) {
    let mut deliveries = Vec::new();
    for _ in 0..count {
        deliveries.push(receive(source).await);
    }
    deliveries.into_iter().map(|delivery| (delivery.message, delivery.receipt)).unzip()
}

/// Receives `count` messages, and then acks them at once.
pub(crate) async fn ack_all(source: &Arc<dyn MessageSource>, count: usize) -> Vec<Message> {
    let (messages, receipts) = receive_all(source, count).await;
    try_join_all(receipts.into_iter().map(|receipt| source.ack(receipt))).await.unwrap();
    messages
}

/// Receives `count` messages, and then nacks them at once.
pub(crate) async fn nack_all(source: &Arc<dyn MessageSource>, count: usize, nack: Nack) -> Vec<Message> {
    let (messages, receipts) = receive_all(source, count).await;
    try_join_all(receipts.into_iter().map(|receipt| source.nack(receipt, nack.clone()))).await.unwrap();
    messages
}

/// Dead-letters the next records of a queue: for each cause, the given number.
pub(crate) async fn fail(
    broker: &Broker,
    queue: &str,
    options: &SourceOptions,
    causes: &[(&'static str, usize)],
) {
    let source = broker.source_with(queue, options).await.unwrap();
    for &(cause, count) in causes {
        nack_all(&source, count, Nack::dead_letter(cause)).await;
    }
    source.close().await.unwrap();
}

/// Returns the bodies as sorted text.
pub(crate) fn bodies(messages: &[Message]) -> Vec<&str> {
    let mut bodies: Vec<_> = messages.iter().map(|message| str::from_utf8(message.body()).unwrap()).collect();
    bodies.sort_unstable();
    bodies
}
