//! The librdkafka clients that all sources and tools of a `Broker` share, and the requests about topics, offsets and
//! groups.
//!
//! Hosted clusters limit connections and logins, so each client serves many topics. [`Clients`] owns them. Async code
//! calls [`Clients::inspect`], which runs a task on a thread of its own, and gives it an [`Inspector`] for its blocking
//! requests.
//!
//! The clients that join groups and fetch for sources are one layer up, in `consumers`, which also explains the feeds and
//! the watcher. A "checkpoint" is a group's commit in one partition, with the later offsets that it has finished.

use std::collections::{BTreeMap, HashSet};
use std::ops::Range;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rdkafka::consumer::{BaseConsumer, Consumer, ConsumerContext};
use rdkafka::error::{KafkaError, KafkaResult, RDKafkaErrorCode as Code};
use rdkafka::{Offset, TopicPartitionList};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::LOG;
use super::admin::{Admin, Replicas};
use super::cached::{Borrowed, Cached, LINGER};
use super::checkpoint::{Checkpoint, MAX_METADATA_LEN};
use super::connection::{Change, Cluster, Context, partitions, retry_request};
use super::copies::Copies;
use super::errors::Request;
use super::feed::Feed;
use super::names::{ByPartition, Role, Topic, marker_of};
use super::native::commits::{self, Commit, Replies};
use super::native::{Deadline, topic_ids};
use super::options::Start;
use super::publisher::{Client, Producer};
use super::threads::TICK;
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Chain, ErrorKind, Escaped, Result};

/// The time after which a task no longer waits for the one that has the shared consumer, and creates its own.
pub(super) const TURN_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout of a request that is not repeated, and the shortest one of a request about a group.
const SINGLE_TRY_TIMEOUT: Duration = Duration::from_secs(4);

/// The timeout for the ids of topics. A commit waits for them.
const TOPIC_ID_TIMEOUT: Duration = Duration::from_secs(1);

/// The shared clients. Each connects at its first use, and all but the two producers end when they are no longer used.
pub(super) struct Clients {
    pub(super) cluster: Arc<Cluster>,
    /// The producer for new messages.
    pub(super) publisher: Producer,
    /// The producer for retries and dead letters.
    pub(super) copies: Copies,
    /// The client behind [`Inspector`].
    inspector: Cached<StandaloneConsumer>,
    /// The producer that checks permissions.
    pub(super) prober: Cached<Client>,
    pub(super) readers: Readers,
    pub(super) keyed: KeyedTopics,
    /// The admin client, and the task that keeps it alive for [`LINGER`] after its creation.
    admin: tokio::sync::Mutex<(Weak<Admin>, Option<AbortOnDropHandle<()>>)>,
}

impl Clients {
    pub(super) fn new(cluster: &Arc<Cluster>) -> Arc<Self> {
        let options = &cluster.options;
        Arc::new(Self {
            cluster: Arc::clone(cluster),
            publisher: Producer::new(cluster, "publish", options.publish_timeout, options.publisher()),
            copies: Copies::new(cluster),
            inspector: Cached::default(),
            prober: Cached::default(),
            readers: Readers::default(),
            keyed: KeyedTopics::default(),
            admin: tokio::sync::Mutex::default(),
        })
    }

    /// Runs a task that blocks on its own thread.
    pub(super) async fn inspect<T: Send + 'static>(
        self: &Arc<Self>,
        operation: &'static str,
        task: impl FnOnce(Inspector<'_>) -> Result<T> + Send + 'static,
    ) -> Result<T> {
        let clients = Arc::clone(self);
        self.cluster.threads.call(move |stop| task(Inspector::new(&clients, operation, stop))).await
    }

    /// Returns true if the topic is known to be a keyed queue.
    ///
    /// A second, empty topic marks a keyed queue, so that each process that reads it keeps the order. Finding that
    /// marker needs only `Describe`, and it neither expires nor belongs to a group. Kafka accepts no custom settings on
    /// a topic, and deletes the commits of an idle group.
    pub(super) async fn is_keyed(&self, topic: &str) -> Result<bool> {
        if self.keyed.0.lock().contains(topic) {
            return Ok(true);
        }
        let marker = marker_of(topic);
        match self.publisher.look_up(&marker, Role::Main).await {
            Ok(_) => Ok(true),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            // Kafka refuses whether or not the marker exists, and most topics have none.
            Err(error) if error.kind() == ErrorKind::Refused => {
                tracing::info!(
                    target: LOG, topic, marker,
                    "the topic is treated as a plain queue; if it is a keyed one, grant `Describe` on its marker topic"
                );
                Ok(false)
            }
            Err(error) => Err(error),
        }
    }

