//! Commits the checkpoints of a member.
//!
//! Kafka accepts a commit for the partition of another member, and one that goes back. So one lock covers reading the
//! checkpoints and committing them, and a rebalance takes that lock before it gives a partition away.

use std::mem::take;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use rdkafka::consumer::{CommitMode, Consumer as _};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{Offset, TopicPartitionList};
use tokio::sync::oneshot;

use super::rebalance::{Consumer, is_lost};
use super::token::Ownership;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::kafka::LOG;
use crate::drivers::kafka::checkpoint::{Checkpoint, LONGEST_TEXT};
use crate::drivers::kafka::errors::Request;
use crate::drivers::kafka::threads::{lock, panicked};
use crate::error::{Chain, ErrorKind, Escaped, Result};

const INTERVAL: Duration = Duration::from_millis(200);

/// The time between warnings while commits fail. They do so in each rebalance, so the first failure gets none.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

type Waiter = oneshot::Sender<Result<()>>;

/// The callers that wait for the next commit.
#[derive(Default)]
pub(super) struct Requests {
    waiters: Mutex<Vec<Waiter>>,
    changed: Condvar,
}

impl Requests {
    /// Starts a commit now, and returns its result.
    pub(super) fn commit(&self) -> impl Future<Output = Result<()>> + use<> {
        let ((waiter, result), mut waiters) = (oneshot::channel(), lock(&self.waiters));
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push(waiter);
        self.changed.notify_one();
        async { result.await.map_err(|_| panicked())? }
    }

    /// Waits for the time of the next commit.
    fn next(&self) -> Vec<Waiter> {
        let waited =
            self.changed.wait_timeout_while(lock(&self.waiters), INTERVAL, |waiters| waiters.is_empty());
        take(&mut waited.unwrap_or_else(PoisonError::into_inner).0)
    }
}

/// Commits at intervals and on request, until the member `has_ended`.
pub(super) fn run(consumer: &Consumer, has_ended: impl Fn() -> bool) {
    let group = &consumer.context().inner;
    while !has_ended() {
        let waiters = group.shared.commits.next();
        let result = lock(&group.committer).commit(consumer);
        for waiter in waiters {
            drop(waiter.send(result.clone())); // the caller may have given up
        }
    }
}

pub(super) struct Committer {
    /// The longest metadata to send, and the longest that the broker has accepted.
    limit: usize,
    accepted: usize,
    warn_at: Option<Instant>,
}

struct Commit {
    ownership: Arc<Ownership>,
    checkpoint: Checkpoint,
    metadata: String,
}

impl Committer {
    pub(super) fn new() -> Self {
        Self { limit: LONGEST_TEXT, accepted: 0, warn_at: None }
    }

    /// Commits the partitions that have changed. Blocks, at most until the session of the member ends.
    pub(super) fn commit(&mut self, consumer: &Consumer) -> Result<()> {
        let topic = &consumer.context().inner.shared.topic;
        let result =
            self.commit_changes(consumer).map_err(|error| Request::read("commit", topic).failed(error));
        let (now, warn_at) = (SystemClock.now(), self.warn_at.take());
        if let Err(error) = &result {
            if error.kind() == ErrorKind::NotFound {
                consumer.context().signals.topic_is_gone.cancel();
            }
            let (group, error) = (&topic.group, Chain(error));
            if warn_at.is_some_and(|at| at <= now) {
                tracing::warn!(target: LOG, group, error = %Escaped(&error), "cannot commit; a restart would repeat records");
            } else {
                tracing::debug!(target: LOG, group, error = %Escaped(&error), "cannot commit; trying again");
            }
            self.warn_at = warn_at.filter(|at| now < *at).or(Some(after(now, WARNING_INTERVAL)));
        }
        result
    }

    fn commit_changes(&mut self, consumer: &Consumer) -> KafkaResult<()> {
        let mut commits = self.changes(consumer);
        commits.sort_by_key(|commit| commit.metadata.len());
        // librdkafka reports an error only if all partitions fail. So metadata of a new length goes alone.
        if let Some(longest) = commits.pop_if(|commit| commit.metadata.len() > self.accepted) {
            let length = longest.metadata.len();
            match send(consumer, vec![longest]) {
                Err(KafkaError::ConsumerCommit(Code::OffsetMetadataTooLarge)) => {
                    self.shorten(length);
                    return self.commit_changes(consumer);
                }
                sent => sent?,
            }
            self.accepted = length;
        }
        if commits.is_empty() { Ok(()) } else { send(consumer, commits) }
    }

    fn changes(&self, consumer: &Consumer) -> Vec<Commit> {
        let mut assignment = consumer.context().inner.shared.assignment();
        let changed = assignment.partitions.values_mut().filter(|partition| !partition.is_committed());
        let commits = changed.map(|partition| {
            partition.committed = None;
            let (ownership, checkpoint) = (Arc::clone(&partition.ownership), partition.checkpoint.clone());
            Commit { ownership, metadata: checkpoint.write(self.limit), checkpoint }
        });
        commits.collect()
    }

    fn shorten(&mut self, refused: usize) {
        if self.limit == LONGEST_TEXT {
            let text = "a restart may repeat finished records; set `offset.metadata.max.bytes` of the brokers to 4096";
            tracing::warn!(target: LOG, "{}", Escaped(&text));
        }
        self.limit = self.accepted.midpoint(refused);
    }
}

fn send(consumer: &Consumer, commits: Vec<Commit>) -> KafkaResult<()> {
    let (shared, mut list) = (&consumer.context().inner.shared, TopicPartitionList::new());
    for commit in &commits {
        let mut element = list.add_partition(&shared.topic.name, commit.ownership.partition);
        element.set_offset(Offset::Offset(commit.checkpoint.offset()))?;
        if !commit.metadata.is_empty() {
            element.set_metadata(&commit.metadata);
        }
    }
    if is_lost(consumer) {
        return Err(KafkaError::ConsumerCommit(Code::AssignmentLost));
    }
    consumer.commit(&list, CommitMode::Sync)?;
    let mut assignment = shared.assignment();
    for Commit { ownership, checkpoint, .. } in commits {
        let partition = assignment.partitions.get_mut(&ownership.partition);
        if let Some(partition) = partition.filter(|partition| Arc::ptr_eq(&partition.ownership, &ownership)) {
            partition.committed = Some(checkpoint);
        }
    }
    Ok(())
}
