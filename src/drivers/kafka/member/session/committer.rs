//! The thread that commits the progress of a group member, at intervals and on request.
//!
//! Each consumed topic (a [`Feed`]) has a [`Checkpoint`] for each partition. A commit sends those that have changed. A
//! "renewal" sends the unchanged ones, too, so that the broker does not expire them.
//!
//! Kafka accepts a commit for the partition of another member, and one that goes back. So one lock covers reading the
//! checkpoints and committing them, and a rebalance takes that lock before it gives a partition away.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::{Duration, Instant};

use rdkafka::consumer::Consumer as _;
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{Offset, TopicPartitionList};

use super::{Consumer, Group};
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::kafka::LOG;
use crate::drivers::kafka::checkpoint::{Checkpoint, MAX_METADATA_LEN};
use crate::drivers::kafka::clients::Inspector;
use crate::drivers::kafka::errors::Request;
use crate::drivers::kafka::feed::{Feed, Ownership};
use crate::drivers::kafka::native::commits::write_as_member;
use crate::drivers::kafka::options::RENEWAL_INTERVAL;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

/// The time between warnings while commits fail. They do so in each rebalance, so the first failure gets none.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// Commits at intervals and on request, until the member `has_ended`.
pub(super) fn run(consumer: &Consumer, has_ended: impl Fn() -> bool) {
    let (group, options) = (&consumer.context().inner, &consumer.context().cluster.options);
    let mut renew_at = after(SystemClock.now(), RENEWAL_INTERVAL);
    loop {
        let waiters = group.shared.commits.next(options.commit_interval);
        if has_ended() {
            // The next consumer of the member serves them, and until then their timeouts apply.
            return group.shared.commits.waiters.lock().extend(waiters);
        }
        let (mut committer, feeds) = (group.committer.lock(), group.shared.feeds());
        if renew_at <= SystemClock.now() {
            renew_at = after(SystemClock.now(), RENEWAL_INTERVAL);
            for feed in feeds.iter().filter(|feed| !feed.is_closed()) {
                feed.assignment()
                    .partitions
                    .values_mut()
                    .for_each(|partition| partition.needs_renewal = true);
            }
        }
        let result = committer.commit(consumer, &feeds);
        // Only a reply ends the silence of the coordinator. A commit without offsets would send nothing, and seem to
        // succeed.
        if result.as_ref().is_err_and(is_unanswered) {
            renew_at = SystemClock.now();
        }
        for waiter in waiters {
            drop(waiter.send(result.clone())); // the caller may have given up
        }
    }
}

/// The state that lasts from one commit to the next. It lives in the lock that the top of this file describes.
pub(super) struct Committer {
    /// The longest metadata to send, and the longest that the broker has accepted.
    limit: usize,
    accepted: usize,
    /// The time from which a failed commit is logged as a warning.
    warn_at: Option<Instant>,
}

/// A snapshot of a checkpoint that is being committed.
struct Change<'a> {
    feed: &'a Feed,
    ownership: Arc<Ownership>,
    checkpoint: Checkpoint,
}

impl Committer {
    pub(super) fn new() -> Self {
        Self { limit: MAX_METADATA_LEN, accepted: 0, warn_at: None }
    }

    /// Commits the partitions that have changed. Blocks, and can do so until a coordinator that has died is replaced.
    pub(super) fn commit(&mut self, consumer: &Consumer, feeds: &[Arc<Feed>]) -> Result<()> {
        let group @ Group { shared, .. } = &consumer.context().inner;
        identify_before_renewal(group, feeds);
        shared.commits.pending_since.lock().get_or_insert(SystemClock.now());
        let result = self.commit_changes(consumer, feeds);
        if !result.as_ref().is_err_and(is_unanswered) {
            *shared.commits.pending_since.lock() = None;
        }
        *shared.commits.failure.lock() = result.clone().err();
        let (now, warn_at) = (SystemClock.now(), self.warn_at.take());
        if let Err(error) = &result {
            let (group, error) = (&shared.first.group, Chain(error));
            if warn_at.is_some_and(|at| at <= now) {
                tracing::warn!(
                    target: LOG, group, error = %Escaped(&error),
                    "failed to commit offsets, so a restart would redeliver finished records; retrying"
                );
            } else {
                tracing::debug!(target: LOG, group, error = %Escaped(&error), "cannot commit; trying again");
            }
            self.warn_at = warn_at.filter(|at| now < *at).or(Some(after(now, WARNING_INTERVAL)));
        }
        result
    }

    /// Sends one request for all feeds. If a topic may be the cause of an error, each gets its own.
    fn commit_changes(&mut self, consumer: &Consumer, feeds: &[Arc<Feed>]) -> Result<()> {
        let mut changes: Vec<_> = feeds.iter().flat_map(|feed| changes(feed)).collect();
        let Some(first) = changes.first().map(|change| change.feed) else { return Ok(()) };
        match self.send_all(consumer, &changes) {
            Err(error) if is_about_topic(&error) => {}
            sent => return sent.map_err(|error| Request::read("commit", &first.topic).failed(error)),
        }
        let mut result = Ok(());
        while let Some(feed) = changes.first().map(|change| change.feed) {
            let own: Vec<_> = changes.extract_if(.., |change| std::ptr::eq(change.feed, feed)).collect();
            result = result.and(self.send_all(consumer, &own).map_err(|error| fail(feed, error)));
        }
        result
    }