    /// Counts the replicas of a topic. Returns `None` if the cluster does not reply at the first try. The callers can
    /// do without the result.
    pub(super) async fn replicas(self: &Arc<Self>, topic: &Topic) -> Option<Replicas> {
        let asked = topic.clone();
        let found = self.inspect("read replicas", move |inspector| inspector.once().replicas(&asked)).await;
        found
            .inspect_err(|error| {
                tracing::debug!(target: LOG, topic = topic.name, error = %Escaped(Chain(error)), "cannot count the replicas");
            })
            .ok()
    }

    pub(super) async fn admin(&self) -> Result<Arc<Admin>> {
        let mut cached = self.admin.lock().await;
        if let Some(admin) = cached.0.upgrade() {
            return Ok(admin);
        }
        let admin = Arc::new(Admin::open(&self.cluster).await?);
        let kept = Arc::clone(&admin);
        let keeping = tokio::spawn(async move {
            SystemClock.sleep(LINGER).await;
            drop(kept);
        });
        *cached = (Arc::downgrade(&admin), Some(AbortOnDropHandle::new(keeping)));
        Ok(admin)
    }

    pub(super) async fn close(&self) {
        self.publisher.close();
        self.copies.producer.close();
        if let Ok(mut admin) = self.admin.try_lock() {
            admin.1 = None;
        }
        self.cluster.threads.close().await;
    }
}

/// The consumer with which `browse` reads records. It has one assignment, so tasks take turns.
#[derive(Default)]
pub(super) struct Readers {
    /// Use this only while holding a [`Turn`].
    pub(super) shared: Cached<StandaloneConsumer>,
    taken_at: Mutex<Option<Instant>>,
}

/// The exclusive right to use the shared consumer, until this is dropped.
pub(super) struct Turn<'a>(&'a Readers);

impl Readers {
    /// Blocks until the consumer is free. Returns `None` if another task has had it for [`TURN_TIMEOUT`].
    pub(super) fn wait_for_turn(&self) -> Option<Turn<'_>> {
        loop {
            let (mut taken_at, now) = (self.taken_at.lock(), SystemClock.now());
            match *taken_at {
                Some(since) if after(since, TURN_TIMEOUT) <= now => return None,
                Some(_) => drop(taken_at),
                None => {
                    *taken_at = Some(now);
                    return Some(Turn(self));
                }
            }
            std::thread::park_timeout(TICK / 50);
        }
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        *self.0.taken_at.lock() = None;
    }
}

/// The topics for which this program has called `create_keyed_queue`. Its user may be unable to create or see their markers.
#[derive(Default)]
pub(super) struct KeyedTopics(Mutex<HashSet<String>>);

impl KeyedTopics {
    pub(super) fn insert(&self, topic: &str) {
        self.0.lock().insert(topic.into());
    }

    pub(super) fn remove(&self, topic: &str) {
        self.0.lock().remove(topic);
    }
}

/// A consumer that joins no group.
pub(super) type StandaloneConsumer = BaseConsumer<Context<()>>;

impl ConsumerContext for Context<()> {}

/// The group's checkpoint in each partition, and the offsets that the partition's log has.
pub(super) type Progress = ByPartition<(Checkpoint, Range<i64>)>;

/// The offsets of all partitions of a topic. Compaction and transactions leave some without a record.
#[derive(Clone, Copy)]
pub(super) struct Offsets {
    /// The lag of the group.
    pub(super) unfinished: u64,
    /// The sum of the log end offsets.
    pub(super) written: u64,
    /// A measure of the group's progress. It changes with each commit, but not while retention deletes unread records.
    pub(super) position: u64,
}

/// Sends the requests of one task through the shared client. Each call blocks.
///
/// A request is retried while the cluster elects leaders, unless the task has chosen [`once`](Self::once).
#[derive(Clone, Copy)]
pub(super) struct Inspector<'a> {
    pub(super) clients: &'a Clients,
    pub(super) operation: &'static str,
    pub(super) stop: &'a CancellationToken,
    repeats: bool,
}

