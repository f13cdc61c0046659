//! Writes "copies", the records that windlass itself stores: retries and dead letters.
//!
//! They have their own producer, with other settings than new messages. This file chooses the partition, `destinations`
//! chooses the topic, and `message` defines the record.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use uuid::Uuid;

use super::connection::Cluster;
use super::message::Outgoing;
use super::names::{Role, Topic};
use super::publisher::Producer;
use crate::clock::{Clock, SystemClock};
use crate::error::Result;
use crate::message::Message;

/// The timeout for a copy. The engine gives up after 10 s.
const TIMEOUT: Duration = Duration::from_secs(9);

/// The longest delay of a retry. A new retry topic normally keeps its records for longer (see `admin`).
pub(super) const LONGEST_DELAY: Duration = Duration::from_secs(7 * 86_400);

/// Retries are grouped into classes by their delay. This has the longest delay of each class except the last, in
/// seconds and without jitter.
///
/// A source buffers only a limited amount of records that are not due. So each class has its own partitions, and a
/// short delay never waits behind many long ones.
const CLASS_LIMITS: [u64; 7] = [1, 4, 15, 60, 300, 1_800, 14_400];
pub(super) const CLASSES: i32 = CLASS_LIMITS.len() as i32 + 1;

pub(super) struct Copies {
    pub(super) producer: Producer,
    /// Spreads the retries of a class over its partitions, round robin.
    turn: AtomicU32,
}

impl Copies {
    pub(super) fn new(cluster: &Arc<Cluster>) -> Self {
        Self {
            producer: Producer::new(cluster, "retry", TIMEOUT, cluster.options.copier()),
            turn: AtomicU32::new(0),
        }
    }

    /// Stores a copy. Its `delay` must not exceed [`LONGEST_DELAY`].
    pub(super) async fn write(&self, topic: &Topic, message: &Message, delay: Duration) -> Result<()> {
        let due = (!delay.is_zero()).then(|| SystemClock.wall() + delay);
        let choose = |partitions| match topic.role {
            // Redriven records keep their order.
            Role::Retries if message.is_copy() => Some(0),
            Role::Retries => Some(partition(delay, partitions, self.turn.fetch_add(1, Ordering::Relaxed))),
            // One partition keeps the dead letters in order.
            Role::Main | Role::DeadLetters => Some(0),
        };
        self.producer.send(&topic.name, topic.role, &Outgoing::copy(message, topic, due)?, choose).await
    }

    /// Deletes a dead letter, by writing a deletion record with its identity to its partition.
    pub(super) async fn delete(&self, topic: &Topic, partition: i32, identity: Uuid) -> Result<()> {
        self.producer.send(&topic.name, topic.role, &Outgoing::deletion(identity), |_| Some(partition)).await
    }
}

/// Returns a partition of the class of a delay. With few partitions, adjacent classes share one.
fn partition(delay: Duration, partitions: i32, turn: u32) -> i32 {
    // Jitter adds up to a tenth to a delay. In the next class, the retry would wait behind much longer ones.
    let class =
        CLASS_LIMITS.partition_point(|seconds| Duration::from_secs(*seconds) * 11 / 10 < delay) as i32;
    match partitions / CLASSES {
        0 => class * partitions / CLASSES,
        per_class => class + CLASSES * turn.cast_signed().rem_euclid(per_class),
    }
}

#[test]
fn each_class_of_delays_has_its_partitions() {
    let chosen =
        |count, turn| [0, 1, 2, 60, u64::MAX].map(|delay| partition(Duration::from_secs(delay), count, turn));
    assert_eq!(chosen(1, 5), [0; 5]);
    assert_eq!(chosen(4, 5), [0, 0, 0, 1, 3]);
    assert_eq!(chosen(8, u32::MAX), [0, 0, 1, 3, 7]);
    assert_eq!((chosen(17, 0), chosen(17, 1)), ([0, 0, 1, 3, 7], [8, 8, 9, 11, 15]));
}

#[test]
fn jitter_does_not_move_a_delay_to_another_class() {
    for seconds in CLASS_LIMITS {
        let class = |tenths| partition(Duration::from_secs(seconds) * tenths / 10, CLASSES, 0);
        assert_eq!([class(9), class(11)], [class(10); 2], "{seconds}");
    }
}
