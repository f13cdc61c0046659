//! Finds out how many brokers keep the records of a topic.
//!
//! Kafka gives a new topic one replica by default. A retry or a dead letter is the only record of its message that a
//! group will still read, so its topic needs as many replicas as the topic of the queue.

use std::sync::Arc;

use super::LOG;
use super::clients::Clients;
use super::names::Topic;
use crate::error::{Chain, Escaped};

#[derive(Clone, Copy)]
pub(super) struct Replicas {
    /// The number of replicas of the partition with the fewest.
    pub(super) count: usize,
    /// The number of brokers that are up.
    pub(super) brokers: usize,
}

impl Replicas {
    /// Returns `None` if the cluster does not reply at the first try. The callers can do without the result.
    pub(super) async fn of(clients: &Arc<Clients>, topic: &Topic) -> Option<Self> {
        let asked = topic.clone();
        let found =
            clients.inspect("read replicas", move |inspector| inspector.once().replicas(&asked)).await;
        found
            .inspect_err(|error| {
                tracing::debug!(target: LOG, topic = topic.name, error = %Escaped(Chain(error)), "cannot count the replicas");
            })
            .ok()
    }

    /// Returns the number of replicas for a topic with copies, or `None` if the default of the cluster is no lower.
    pub(super) fn for_copies(self) -> Option<i32> {
        i32::try_from(self.count).ok().filter(|count| *count > 1)
    }
}

/// Warns if the loss of one broker would take records of `main` along, or if a topic for copies is less safe than `main`.
pub(super) async fn warn_of_replicas(clients: &Arc<Clients>, main: &Topic, copies: &[&Topic]) {
    let Some(Replicas { count, brokers: 2.. }) = Replicas::of(clients, main).await else { return };
    if count == 1 {
        tracing::warn!(
            target: LOG, topic = main.name,
            "the topic has only one replica, so losing one broker can lose its records; add replicas with \
             `kafka-reassign-partitions`, and raise `default.replication.factor` for new topics"
        );
    }
    for topic in copies {
        if Replicas::of(clients, topic).await.is_some_and(|own| own.count < count) {
            tracing::warn!(
                target: LOG, topic = topic.name, wanted = count,
                "the retry or dead-letter topic has fewer replicas than the main topic, so a broker failure \
                 is more likely to lose its records; add replicas with `kafka-reassign-partitions`"
            );
        }
    }
}
