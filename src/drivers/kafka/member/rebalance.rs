//! Takes over partitions, and gives them away. The callback runs inside a poll, and the group waits for it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rdkafka::TopicPartitionList;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext, RebalanceProtocol};
use rdkafka::types::RDKafkaRespErr;
use tokio_util::sync::CancellationToken;

use super::Shared;
use super::committer::Committer;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::kafka::LOG;
use crate::drivers::kafka::browse::Reader;
use crate::drivers::kafka::checkpoint::Checkpoint;
use crate::drivers::kafka::clients::Clients;
use crate::drivers::kafka::connection::{Context, persist};
use crate::drivers::kafka::errors::Request;
use crate::drivers::kafka::feed::{Feed, Partition};
use crate::drivers::kafka::inspector::{ByPartition, Inspector, bounds, without};
use crate::drivers::kafka::names::Role;
use crate::drivers::kafka::options::Start;
use crate::drivers::kafka::threads::TICK;
use crate::error::{Chain, Error, Escaped, Result};

/// The time limit for finding the ends at which a new group starts.
const START_LIMIT: Duration = Duration::from_secs(8);

/// The number of accepted heartbeats after which a member without partitions has joined. The first often brings none.
const SPARE_HEARTBEATS: u64 = 2;

pub(super) type Consumer = BaseConsumer<Context<Group>>;

/// The numbers of some partitions, by topic.
type ByTopic = BTreeMap<String, BTreeSet<i32>>;

/// The state that the callbacks of a consumer need.
pub(super) struct Group {
    pub(super) clients: Arc<Clients>,
    pub(super) shared: Arc<Shared>,
    pub(super) stop: CancellationToken,
    pub(super) request_timeout: Duration,
    pub(super) committer: Mutex<Committer>,
    /// The partitions that the group has assigned to this member. No topic has an empty set.
    pub(super) owned: Mutex<ByTopic>,
    /// Set at the end of each rebalance.
    pub(super) is_assigned: AtomicBool,
    /// The time at which the group has dropped this member, until it has joined again.
    pub(super) lost_at: Mutex<Option<Instant>>,
    /// The count of heartbeats from which the member is a spare one. `None` once it has an assignment.
    spare_from: Mutex<Option<u64>>,
    /// The reason why the consumer must be replaced.
    pub(super) failure: Mutex<Option<Error>>,
    /// Set before the consumer is closed or dropped.
    pub(super) is_closing: AtomicBool,
    /// Set once librdkafka waits for no further callback. It then ends at any time, and a call can hang or abort.
    is_released: AtomicBool,
}

impl ConsumerContext for Context<Group> {
    fn rebalance(&self, consumer: &Consumer, event: RDKafkaRespErr, partitions: &mut TopicPartitionList) {
        let (group, mut moved) = (&self.inner, ByTopic::new());
        if group.is_released.load(SeqCst) {
            return;
        }
        for element in partitions.elements() {
            moved.entry(element.topic().into()).or_default().insert(element.partition());
        }
        // librdkafka needs an answer. With an empty one, this client fetches nothing.
        let (none, is_cooperative) = (
            TopicPartitionList::new(),
            matches!(consumer.rebalance_protocol(), RebalanceProtocol::Cooperative),
        );
        // A close adds its own event behind one that is pending, but takes the first answer as giving up all partitions.
        // That holds for both protocols.
        let is_last = is_cooperative && group.is_closing.load(SeqCst);
        if is_last {
            moved = group.owned.lock().clone();
            group.is_released.store(true, SeqCst);
        }
        let answered = if event == RDKafkaRespErr::RD_KAFKA_RESP_ERR__ASSIGN_PARTITIONS && !is_last {
            self.signals.note_assignment();
            group.assign(moved);
            if is_cooperative { consumer.incremental_assign(&none) } else { consumer.assign(&none) }
        } else {
            group.revoke(consumer, &moved, self.cluster.options.revoke_limit);
            if is_cooperative { consumer.incremental_unassign(&none) } else { consumer.unassign() }
        };
        if let Err(error) = answered {
            *group.failure.lock() = Some(Request::read("receive", &group.shared.first).failed(error));
        }
    }
}

impl Group {
    pub(super) fn new(
        clients: &Arc<Clients>,
        shared: &Arc<Shared>,
        request_timeout: Duration,
        stop: &CancellationToken,
    ) -> Self {
        Self {
            clients: Arc::clone(clients),
            shared: Arc::clone(shared),
            stop: stop.clone(),
            request_timeout,
            committer: Mutex::new(Committer::new()),
            owned: Mutex::default(),
            is_assigned: false.into(),
            lost_at: Mutex::default(),
            spare_from: Mutex::new(Some(SPARE_HEARTBEATS)),
            failure: Mutex::default(),
            is_closing: false.into(),
            is_released: false.into(),
        }
    }

    pub(super) fn owned(&self, feed: &Feed) -> Vec<i32> {
        self.owned.lock().get(&feed.topic.name).into_iter().flatten().copied().collect()
    }

    /// Ends the join of a member that gets no partitions. With the new protocol, librdkafka reports no empty assignment.
    pub(super) fn note_heartbeats(&self, count: u64) {
        if self.spare_from.lock().is_some_and(|needed| count >= needed) {
            self.assign(ByTopic::new());
        }
    }

    /// Only notes the partitions. The session [loads](load) them, so that a failure affects only one topic.
    fn assign(&self, added: ByTopic) {
        for (topic, partitions) in added {
            tracing::debug!(target: LOG, topic, ?partitions, "partitions are assigned");
            self.owned.lock().entry(topic).or_default().extend(partitions);
        }
        *self.lost_at.lock() = None;
        *self.spare_from.lock() = None;
        self.is_assigned.store(true, SeqCst);
    }

