//! Takes over partitions, and gives them away. This runs inside a poll, and the group waits for it.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext, RebalanceProtocol};
use rdkafka::error::KafkaResult;
use rdkafka::types::RDKafkaRespErr;
use rdkafka::{Offset, TopicPartitionList};
use tokio_util::sync::CancellationToken;

use super::committer::Committer;
use super::partition::{Arrival, Partition, Polled};
use super::{Shared, Status};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::kafka::LOG;
use crate::drivers::kafka::browse::Reader;
use crate::drivers::kafka::checkpoint::Checkpoint;
use crate::drivers::kafka::connection::{Context, persist};
use crate::drivers::kafka::errors::Request;
use crate::drivers::kafka::names::Role;
use crate::drivers::kafka::offsets::{ByPartition, list, progress};
use crate::drivers::kafka::signals::Signals;
use crate::drivers::kafka::threads::{TICK, lock};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

const TRUNCATED: &str = "the partition was truncated or created again; reading it from an earlier offset";

pub(super) type Consumer = BaseConsumer<Context<Group>>;

/// The state that the callbacks of a consumer need.
pub(super) struct Group {
    pub(super) shared: Arc<Shared>,
    pub(super) stop: CancellationToken,
    pub(super) committer: Mutex<Committer>,
    /// Records that were polled, and have not reached their partitions, each with the number of its partition.
    pub(super) polled: Mutex<Vec<(i32, Polled)>>,
    /// The reason why the consumer must be replaced.
    pub(super) failure: Mutex<Option<Error>>,
}

/// Returns true if the partitions of a consumer must get no further commit.
pub(super) fn is_lost(consumer: &Consumer) -> bool {
    consumer.assignment_lost() || consumer.context().signals.topic_is_gone.is_cancelled()
}

impl ConsumerContext for Context<Group> {
    fn rebalance(&self, consumer: &Consumer, event: RDKafkaRespErr, partitions: &mut TopicPartitionList) {
        let (group, ids): (_, Vec<_>) =
            (&self.inner, partitions.elements().iter().map(|each| each.partition()).collect());
        group.distribute(&self.signals);
        let result = match event {
            RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS => group.assign(consumer, &ids),
            _ => group.revoke(consumer, &ids, self.cluster.options.revoke_limit),
        };
        if let Err(error) = result {
            *lock(&group.failure) = Some(error);
        }
    }
}

impl Group {
    pub(super) fn new(shared: &Arc<Shared>, stop: &CancellationToken) -> Self {
        let (shared, committer) = (Arc::clone(shared), Mutex::new(Committer::new()));
        Self { shared, stop: stop.clone(), committer, polled: Mutex::default(), failure: Mutex::default() }
    }

    /// Passes the polled records to their partitions, unless the consumer must be replaced.
    pub(super) fn distribute(&self, signals: &Signals) {
        let (mut polled, now) = (lock(&self.polled), SystemClock.wall());
        let (mut assignment, mut must_rewind) = (self.shared.assignment(), false);
        for (id, end) in signals.take_truncations() {
            assignment.partitions.entry(id).and_modify(|partition| partition.truncate(end));
            self.warn_of_truncation(id, end);
            must_rewind = true;
        }
        let has_records = !polled.is_empty();
        for (id, record) in polled.drain(..) {
            let Some(partition) = assignment.partitions.get_mut(&id).filter(|_| !must_rewind) else {
                continue;
            };
            let (offset, arrival) = (record.offset, partition.push(record, now));
            if arrival != Arrival::InOrder {
                self.warn_of_truncation(id, offset);
            }
            must_rewind = arrival == Arrival::NeedsRewind;
        }
        drop(assignment);
        if must_rewind {
            // A new consumer starts at the commits. After a seek, this one could report an outdated position.
            *lock(&self.failure) = Some(Error::new(ErrorKind::Other, "receive").with_message(TRUNCATED));
        } else if has_records {
            self.shared.arrived.notify_one();
        }
    }

    fn warn_of_truncation(&self, partition: i32, offset: i64) {
        tracing::warn!(target: LOG, topic = self.shared.topic.name, partition, offset, "{TRUNCATED}");
    }