impl<'a> Inspector<'a> {
    pub(super) fn new(clients: &'a Clients, operation: &'static str, stop: &'a CancellationToken) -> Self {
        Self { clients, operation, stop, repeats: true }
    }

    /// Turns off retries, for a thread that serves many topics and returns to this one later.
    pub(super) fn once(self) -> Self {
        Self { repeats: false, ..self }
    }

    pub(super) fn partitions(&self, topic: &Topic) -> Result<Vec<i32>> {
        let request = Request::read(self.operation, topic);
        Ok((0..self.ask(topic, |client, timeout| partitions(client.client(), request, timeout))?).collect())
    }

    fn replicas(&self, topic: &Topic) -> Result<Replicas> {
        self.ask_about(topic, |client, timeout| {
            let metadata = client.fetch_metadata(Some(&topic.name), timeout)?;
            let partitions = metadata.topics().iter().flat_map(|topic| topic.partitions());
            let count = partitions.map(|partition| partition.replicas().len()).min();
            let count = count.ok_or(KafkaError::MetadataFetch(Code::LeaderNotAvailable))?;
            Ok(Replicas { count, brokers: metadata.brokers().len() })
        })
    }

    /// Returns the partitions that have a leader, and true if all do.
    pub(super) fn partitions_with_leader(&self, topic: &Topic) -> Result<(Vec<i32>, bool)> {
        self.ask_about(topic, |client, timeout| {
            let metadata = client.fetch_metadata(Some(&topic.name), timeout)?;
            let found =
                metadata.topics().first().ok_or(KafkaError::MetadataFetch(Code::LeaderNotAvailable))?;
            found.error().map_or(Ok(()), |error| Err(KafkaError::MetadataFetch(error.into())))?;
            let led = found.partitions().iter().filter(|partition| partition.leader() >= 0);
            let led: Vec<_> = led.map(|partition| partition.id()).collect();
            let is_whole = led.len() == found.partitions().len() && !led.is_empty();
            Ok((led, is_whole))
        })
    }

    /// Passes each [`Feed`] the current id of its topic, so that it notices a recreated one. The topics must differ.
    pub(super) fn identify(&self, feeds: &[&Feed]) -> Result<()> {
        let Some(first) = feeds.first() else { return Ok(()) };
        let names: Vec<_> = feeds.iter().map(|feed| &*feed.topic.name).collect();
        let ids = self
            .once()
            .ask_about(&first.topic, |client, _| topic_ids(client.client(), &names, TOPIC_ID_TIMEOUT))?;
        for feed in feeds {
            let found = ids.get(&feed.topic.name).cloned();
            match found.map(|id| id.map_err(|error| Request::read(self.operation, &feed.topic).failed(error)))
            {
                Some(Ok(id)) => feed.identify(id),
                // A commit could reach the next topic with this name.
                Some(Err(error))
                    if error.kind() == ErrorKind::NotFound
                        && !self.clients.cluster.is_recent(&feed.topic.name, Change::Created) =>
                {
                    feed.fail(error)
                }
                // A broker can be late to learn of a topic. The watcher finds any other cause.
                _ => feed.needs_check.store(true, SeqCst),
            }
        }
        Ok(())
    }

    /// Returns the first offsets of partitions, or those after their last records, also behind an open transaction.
    pub(super) fn bounds(&self, topic: &Topic, partitions: &[i32], side: Start) -> Result<ByPartition<i64>> {
        self.ask_about(topic, |client, timeout| bounds(client, topic, partitions, side, timeout))
    }

    /// Returns the offsets after the last records of several topics, with one request to each broker.
    pub(super) fn ends(&self, topics: &[(&Topic, &[i32])]) -> Result<BTreeMap<String, ByPartition<i64>>> {
        let Some((first, _)) = topics.first() else { return Ok(BTreeMap::new()) };
        let mut all: Vec<_> =
            topics.iter().flat_map(|(topic, ids)| ids.iter().map(|id| (&*topic.name, *id))).collect();
        all.sort_unstable();
        all.dedup();
        self.ask_about(first, |client, timeout| bounds_of_topics(client, &all, Start::Latest, timeout))
    }

