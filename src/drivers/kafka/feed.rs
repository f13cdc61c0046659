//! The state of one topic that a source consumes, called a feed: its assigned partitions, with their records and
//! progress.
//!
//! Does no I/O. A [member](super::member) of the group adds and removes the partitions, and commits them. A
//! [fetcher](super::fetcher) fills them with records, and the driver takes and settles those. The watcher in
//! [`consumers`](super::consumers) checks the topic after an error. Each of them runs on its own thread or task, and
//! serves other feeds, too.

mod assignment;
mod partition;

use std::iter::once;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32};
use std::time::SystemTime;

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use uuid::Uuid;

use self::assignment::Assignment;
use super::LOG;
use super::checkpoint::Checkpoint;
use super::destinations::Destinations;
use super::message::Incoming;
use super::names::{ByPartition, Topic};
use crate::clock::{Clock, SystemClock};
use crate::engine::WaitingRetry;
use crate::error::{Error, ErrorKind, Result};

pub(super) use assignment::Shares;
pub(super) use partition::{Budget, Corruption, Flow, Ownership, Partition, Polled, Token};

/// One consumed topic.
///
/// Lock `assignment` before any other field. `is_closed` changes only under that lock, so a closed feed gets no new
/// partition.
///
/// A feed can stop delivering in three independent ways:
///
/// - Suspended, from `suspend` until `resume`: the member may have lost its session. The partitions stay, but their
///   deliveries are lost.
/// - Faulty, from `fail` until `recover`: the topic or a permission is missing. No partition is added, and a missing
///   topic also loses those that it has.
/// - Closed, which is final: the deliveries are lost, and the partitions stay only for their last commit.
pub(super) struct Feed {
    pub(super) topic: Topic,
    pub(super) destinations: Arc<Destinations>,
    /// The number of partitions that the topic had when its source opened. For retries, the default number.
    pub(super) partition_count: usize,
    /// The partitions with an id below this number begin at their end if the group has no commit. The others begin at
    /// their start, so a partition that is added later skips nothing.
    pub(super) skipped_partitions: AtomicI32,
    /// True if a pattern has chosen the topic. Retries in it belong to the group that has it as its `retry_topic`.
    pub(super) skips_retries: AtomicBool,
    /// True if a client has reported an error that may be about this topic. The watcher then checks the topic.
    pub(super) needs_check: AtomicBool,
    /// The partitions whose records Kafka does not deliver, as the watcher has last found them.
    pub(super) stalled_partitions: Mutex<Vec<i32>>,
    assignment: Mutex<Assignment>,
    /// The reason why the topic cannot be read.
    fault: Mutex<Option<Error>>,
    /// Counts the faults that have ended, and the times that the topic was recreated. A client caches both, so the
    /// fetcher and the member compare this number to know when to ask for the topic again.
    recoveries: AtomicU32,
    identity: Mutex<Identity>,
    is_closed: AtomicBool,
    /// True if a partition was removed after the close without its progress being committed.
    has_missed_last_commit: AtomicBool,
    /// Wakes the driver when a fetch may find something.
    arrived: Arc<Notify>,
}

/// What tells a topic from earlier ones with the same name, so that their commits do not skip its records.
#[derive(Default)]
struct Identity {
    /// The ids that the topic has had, with the present one last.
    ids: Vec<Uuid>,
    /// The last offsets that the member has sent for partitions that it no longer has.
    sent_before_loss: ByPartition<i64>,
    /// The same, once a new id has shown that they were for an earlier topic.
    stale_commits: ByPartition<i64>,
}

impl Feed {
    pub(super) fn new(
        topic: &Topic,
        partition_count: usize,
        destinations: &Arc<Destinations>,
        arrived: &Arc<Notify>,
    ) -> Arc<Self> {
        Arc::new(Self {
            topic: topic.clone(),
            destinations: Arc::clone(destinations),
            partition_count,
            skipped_partitions: 0.into(),
            skips_retries: false.into(),
            needs_check: false.into(),
            stalled_partitions: Mutex::default(),
            assignment: Mutex::default(),
            fault: Mutex::default(),
            recoveries: 0.into(),
            identity: Mutex::default(),
            is_closed: false.into(),
            has_missed_last_commit: false.into(),
            arrived: Arc::clone(arrived),
        })
    }