    /// Sends a commit. Repeats it with shorter metadata while the broker refuses that as too large.
    fn send_all(&mut self, consumer: &Consumer, changes: &[Change<'_>]) -> KafkaResult<()> {
        loop {
            let texts: Vec<_> = changes.iter().map(|change| change.checkpoint.write(self.limit)).collect();
            let longest = texts.iter().map(String::len).max().unwrap_or(0);
            match send(consumer, changes, &texts) {
                Err(KafkaError::ConsumerCommit(Code::OffsetMetadataTooLarge)) if longest > 0 => {
                    self.shorten(longest)
                }
                sent => return sent.inspect(|()| self.accepted = self.accepted.max(longest)),
            }
        }
    }

    /// Lowers the limit to halfway between the longest accepted length and the `refused` one.
    fn shorten(&mut self, refused: usize) {
        if self.limit == MAX_METADATA_LEN {
            let text = "the broker rejected the commit metadata as too large, so a restart may redeliver \
                finished records; set `offset.metadata.max.bytes` to 4096 on the brokers";
            tracing::warn!(target: LOG, "{}", Escaped(&text));
        }
        // Another coordinator can have a lower limit.
        self.accepted = if self.accepted < refused { self.accepted } else { 0 };
        self.limit = self.accepted.midpoint(refused);
    }
}

/// Keeps a renewal or a last commit from writing old offsets to a topic that has been created again.
///
/// The fetcher notices a new topic, too, but later, and not while its partitions are paused.
fn identify_before_renewal(group: &Group, feeds: &[Arc<Feed>]) {
    let is_due = |feed: &&Feed| {
        feed.assignment().partitions.values().any(|each| each.needs_renewal && each.needs_commit())
    };
    let due: Vec<_> = feeds.iter().map(|feed| &**feed).filter(is_due).collect();
    // A silent broker must not cost the commit, because a new topic is far less likely.
    if let Err(error) = Inspector::new(&group.clients, "commit", &group.stop).identify(&due) {
        tracing::debug!(target: LOG, error = %Escaped(Chain(&error)), "cannot compare the ids of the topics");
    }
}

/// Takes a snapshot of the partitions that need a commit. A changed one counts as uncommitted until the reply.
fn changes(feed: &Feed) -> Vec<Change<'_>> {
    let mut assignment = feed.assignment();
    let changed = assignment.partitions.values_mut().filter(|partition| partition.needs_commit());
    let changes = changed.map(|partition| {
        partition.committed.take_if(|committed| *committed != partition.checkpoint);
        // A renewal that is refused waits for the next one.
        (partition.last_sent_offset, partition.needs_renewal) = (partition.checkpoint.offset(), false);
        Change { feed, ownership: Arc::clone(&partition.ownership), checkpoint: partition.checkpoint.clone() }
    });
    changes.collect()
}

/// Sends a commit. If any partition fails, librdkafka reports that error for all.
fn send(consumer: &Consumer, changes: &[Change<'_>], metadata: &[String]) -> KafkaResult<()> {
    let mut list = TopicPartitionList::with_capacity(changes.len());
    for (Change { feed, ownership, checkpoint }, text) in changes.iter().zip(metadata) {
        let mut element = list.add_partition(&feed.topic.name, ownership.partition);
        element.set_offset(Offset::Offset(checkpoint.offset()))?;
        if !text.is_empty() {
            element.set_metadata(text);
        }
    }
    if consumer.assignment_lost() {
        return Err(KafkaError::ConsumerCommit(Code::AssignmentLost));
    }
    write_as_member(consumer.client(), &list)?;
    for Change { feed, ownership, checkpoint } in changes {
        let mut assignment = feed.assignment();
        let partition = assignment.partitions.get_mut(&ownership.partition);
        if let Some(partition) = partition.filter(|partition| Arc::ptr_eq(&partition.ownership, ownership)) {
            partition.committed = Some(checkpoint.clone());
        }
    }
    Ok(())
}

fn is_unanswered(error: &Error) -> bool {
    matches!(error.kind(), ErrorKind::Timeout | ErrorKind::Disconnected)
}

fn is_about_topic(error: &KafkaError) -> bool {
    let codes = [Code::TopicAuthorizationFailed, Code::UnknownTopicOrPartition, Code::UnknownTopicId];
    error.rdkafka_error_code().is_some_and(|code| codes.contains(&code))
}

/// Maps the error for one topic, and notes in its feed if the topic is missing or needs a check.
fn fail(feed: &Feed, cause: KafkaError) -> Error {
    let is_about_topic = is_about_topic(&cause);
    let error = Request::read("commit", &feed.topic).failed(cause);
    if error.kind() == ErrorKind::NotFound {
        feed.fail(error.clone());
    } else if is_about_topic {
        feed.needs_check.store(true, SeqCst);
    }
    error
}
