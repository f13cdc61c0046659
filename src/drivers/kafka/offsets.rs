//! Asks the cluster for offsets. Each call blocks.
//!
//! No list of partitions leaves a function here, because a consumer cannot end while such a list exists.

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{Offset, TopicPartitionList};

use super::checkpoint::Checkpoint;
use super::names::Topic;
use super::options::Start;

/// A value for each partition.
pub(super) type ByPartition<T> = BTreeMap<i32, T>;

pub(super) fn list(topic: &Topic, offsets: impl IntoIterator<Item = (i32, Offset)>) -> TopicPartitionList {
    offsets.into_iter().map(|(partition, offset)| (topic.name.clone(), partition, offset)).collect()
}

/// Returns the commits of the group.
pub(super) fn committed<C: ConsumerContext>(
    consumer: &BaseConsumer<C>,
    topic: &Topic,
    partitions: &[i32],
    limit: Duration,
) -> KafkaResult<ByPartition<Checkpoint>> {
    let mut checkpoints = ByPartition::new();
    let asked = list(topic, partitions.iter().map(|partition| (*partition, Offset::Invalid)));
    for commit in consumer.committed_offsets(asked, limit)?.elements() {
        commit.error()?;
        let Offset::Offset(offset @ 0..) = commit.offset() else { continue };
        // rdkafka panics on metadata that is not UTF-8, which can only be that of another program.
        let metadata = catch_unwind(AssertUnwindSafe(|| commit.metadata())).unwrap_or_default();
        checkpoints.insert(commit.partition(), Checkpoint::read(offset, metadata));
    }
    Ok(checkpoints)
}

/// Returns the progress of the group. Without a commit, the first `skipped` partitions of the topic begin at their end.
pub(super) fn progress<C: ConsumerContext>(
    consumer: &BaseConsumer<C>,
    topic: &Topic,
    partitions: &[i32],
    skipped: i32,
    limit: Duration,
) -> KafkaResult<ByPartition<Checkpoint>> {
    let mut checkpoints = committed(consumer, topic, partitions, limit)?;
    let new = partitions.iter().filter(|partition| !checkpoints.contains_key(partition));
    let (from_end, from_start): (Vec<i32>, _) = new.partition(|partition| **partition < skipped);
    for (partitions, side) in [(from_end, Start::Latest), (from_start, Start::Earliest)] {
        let starts = bounds(consumer, topic, &partitions, side, limit)?;
        checkpoints.extend(starts.into_iter().map(|(partition, offset)| (partition, Checkpoint::at(offset))));
    }
    Ok(checkpoints)
}

/// Returns the first offsets of partitions, or those after their last records.
pub(super) fn bounds<C: ConsumerContext>(
    consumer: &BaseConsumer<C>,
    topic: &Topic,
    partitions: &[i32],
    side: Start,
    limit: Duration,
) -> KafkaResult<ByPartition<i64>> {
    if partitions.is_empty() {
        return Ok(ByPartition::new());
    }
    let side = if side == Start::Earliest { Offset::Beginning } else { Offset::End };
    let found = consumer.offsets_for_times(list(topic, partitions.iter().map(|id| (*id, side))), limit)?;
    let bounds = found.elements().into_iter().map(|bound| match bound.error().map(|()| bound.offset()) {
        Ok(Offset::Offset(offset @ 0..)) => Ok((bound.partition(), offset)),
        Ok(_) => Err(KafkaError::OffsetFetch(Code::OffsetNotAvailable)),
        Err(error) => Err(error),
    });
    bounds.collect()
}