    pub(super) fn assignment(&self) -> MutexGuard<'_, Assignment> {
        self.assignment.lock()
    }

    pub(super) fn wake_driver(&self) {
        self.arrived.notify_one();
    }

    /// Adds partitions with their progress and their ends, unless the feed has closed or lost its topic meanwhile.
    pub(super) fn add(self: &Arc<Self>, checkpoints: ByPartition<Checkpoint>, ends: &ByPartition<i64>) {
        let mut assignment = self.assignment();
        if self.is_closed() || self.fault().is_some() {
            return;
        }
        for (id, checkpoint) in checkpoints {
            let end = ends.get(&id).copied().unwrap_or(i64::MAX);
            let partition = Partition::new(Arc::downgrade(self), self.topic.role, id, checkpoint, end);
            assignment.partitions.insert(id, partition);
            let mut identity = self.identity.lock();
            identity.sent_before_loss.remove(&id);
            identity.stale_commits.remove(&id);
        }
    }

    /// Removes partitions that the member no longer has.
    pub(super) fn remove(&self, is_gone: impl Fn(i32) -> bool) {
        self.assignment().partitions.retain(|id, partition| {
            let has_missed = is_gone(*id) && self.is_closed() && !partition.is_committed();
            self.has_missed_last_commit.fetch_or(has_missed, SeqCst);
            self.identity
                .lock()
                .sent_before_loss
                .extend(is_gone(*id).then_some((*id, partition.last_sent_offset)));
            !is_gone(*id)
        });
    }

    /// Ends all deliveries, and starts no others. The progress stays, because the member may turn out to have its session.
    pub(super) fn suspend(&self) {
        self.assignment().close();
    }

    /// Delivers the unfinished records of suspended partitions again. Must not run during a revocation.
    pub(super) fn resume(&self) {
        let mut assignment = self.assignment();
        if !self.is_closed() {
            assignment
                .partitions
                .values_mut()
                .filter(|each| each.ownership.is_revoked())
                .for_each(Partition::restart);
        }
    }

    /// Returns true if the coordinator has all progress so far.
    pub(super) fn is_committed(&self) -> bool {
        self.assignment().is_committed() && !self.has_missed_last_commit.load(SeqCst)
    }

    /// Passes polled records to their partitions.
    pub(super) fn push(&self, records: impl Iterator<Item = Polled>) {
        let (mut assignment, now) = (self.assignment(), SystemClock.wall());
        let skips_retries = self.skips_retries.load(SeqCst);
        for mut record in records {
            if skips_retries && matches!(&record.incoming, Incoming::Message(stored) if stored.is_retry()) {
                record.incoming = Incoming::NotOurs;
            }
            let (id, offset) = (record.partition, record.offset);
            let partition =
                assignment.partitions.get_mut(&id).filter(|partition| partition.flow != Flow::Stopped);
            if partition.is_some_and(|partition| !partition.push(record, now)) {
                self.warn_of_truncation(id, offset);
            }
        }
        drop(assignment);
        self.wake_driver();
    }

    /// Restarts a partition whose log has lost the offsets from `end` on.
    pub(super) fn truncate(&self, id: i32, end: i64) {
        if let Some(partition) = self.assignment().partitions.get_mut(&id) {
            partition.truncate(end);
            self.warn_of_truncation(id, end);
        }
    }

    fn warn_of_truncation(&self, partition: i32, offset: i64) {
        tracing::warn!(
            target: LOG, topic = self.topic.name, partition, offset,
            "some records may be redelivered, because the partition was truncated or recreated; windlass is \
             reading it again from an earlier offset"
        );
    }

    /// Returns true if a record may start now.
    pub(super) fn has_available(&self) -> bool {
        let now = SystemClock.wall();
        self.assignment().partitions.values_mut().any(|partition| partition.prepare(now))
    }

    /// Puts records in flight. Returns true if that must be committed before they start.
    pub(super) fn take(
        &self,
        budget: &mut Budget,
        shares: Option<&mut Shares>,
        tokens: &mut Vec<Token>,
    ) -> bool {
        self.assignment().take(budget, shares, tokens, SystemClock.wall())
    }

    pub(super) fn next_due(&self) -> Option<SystemTime> {
        self.assignment().next_due()
    }

    /// Finishes deliveries that all have the [same owner](Token::has_same_owner) as `first`, so they are lost together.
    pub(super) fn finish<'a>(&self, first: &'a Token, others: impl Iterator<Item = &'a Token>) -> Result<()> {
        let mut assignment = self.assignment();
        let partition = assignment.of(first).ok_or_else(stale)?;
        partition.finish(once(first).chain(others));
        if partition.has_too_many_gaps() {
            self.wake_driver();
        }
        Ok(())
    }

    pub(super) fn requeue(&self, token: &Token) -> Result<()> {
        self.assignment().of(token).ok_or_else(stale)?.requeue(token);
        self.wake_driver();
        Ok(())
    }

    /// Adds a retry to the next commit, unless its delivery is lost.
    pub(super) fn note_retry(&self, token: &Token, retry: WaitingRetry) {
        if let Some(partition) = self.assignment().of(token) {
            partition.checkpoint.set_retry(token.offset(), retry);
        }
    }

    pub(super) fn partitions_that(&self, matches: fn(&Partition) -> bool) -> Vec<i32> {
        self.assignment().partitions.iter().filter(|(_, each)| matches(each)).map(|(id, _)| *id).collect()
    }

    /// Returns the positions of the partitions that wait for their next record.
    pub(super) fn awaited_offsets(&self) -> ByPartition<i64> {
        let assignment = self.assignment();
        let waiting = assignment.partitions.iter().filter(|(_, each)| each.awaits_records());
        waiting.map(|(id, partition)| (*id, partition.position())).collect()
    }

    pub(super) fn fault(&self) -> Option<Error> {
        self.fault.lock().clone()
    }

    pub(super) fn recoveries(&self) -> u32 {
        self.recoveries.load(SeqCst)
    }

    /// Notes that the topic cannot be read. If it is missing, its partitions get no further commit.
    pub(super) fn fail(&self, error: Error) {
        let mut assignment = self.assignment();
        if error.kind() == ErrorKind::NotFound {
            // If the topic returns, all its records are new.
            self.skipped_partitions.store(0, SeqCst);
            let sent =
                take(&mut assignment.partitions).into_iter().map(|(id, each)| (id, each.last_sent_offset));
            self.identity.lock().sent_before_loss.extend(sent);
        }
        *self.fault.lock() = Some(error);
        self.wake_driver();
    }

    /// Notes the id that the topic has now. If it has a new one, all partitions begin again.
    ///
    /// Kafka deletes the commits of a topic with it. But a later commit of this member names only the topic, and would
    /// skip the first records of the new one. So the next commit must replace it.
    pub(super) fn identify(&self, id: Uuid) {
        let (mut assignment, mut identity) = (self.assignment(), self.identity.lock());
        // A broker that is behind can still report an earlier id.
        if identity.ids.contains(&id) {
            return;
        }
        identity.ids.push(id);
        // The first id that is learned is no change.
        if identity.ids.len() == 1 {
            return;
        }
        let sent = take(&mut identity.sent_before_loss);
        identity.stale_commits.extend(sent);
        self.skipped_partitions.store(0, SeqCst);
        self.recoveries.fetch_add(1, SeqCst);
        for (id, partition) in &mut assignment.partitions {
            let was_revoked = partition.ownership.is_revoked();
            partition.truncate(0);
            if was_revoked {
                partition.ownership.revoke();
            }
            self.warn_of_truncation(*id, 0);
        }
    }

    /// Returns true if this member has lost one of these partitions, so that their commit may be its own, for an
    /// earlier topic.
    pub(super) fn has_owned(&self, partitions: &[i32]) -> bool {
        partitions.iter().any(|id| self.identity.lock().sent_before_loss.contains_key(id))
    }

    /// Notes that the topic can be read again.
    pub(super) fn recover(&self) {
        if self.fault.lock().take().is_some() {
            self.recoveries.fetch_add(1, SeqCst);
        }
    }

    /// Returns true if this member has committed the offset for an earlier topic with the same name.
    pub(super) fn is_stale_commit(&self, partition: i32, commit: &Checkpoint) -> bool {
        self.identity.lock().stale_commits.get(&partition) == Some(&commit.offset())
    }

    pub(super) fn is_closed(&self) -> bool {
        self.is_closed.load(SeqCst)
    }

    /// Ends all deliveries. The partitions stay for their last commit.
    pub(super) fn close(&self) {
        let mut assignment = self.assignment();
        if !self.is_closed.swap(true, SeqCst) {
            assignment.close();
        }
    }

    /// Returns true if all records so far are finished, and that is committed.
    pub(super) fn is_idle(&self) -> bool {
        self.assignment().partitions.values().all(Partition::is_idle)
    }

    /// Closes the feed if that ends no delivery. Returns true if it is closed.
    pub(super) fn close_if_idle(&self) -> bool {
        let mut assignment = self.assignment();
        if assignment.partitions.values().all(Partition::is_idle) {
            self.is_closed.store(true, SeqCst);
            assignment.partitions.clear();
        }
        self.is_closed()
    }
}

fn stale() -> Error {
    Error::new(ErrorKind::Stale, "settle").with_message("the consumer group has reassigned the partition")
}