    fn assign(&self, consumer: &Consumer, ids: &[i32]) -> Result<()> {
        let (topic, loaded) = (&self.shared.topic, self.load(consumer, ids));
        // librdkafka needs an answer even after a failure.
        let start = |id| loaded.as_ref().ok().and_then(|all| all.get(id)).map(Checkpoint::offset);
        let starts = list(topic, ids.iter().map(|id| (*id, start(id).map_or(Offset::End, Offset::Offset))));
        self.check(match consumer.rebalance_protocol() {
            RebalanceProtocol::Cooperative => consumer.incremental_assign(&starts),
            RebalanceProtocol::Eager | RebalanceProtocol::None => consumer.assign(&starts),
        })?;
        let partitions =
            loaded?.into_iter().map(|(id, checkpoint)| (id, Partition::new(topic.role, id, checkpoint)));
        self.shared.assignment().partitions.extend(partitions);
        // A group that starts at the end would skip records if it crashed before its first commit.
        drop(self.shared.commits.commit());
        tracing::debug!(target: LOG, topic = topic.name, partitions = ?ids, "partitions are assigned");
        self.shared.status.send_replace(Status::Joined);
        Ok(())
    }

    fn load(&self, consumer: &Consumer, ids: &[i32]) -> Result<ByPartition<Checkpoint>> {
        let (cluster, topic) = (&consumer.context().cluster, &self.shared.topic);
        match topic.role {
            _ if ids.is_empty() || self.stop.is_cancelled() => Ok(ByPartition::new()),
            Role::DeadLetters => {
                let mut all = Reader::open(cluster, "receive", topic, &self.stop)?.progress()?;
                Ok(ids
                    .iter()
                    .map(|id| (*id, all.remove(id).map_or(Checkpoint::at(0), |found| found.0)))
                    .collect())
            }
            Role::Main | Role::Retries => persist(&self.stop, |limit| {
                self.check(progress(
                    consumer,
                    topic,
                    ids,
                    self.shared.skipped_partitions.load(Relaxed),
                    limit,
                ))
            }),
        }
    }

    fn revoke(&self, consumer: &Consumer, ids: &[i32], limit: Duration) -> Result<()> {
        let topic = &self.shared.topic;
        self.each(ids, |partition| partition.ownership.revoke());
        self.wait_for_handlers(consumer, ids, limit);
        self.each(ids, Partition::close);

        let mut committer = lock(&self.committer);
        let commit = |_| {
            committer.commit(consumer).map_err(|error| match is_lost(consumer) {
                true => error.with_transient(false),
                false => error,
            })
        };
        if let Err(error) = persist(&self.stop, commit) {
            let text = "partitions move without a last commit, so some records will be handled again";
            tracing::warn!(target: LOG, topic = topic.name, partitions = ?ids, error = %Escaped(Chain(&error)), "{}", Escaped(&text));
        }
        self.shared.assignment().partitions.retain(|id, _| !ids.contains(id));
        tracing::debug!(target: LOG, topic = topic.name, partitions = ?ids, "partitions are revoked");

        let revoked = list(topic, ids.iter().map(|id| (*id, Offset::Invalid)));
        // A pause would outlast the assignment.
        let resumed = consumer.resume(&revoked);
        self.check(resumed.and(match consumer.rebalance_protocol() {
            RebalanceProtocol::Cooperative => consumer.incremental_unassign(&revoked),
            RebalanceProtocol::Eager | RebalanceProtocol::None => consumer.unassign(),
        }))
    }

    fn wait_for_handlers(&self, consumer: &Consumer, ids: &[i32], limit: Duration) {
        let end = after(SystemClock.now(), limit);
        while self.each(ids, |partition| partition.ownership.is_in_use()).contains(&true)
            && !is_lost(consumer)
            && !self.stop.is_cancelled()
        {
            if end <= SystemClock.now() {
                let text =
                    "partitions move while handlers run, so their records repeat; raise `revoke_timeout_ms`";
                return tracing::warn!(target: LOG, topic = self.shared.topic.name, partitions = ?ids, "{}", Escaped(&text));
            }
            std::thread::park_timeout(TICK / 20);
        }
    }

    fn each<T>(&self, ids: &[i32], visit: impl Fn(&mut Partition) -> T) -> Vec<T> {
        let mut assignment = self.shared.assignment();
        ids.iter().filter_map(|id| assignment.partitions.get_mut(id).map(&visit)).collect()
    }

    pub(super) fn check<T>(&self, result: KafkaResult<T>) -> Result<T> {
        result.map_err(|error| Request::read("receive", &self.shared.topic).failed(error))
    }
}