    fn revoke(&self, consumer: &Consumer, moved: &ByTopic, limit: Duration) {
        let mut feeds = self.shared.feeds();
        feeds.retain(|feed| moved.contains_key(&feed.topic.name));
        let each = |visit: fn(&mut Partition) -> bool| {
            let mut found = false;
            for feed in &feeds {
                let (mut assignment, ids) = (feed.assignment(), &moved[&feed.topic.name]);
                let moving = assignment.partitions.iter_mut().filter(|(id, _)| ids.contains(id));
                moving.for_each(|(_, partition)| found |= visit(partition));
            }
            found
        };
        let is_in_use = |partition: &mut Partition| {
            partition.ownership.revoke();
            partition.ownership.is_in_use()
        };
        self.wait_for_handlers(consumer, moved, limit, || each(is_in_use));
        each(|partition| {
            partition.close();
            true
        });

        *self.shared.revoking_since.lock() = Some(SystemClock.now());
        let mut committer = self.committer.lock();
        let is_committed = || !each(|partition| !partition.is_committed());
        // A mere renewal gets one try.
        let commit = |_| match committer.commit(consumer, &feeds) {
            Err(error) if !is_committed() => {
                Err(if consumer.assignment_lost() { error.with_transient(false) } else { error })
            }
            _ => Ok(()),
        };
        if let Err(error) = persist(&self.stop, commit) {
            let text = "failed to commit offsets before a rebalance revoked these partitions, so some \
                records will be redelivered";
            tracing::warn!(target: LOG, partitions = ?moved, error = %Escaped(Chain(&error)), "{}", Escaped(&text));
        }
        *self.shared.revoking_since.lock() = None;
        for feed in &feeds {
            feed.remove(|id| moved[&feed.topic.name].contains(&id));
        }
        *self.lost_at.lock() = consumer.assignment_lost().then(|| SystemClock.now());
        *self.spare_from.lock() =
            consumer.assignment_lost().then(|| consumer.context().signals.heartbeats() + SPARE_HEARTBEATS);
        let mut owned = self.owned.lock();
        for (topic, partitions) in moved {
            tracing::debug!(target: LOG, topic, ?partitions, "partitions are revoked");
            owned.entry(topic.clone()).and_modify(|owned| owned.retain(|id| !partitions.contains(id)));
        }
        owned.retain(|_, partitions| !partitions.is_empty());
    }

    fn wait_for_handlers(
        &self,
        consumer: &Consumer,
        moved: &ByTopic,
        limit: Duration,
        run: impl Fn() -> bool,
    ) {
        let end = after(SystemClock.now(), limit);
        while run() && !consumer.assignment_lost() && !self.stop.is_cancelled() {
            if end <= SystemClock.now() {
                let text = "a rebalance revoked these partitions before their handlers finished, so those \
                    records will be redelivered; raise `revoke_timeout_ms`";
                return tracing::warn!(target: LOG, partitions = ?moved, "{}", Escaped(&text));
            }
            std::thread::park_timeout(TICK / 20);
        }
    }
}

/// Finds the progress of the group in partitions of this member, and adds them to their feed.
pub(super) fn load(
    consumer: &Consumer,
    inspector: Inspector<'_>,
    feed: &Arc<Feed>,
    ids: &[i32],
) -> Result<()> {
    let topic = &feed.topic;
    if topic.role == Role::DeadLetters {
        let mut all = Reader { inspector, topic }.progress()?;
        let found = ids.iter().map(|id| (*id, all.remove(id).map_or(Checkpoint::at(0), |found| found.0)));
        feed.add(found.collect(), &ByPartition::new());
        return Ok(());
    }
    let inspector = inspector.once();
    match inspector.identify(&[feed]) {
        // The first renewal asks again.
        Err(error) if !feed.has_had(ids) => {
            tracing::debug!(target: LOG, topic = topic.name, error = %Escaped(Chain(&error)), "cannot find the id");
        }
        identified => identified?,
    }
    let mut checkpoints = inspector.checkpoints(topic, ids)?;
    checkpoints.retain(|id, commit| !feed.is_void(*id, commit));
    // A partition without a leader must not hold up the others. They only need their ends to count fewer fetches.
    let (led, _) = inspector.led_partitions(topic)?;
    let led: Vec<_> = ids.iter().copied().filter(|id| led.contains(id)).collect();
    let ends = inspector.bounds(topic, &led, Start::Latest).unwrap_or_else(|error| {
        tracing::debug!(target: LOG, topic = topic.name, error = %Escaped(Chain(&error)), "cannot find the ends");
        ByPartition::new()
    });

    let skipped = feed.skipped_partitions.load(SeqCst);
    let (from_end, from_start): (Vec<_>, _) =
        without(&led, &checkpoints).into_iter().partition(|id| *id < skipped);
    // The member stops before an open transaction, whose records are new. The inspector would pass them.
    let at_ends = bounds(consumer, topic, &from_end, Start::Latest, START_LIMIT)
        .map_err(|error| Request::read("receive", topic).failed(error))?;
    let starts = inspector.bounds(topic, &from_start, Start::Earliest)?.into_iter().chain(at_ends);
    checkpoints.extend(starts.map(|(id, offset)| (id, Checkpoint::at(offset))));
    feed.add(checkpoints, &ends);
    Ok(())
}
