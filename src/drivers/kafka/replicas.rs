//! Chooses how many brokers keep the records of a new topic, and finds out how many keep those of an existing one.
//!
//! By default, Kafka gives a new topic one replica, and confirms a record that only the leader has. A retry or a dead letter
//! is the only record of its message that a group will still read, so its topic needs no fewer replicas than the main one.

use std::sync::Arc;

use super::LOG;
use super::admin::Settings;
use super::clients::Clients;
use super::names::Topic;
use crate::error::{Chain, Escaped};

pub(super) const MIN_IN_SYNC: &str = "min.insync.replicas";

/// The fewest replicas that can do without one broker, and still store each record twice before it is confirmed.
const SAFE: i64 = 3;

/// The replication of one attempt to create a topic. `None` stands for the default of the cluster.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Replication {
    pub(super) factor: Option<i64>,
    pub(super) min_in_sync: Option<i64>,
}

impl Replication {
    /// Returns the values to try, from the safest. None is below the defaults in the settings of a `broker`.
    ///
    /// `main` and its `replicas` describe the topic whose copies the new one gets. Any of the three can be unknown.
    pub(super) fn candidates(broker: &Settings, main: &Settings, replicas: Option<Replicas>) -> Vec<Self> {
        let lowest = broker.number("default.replication.factor").unwrap_or(0).max(2);
        let highest = replicas.map_or(0, |replicas| replicas.count as i64).max(lowest).max(SAFE);
        let mut candidates = Vec::new();
        for factor in (lowest..=highest).rev() {
            // If a record needs all replicas, the restart of one broker stops all publishing.
            if factor >= SAFE {
                let wanted = main.number(MIN_IN_SYNC).unwrap_or(0).clamp(2, factor - 1);
                let min_in_sync = Some(wanted).max(broker.number(MIN_IN_SYNC));
                candidates.push(Self { factor: Some(factor), min_in_sync });
            }
            // A hosted cluster may forbid the setting.
            candidates.push(Self { factor: Some(factor), min_in_sync: None });
        }
        candidates.push(Self { factor: None, min_in_sync: None });
        candidates
    }
}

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
}

/// Warns if the loss of one broker would take records of `main` along, or if a topic for copies is less safe than `main`.
pub(super) async fn warn_of_replicas(clients: &Arc<Clients>, main: &Topic, copies: &[&Topic]) {
    let Some(Replicas { count, brokers: 2.. }) = Replicas::of(clients, main).await else { return };
    if count == 1 {
        tracing::warn!(
            target: LOG, topic = main.name,
            "the topic has only one replica, so losing one broker can lose its records; add replicas with \
             `kafka-reassign-partitions`"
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

#[cfg(test)]
mod tests {
    use super::*;

    fn settings(factor: &str, min_in_sync: &str) -> Settings {
        let all = [("default.replication.factor", factor), (MIN_IN_SYNC, min_in_sync)];
        Settings(all.map(|(name, value)| (name.into(), value.into())).into())
    }

    /// Returns the factor and the minimum of each candidate, with 0 for the default.
    fn tried(broker: &Settings, main: &Settings, count: usize) -> Vec<(i64, i64)> {
        let candidates = Replication::candidates(broker, main, Some(Replicas { count, brokers: count }));
        candidates.iter().map(|each| (each.factor.unwrap_or(0), each.min_in_sync.unwrap_or(0))).collect()
    }

    #[test]
    fn a_topic_gets_three_replicas_unless_the_cluster_refuses() {
        for broker in [Settings::default(), settings("1", "1")] {
            assert_eq!(tried(&broker, &Settings::default(), 1), [(3, 2), (3, 0), (2, 0), (0, 0)]);
        }
    }

    #[test]
    fn safer_defaults_of_the_cluster_are_never_lowered() {
        assert_eq!(tried(&settings("4", "3"), &Settings::default(), 1), [(4, 3), (4, 0), (0, 0)]);
    }

    #[test]
    fn copies_are_as_safe_as_their_topic() {
        assert_eq!(tried(&settings("3", "2"), &settings("", "3"), 5)[0], (5, 3));
    }
}