    /// Returns the offsets that the log of each partition has now.
    pub(super) fn stored(&self, topic: &Topic, partitions: &[i32]) -> Result<ByPartition<Range<i64>>> {
        let starts = self.bounds(topic, partitions, Start::Earliest)?.into_iter();
        let sides = starts.zip(self.bounds(topic, partitions, Start::Latest)?.into_values());
        Ok(sides.map(|((partition, start), end)| (partition, start..end)).collect())
    }

    /// Returns the commits that the group of `topic` has now.
    pub(super) fn commits(&self, topic: &Topic, partitions: &[i32]) -> Result<ByPartition<Checkpoint>> {
        let none = |partition: &i32| to_commit(topic, *partition, -1, String::new());
        let asked: Vec<_> = partitions.iter().map(none).collect();
        let found = self.ask_group(topic, &asked, commits::read)?.into_iter();
        let found = found.filter(|commit| commit.offset >= 0);
        Ok(found
            .map(|commit| (commit.partition, Checkpoint::read(commit.offset, &commit.metadata)))
            .collect())
    }

    /// Returns the commits of the group. For retries, the [backup](Topic::backup) replaces those that have expired.
    pub(super) fn checkpoints(&self, topic: &Topic, partitions: &[i32]) -> Result<ByPartition<Checkpoint>> {
        let mut checkpoints = self.commits(topic, partitions)?;
        if topic.role == Role::Retries {
            match self.commits(&topic.backup(), &without(partitions, &checkpoints)) {
                // Sources that may not use the backup stay in the group.
                Err(error) if error.kind() == ErrorKind::Refused => {}
                backup => checkpoints.extend(backup?),
            }
        }
        Ok(checkpoints)
    }

    /// Commits for a group without joining it. Does nothing if the group has members, because they commit.
    pub(super) fn commit(&self, topic: &Topic, checkpoints: &ByPartition<Checkpoint>) -> Result<()> {
        let commit = |(id, done): (&i32, &Checkpoint)| {
            to_commit(topic, *id, done.offset(), done.write(MAX_METADATA_LEN))
        };
        self.write(topic, &Vec::from_iter(checkpoints.iter().map(commit)), |code| {
            code == Code::UnknownMemberId
        })
    }

    /// Returns an error unless the user has `Read` on the group, and on the topic.
    ///
    /// Commits for a partition that does not exist. Kafka checks both permissions first, and stores nothing.
    pub(super) fn check_reading(&self, topic: &Topic) -> Result<()> {
        let shows_nothing_missing = |code| {
            use Code::{
                CoordinatorLoadInProgress, CoordinatorNotAvailable, GroupAuthorizationFailed, NotCoordinator,
                TopicAuthorizationFailed,
            };
            let is_refusal = matches!(code, GroupAuthorizationFailed | TopicAuthorizationFailed);
            !is_refusal
                && !matches!(code, NotCoordinator | CoordinatorNotAvailable | CoordinatorLoadInProgress)
        };
        self.write(topic, &[to_commit(topic, i32::MAX, 0, String::new())], shows_nothing_missing)
    }

    /// Returns the progress of the group in a topic with commits.
    pub(super) fn progress(&self, topic: &Topic) -> Result<Progress> {
        let partitions = self.partitions(topic)?;
        let stored = self.stored(topic, &partitions)?;
        let mut checkpoints = match topic.role == Role::Retries && stored.values().all(Range::is_empty) {
            true => ByPartition::new(),
            false => self.checkpoints(topic, &partitions)?,
        };
        // A source reads a partition from its start if the commit is beyond its end. That end may have moved meanwhile.
        let is_beyond = |id: &i32| {
            checkpoints.get(id).zip(stored.get(id)).is_some_and(|(done, all)| done.offset() > all.end)
        };
        for (id, end) in
            self.bounds(topic, &Vec::from_iter(partitions.iter().copied().filter(is_beyond)), Start::Latest)?
        {
            checkpoints.entry(id).and_modify(|done| {
                *done = if done.offset() > end { Checkpoint::at(0) } else { done.clone() }
            });
        }
        let skips = self.clients.cluster.options.skips_uncommitted(topic, !checkpoints.is_empty());
        let with_checkpoint = |(id, all): (i32, Range<i64>)| {
            let start = if skips { all.end } else { all.start };
            (id, (checkpoints.remove(&id).unwrap_or(Checkpoint::at(start)), all))
        };
        Ok(stored.into_iter().map(with_checkpoint).collect())
    }

    pub(super) fn count(&self, topic: &Topic) -> Result<Offsets> {
        let progress = self.progress(topic)?;
        let positions = progress.values().map(|(checkpoint, stored)| {
            let finished = stored.end.unsigned_abs() - checkpoint.unfinished_in(&(0..stored.end));
            // Without a commit, the checkpoint moves with the start.
            if finished == stored.start.unsigned_abs() { 0 } else { finished }
        });
        Ok(Offsets {
            position: positions.sum(),
            unfinished: progress.values().map(|(checkpoint, stored)| checkpoint.unfinished_in(stored)).sum(),
            written: progress.values().map(|(_, stored)| stored.end.unsigned_abs()).sum(),
        })
    }

    /// Commits without joining the group. Ignores the partitions whose error code `is_harmless`.
    fn write(&self, topic: &Topic, all: &[Commit], is_harmless: fn(Code) -> bool) -> Result<()> {
        let written = self.ask_group(topic, all, |client, group, all, deadline| {
            let mut replies = commits::write(client, group, all, deadline)?;
            let is_failure = |error: &KafkaError| !error.rdkafka_error_code().is_some_and(is_harmless);
            replies.retain(|(_, result)| result.as_ref().is_err_and(is_failure));
            Ok(replies)
        });
        written.map(drop)
    }

    /// Reads or writes commits at the coordinator of the topic's group. The error of any partition fails the call.
    fn ask_group(
        &self,
        topic: &Topic,
        all: &[Commit],
        send: impl Fn(&Borrowed<'_, StandaloneConsumer>, &str, &[Commit], Deadline<'_>) -> KafkaResult<Replies>,
    ) -> Result<Vec<Commit>> {
        if all.is_empty() {
            return Ok(Vec::new());
        }
        self.ask_about(topic, |client, timeout| {
            let deadline =
                Deadline { end: after(SystemClock.now(), timeout.max(SINGLE_TRY_TIMEOUT)), stop: self.stop };
            let replies = send(client, &topic.group, all, deadline).and_then(|replies| {
                replies.into_iter().map(|(commit, result)| result.map(|()| commit)).collect()
            });
            // A client never forgets a coordinator that is up, even if it has moved or is silent.
            let code = replies.as_ref().err().and_then(KafkaError::rdkafka_error_code);
            if matches!(code, Some(Code::NotCoordinator | Code::OperationTimedOut)) {
                client.discard();
            }
            replies
        })
    }

    fn ask_about<T>(
        &self,
        topic: &Topic,
        send: impl Fn(&Borrowed<'_, StandaloneConsumer>, Duration) -> KafkaResult<T>,
    ) -> Result<T> {
        let (cluster, request) = (&self.clients.cluster, Request::read(self.operation, topic));
        self.ask(topic, |client, timeout| {
            send(client, timeout).map_err(|error| cluster.failed(request, error))
        })
    }

    /// Runs a request with the shared client. `send` gets the timeout for one try.
    pub(super) fn ask<T>(
        &self,
        topic: &Topic,
        send: impl Fn(&Borrowed<'_, StandaloneConsumer>, Duration) -> Result<T>,
    ) -> Result<T> {
        let Clients { cluster, inspector, .. } = self.clients;
        let try_once = |timeout| {
            let create = || cluster.client(cluster.options.inspector(topic), ());
            // The callbacks run in a poll, and report its errors.
            let client = inspector.get(&cluster.threads, create, |client| drop(client.poll(TICK)))?;
            send(&client, timeout).map_err(|error| match client.context().refusal() {
                Some(refusal) if matches!(error.kind(), ErrorKind::Timeout | ErrorKind::Disconnected) => {
                    // A new client reads the password and the certificates again.
                    client.discard();
                    refusal
                }
                _ => error,
            })
        };
        if self.repeats { retry_request(self.stop, try_once) } else { try_once(SINGLE_TRY_TIMEOUT) }
    }
}

fn to_commit(topic: &Topic, partition: i32, offset: i64, metadata: String) -> Commit {
    Commit { topic: topic.name.clone(), partition, offset, metadata }
}

/// Returns the partitions that have no value.
pub(super) fn without<T>(partitions: &[i32], values: &ByPartition<T>) -> Vec<i32> {
    partitions.iter().copied().filter(|id| !values.contains_key(id)).collect()
}

/// Returns a list for librdkafka. Keep it in a small scope, because a consumer cannot end while a list refers to it.
pub(super) fn list(topic: &Topic, offsets: impl IntoIterator<Item = (i32, Offset)>) -> TopicPartitionList {
    offsets.into_iter().map(|(partition, offset)| (topic.name.clone(), partition, offset)).collect()
}

/// Returns the first offsets of partitions, or those after the last records that this consumer may read.
pub(super) fn bounds<C: ConsumerContext>(
    consumer: &BaseConsumer<C>,
    topic: &Topic,
    partitions: &[i32],
    side: Start,
    timeout: Duration,
) -> KafkaResult<ByPartition<i64>> {
    let all: Vec<_> = partitions.iter().map(|id| (&*topic.name, *id)).collect();
    Ok(bounds_of_topics(consumer, &all, side, timeout)?.remove(&topic.name).unwrap_or_default())
}

fn bounds_of_topics<C: ConsumerContext>(
    consumer: &BaseConsumer<C>,
    partitions: &[(&str, i32)],
    side: Start,
    timeout: Duration,
) -> KafkaResult<BTreeMap<String, ByPartition<i64>>> {
    let mut bounds = BTreeMap::<_, ByPartition<_>>::new();
    if partitions.is_empty() {
        return Ok(bounds);
    }
    let side = if side == Start::Earliest { Offset::Beginning } else { Offset::End };
    let asked = partitions.iter().map(|(topic, id)| ((*topic).to_owned(), *id, side)).collect();
    let found = match consumer.offsets_for_times(asked, timeout) {
        Err(error) if error.rdkafka_error_code() == Some(Code::UnknownPartition) => {
            return Err(why_no_leader(consumer, partitions, timeout));
        }
        found => found?,
    };
    for bound in found.elements() {
        let Offset::Offset(offset @ 0..) = bound.error().map(|()| bound.offset())? else {
            return Err(KafkaError::OffsetFetch(Code::OffsetNotAvailable));
        };
        bounds.entry(bound.topic().to_owned()).or_default().insert(bound.partition(), offset);
    }
    Ok(bounds)
}

/// Asks a broker whether partitions are missing, or only have no leader.
///
/// librdkafka reports them as unknown whenever its cache has a leader for none, and does not refresh the cache. This
/// request does.
fn why_no_leader<C: ConsumerContext>(
    consumer: &BaseConsumer<C>,
    partitions: &[(&str, i32)],
    timeout: Duration,
) -> KafkaError {
    let check = |asked: &[(&str, i32)]| {
        let metadata = consumer.fetch_metadata(asked.first().map(|(topic, _)| *topic), timeout)?;
        for topic in metadata.topics() {
            topic.error().map_or(Ok(()), |error| Err(KafkaError::MetadataFetch(error.into())))?;
            if asked.iter().any(|(_, id)| topic.partitions().iter().all(|found| found.id() != *id)) {
                return Err(KafkaError::MetadataFetch(Code::UnknownPartition));
            }
        }
        Ok(())
    };
    let checked = partitions.chunk_by(|one, next| one.0 == next.0).try_for_each(check);
    checked.err().unwrap_or(KafkaError::MetadataFetch(Code::LeaderNotAvailable))
}

#[test]
fn a_partition_without_a_leader_is_not_missing_and_its_next_leader_is_found() {
    let cluster = rdkafka::mocking::MockCluster::new(1).unwrap();
    cluster.create_topic("orders", 1, 1).unwrap();
    cluster.partition_leader("orders", 0, None).unwrap();
    let consumer: BaseConsumer =
        rdkafka::ClientConfig::new().set("bootstrap.servers", cluster.bootstrap_servers()).create().unwrap();
    let end_of = |partition| {
        let ends =
            bounds_of_topics(&consumer, &[("orders", partition)], Start::Latest, Duration::from_mins(1));
        ends.map(|ends| ends["orders"][&partition]).map_err(|error| error.rdkafka_error_code())
    };
    assert_eq!(end_of(0), Err(Some(Code::LeaderNotAvailable)));
    assert_eq!(end_of(1), Err(Some(Code::UnknownPartition)));

    cluster.partition_leader("orders", 0, Some(1)).unwrap();
    assert_eq!(end_of(0).or_else(|_| end_of(0)), Ok(0), "the first call refreshes the cache");
}
