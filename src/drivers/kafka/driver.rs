//! Implements [`Driver`]: fetches and settles for the queues of one source, and words the warnings about them.
//!
//! A source reads one queue, a list, or a pattern ([`SourceQueues`]). Each [`SourceQueue`] has a main topic and a retry
//! topic. Background threads (see `consumers`) fill a [`Feed`] with the records of each topic, and commit its progress.
//! So a fetch takes records from memory, and an ack only changes memory until the next commit.
//!
//! A "member" is the client that joins the consumer group for a topic. A partition's "share" is the part of the prefetch
//! that its records may fill (see `Shares`).

use std::collections::BTreeSet;
use std::iter::{empty, once, repeat_n};
use std::mem::take;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use futures::{StreamExt, TryStreamExt, stream};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::LOG;
use super::checks::{RetryPermissions, check_retries, inspect, is_missing};
use super::clients::{Inspector, without};
use super::consumers::{Consumers, RetryConsumer, TopicConsumer};
use super::destinations::Destinations;
use super::feed::{Budget, Corruption, Feed, Partition, Shares, Token};
use super::message::Record;
use super::names::{Role, Selection, Topic, Topics};
use super::threads::TICK;
use crate::clock::{Clock, LONGEST_WAIT, SystemClock, after, within};
use crate::engine::{Action, Check, Credit, Driver, Fetch, Findings, RetryStore, SourceFacts, WaitingRetry};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;
use crate::source::{Capabilities, Destination, KeyFacts, PartitionLimits, SourceOptions};

/// The time without a record after which a stopped partition counts as a stall of the source.
const STALL_AFTER: Duration = Duration::from_secs(20);

/// The longest time between two fetches. The feeds announce their records, so this finds only a thread that has ended.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// The number of queues that are checked at once. Each check needs some threads.
const CONCURRENT_CHECKS: usize = 8;

/// The longest wait for the first commit of a group that starts at the end. Another program may never commit.
const FIRST_COMMIT_TIMEOUT: Duration = Duration::from_secs(10);

const GAPS: &str = "are stalled, because each has about 1,000 records that are not acked yet; check for slow \
     handlers, and for earlier warnings about the retry topic";
const STALLED: &str = "are not delivering their records; check for a partition without a leader, an \
    exceeded quota, or a transaction that a producer has left open";
const DELAYS: &str = "hold too many waiting retries, so newer retries may run late; if this persists, add \
    partitions to that topic";

pub(super) struct KafkaDriver {
    name: String,
    queues: SourceQueues,
    /// The time of the last fetch that has found records.
    fetched_at: Mutex<Instant>,
    /// Decides which topic is asked first, so that none holds up the others.
    turn: AtomicUsize,
    /// The prefetch limits that the partitions must share, if the consumer has asked for that.
    limits: Mutex<Option<PartitionLimits>>,
    /// True if records may wait for room in the share of their partition.
    awaits_room: AtomicBool,
}

impl KafkaDriver {
    pub(super) async fn join(
        consumers: &Arc<Consumers>,
        name: &str,
        options: &SourceOptions,
    ) -> Result<Self> {
        let queues = SourceQueues::open(consumers, name, options).await?;
        Ok(Self {
            name: name.into(),
            queues,
            fetched_at: Mutex::new(SystemClock.now()),
            turn: 0.into(),
            limits: Mutex::default(),
            awaits_room: false.into(),
        })
    }

    /// Divides the prefetch among the partitions for one fetch. Returns `None` if no partition can hold up another.
    fn shares(&self, topic_consumers: &[Arc<TopicConsumer>]) -> Option<Shares> {
        let limits = (*self.limits.lock())?;
        // The partitions of other members count, too, because a rebalance can bring them while the pool is full.
        let feeds = topic_consumers.iter().map(|consumer| &consumer.feed);
        let partitions =
            feeds.clone().map(|feed| feed.partition_count.max(feed.assignment().partitions.len())).sum();
        if partitions < 2 {
            return None;
        }
        // Set before counting, so that no settlement is missed.
        self.awaits_room.store(true, Ordering::SeqCst);
        let mut shares = Shares::new(limits, partitions);
        for feed in feeds {
            feed.assignment().partitions.values().for_each(|partition| shares.count(&partition.ownership));
        }
        Some(shares)
    }

    /// Wakes the engine's wait if a partition has used up its share, because there may be room again.
    fn announce_room(&self) {
        if self.awaits_room.load(Ordering::SeqCst) {
            self.queues.arrived.notify_one();
        }
    }
}

impl Driver for KafkaDriver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        &self.name
    }

    fn dead_letter_destination(&self, message: &Message) -> Destination {
        // Each topic of a list or a pattern has its own dead letters.
        let (queues, record) = (self.queues.all(), message.metadata::<Record>());
        let origin = queues.iter().map(|queue| queue.destinations()).find(|destinations| {
            queues.len() == 1
                || record.is_some_and(|record| *record.topic == *destinations.topics.first().name)
        });
        origin.map_or(Destination::Unknown, |destinations| destinations.of_dead_letters())
    }

    fn facts(&self) -> SourceFacts {
        let capabilities = Capabilities::new().with_retries_overtake(true).with_partitioned(true);
        let keys = KeyFacts { is_left_to_consumer: self.queues.is_keyed, ..KeyFacts::default() };
        SourceFacts {
            poll_interval: POLL_INTERVAL,
            needs_checks: true,
            keys,
            retry_store: RetryStore::Position,
            ..SourceFacts::new("kafka", capabilities)
        }
    }

    async fn fetch(&self, Fetch { max, bytes }: Fetch) -> Result<Vec<(Message, Token)>> {
        let mut budget = Budget { records: max, bytes };
        let mut fetched = Vec::new();
        let mut topic_consumers = self.queues.topic_consumers();
        let mut shares = self.shares(&topic_consumers);
        topic_consumers.retain(|consumer| consumer.feed.has_available());
        let first = self.turn.fetch_add(1, Ordering::Relaxed) % topic_consumers.len().max(1);
        topic_consumers.rotate_left(first);
        let commits: Vec<_> = topic_consumers
            .iter()
            .filter_map(|consumer| consumer.take(&mut budget, shares.as_mut(), &mut fetched))
            .collect();
        if let Some(shares) = shares {
            fetched.iter().for_each(|(message, token)| token.enter_prefetch(message));
            self.awaits_room.store(shares.is_exhausted, Ordering::SeqCst);
        }
        join_all(commits).await;
        if fetched.is_empty() {
            self.queues.health()?;
        } else {
            *self.fetched_at.lock() = SystemClock.now();
        }
        Ok(fetched)
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        // Also if the action fails: a retry that then waits in this process is no part of the prefetch.
        for (token, _) in batch.iter().filter(|(_, action)| !matches!(action, Action::Extend)) {
            token.leave_prefetch();
        }
        self.announce_room();
        // These actions write no record, so they only change memory. The others first store a retry, a dead letter or a
        // deletion, and finish the offset only after that.
        let is_local = |(token, action): &(Token, Action)| {
            matches!(action, Action::Remove | Action::Requeue) && token.role() != Role::DeadLetters
        };
        if batch.iter().all(is_local) {
            return Ok(apply_all(batch));
        }
        let settled = batch.iter().map(|(token, action)| async move {
            token
                .feed()?
                .destinations
                .store(&self.queues.consumers.clients.copies, action, token.dead_letter())
                .await?;
            apply(token, action)
        });
        Ok(join_all(settled).await)
    }

    async fn wait(&self) {
        let due = self.queues.topic_consumers().iter().filter_map(|consumer| consumer.feed.next_due()).min();
        let limit =
            due.map_or(LONGEST_WAIT, |due| due.duration_since(SystemClock.wall()).unwrap_or_default());
        within(&SystemClock, limit, self.queues.arrived.notified()).await;
    }

    async fn check(&self, Check { is_first, .. }: Check) -> Result<Findings> {
        if !is_first {
            self.queues.refresh().await?;
        }
        Ok(findings(&self.queues, after(*self.fetched_at.lock(), STALL_AFTER) <= SystemClock.now()))
    }

    fn note_retry(&self, token: &Token, retry: WaitingRetry) {
        if let Ok(feed) = token.feed() {
            feed.note_retry(token, retry);
        }
    }

    fn noted_retry(&self, token: &Token) -> Option<WaitingRetry> {
        token.retry()
    }

    fn is_lost(&self, token: &Token) -> bool {
        token.is_lost()
    }

    fn set_in_use(&self, token: &Token, in_use: bool) -> bool {
        let is_owned = token.set_in_use(in_use);
        if in_use {
            self.announce_room();
        }
        is_owned
    }

    async fn prefetch(&self, credit: Credit) -> Result<()> {
        *self.limits.lock() = credit.limits.partitions;
        Ok(())
    }

    async fn flush(&self) -> Result<()> {
        join_all(self.queues.topic_consumers().iter().map(|consumer| consumer.flush()))
            .await
            .into_iter()
            .collect()
    }

    async fn close(&self) -> Result<()> {
        self.queues.close().await
    }
}

/// Records an action in the progress of its partition.
fn apply(token: &Token, action: &Action) -> Result<()> {
    match action {
        Action::Remove | Action::Retry { .. } | Action::DeadLetter(_) => token.feed()?.finish(token, empty()),
        Action::Requeue => token.feed()?.requeue(token),
        Action::Extend => Ok(()),
    }
}

/// Records all actions. Consecutive acks for one partition share a lock, and mostly one change of its progress.
fn apply_all(batch: &[(Token, Action)]) -> Vec<Result<()>> {
    let mut results = Vec::with_capacity(batch.len());
    let runs = batch.chunk_by(|a, b| {
        matches!((&a.1, &b.1), (Action::Remove, Action::Remove)) && a.0.has_same_owner(&b.0)
    });
    for run in runs {
        let result = match run {
            [] => continue,
            [(token, action)] => apply(token, action),
            [(first, _), others @ ..] => {
                first.feed().and_then(|feed| feed.finish(first, others.iter().map(|(token, _)| token)))
            }
        };
        results.extend(repeat_n(result, run.len()));
    }
    results
}

/// The queues of one source. With a pattern, they follow the topics of the cluster.
struct SourceQueues {
    consumers: Arc<Consumers>,
    /// Wakes the driver when a fetch may find something.
    arrived: Arc<Notify>,
    /// The reason why a topic that matches the pattern is not read.
    refusal: Mutex<Option<Error>>,
    /// True if any queue was keyed when the source opened. The order then applies to all.
    is_keyed: bool,
    selection: Selection,
    options: SourceOptions,
    /// Replaced as a whole, so that callers can iterate over a snapshot without the lock.
    all: Mutex<Arc<[Arc<SourceQueue>]>>,
    refreshed_at: Mutex<Instant>,
}

impl SourceQueues {
    /// Checks the queues that a name stands for, and waits until their member has joined its group.
    async fn open(consumers: &Arc<Consumers>, name: &str, options: &SourceOptions) -> Result<Self> {
        let mut queues = Self {
            consumers: Arc::clone(consumers),
            arrived: Arc::default(),
            refusal: Mutex::default(),
            is_keyed: false,
            selection: Selection::read(name)?,
            options: options.clone(),
            all: Mutex::default(),
            refreshed_at: Mutex::new(SystemClock.now()),
        };
        let opening = consumers.members.opening();
        let names = consumers.patterns.select(&consumers.clients, &queues.selection, options).await?;
        let checks = Vec::from_iter(names.iter().map(|queue| queues.check(queue)));
        let mut checked: Vec<_> = stream::iter(checks).buffered(CONCURRENT_CHECKS).collect().await;
        if queues.has_pattern() {
            // Even without a topic, a pattern needs a group.
            consumers.clients.cluster.options.names.group_of(options)?;
            checked = queues.treat_as_running(checked);
        }
        all_or_errors(checked)?.into_iter().try_for_each(|queue| queues.start(queue))?;
        // The members delay their subscription while any source is opening, so this must precede the wait for the join.
        drop(opening);
        queues.is_keyed = queues.all().iter().any(|queue| queue.is_keyed);
        try_join_all(queues.all().iter().map(|queue| queue.until_joined())).await?;
        Ok(queues)
    }

    /// Applies the rules of a running pattern at its start, so that a restart changes nothing.
    ///
    /// A topic that cannot be read stops no other. If the group has commits in any topic, the others are new, and have
    /// only new records.
    fn treat_as_running(&self, mut checked: Vec<Result<CheckedQueue>>) -> Vec<Result<CheckedQueue>> {
        if checked.iter().any(Result::is_ok) {
            let refused = checked.extract_if(.., |queue| queue.as_ref().is_err_and(is_missing));
            *self.refusal.lock() = refused.last().and_then(Result::err);
        }
        let is_per_partition = self.consumers.clients.cluster.options.is_latest_per_partition;
        if !is_per_partition && checked.iter().flatten().any(CheckedQueue::skips_nothing) {
            return checked.into_iter().map(|queue| queue.map(CheckedQueue::skip_nothing)).collect();
        }
        checked
    }

    fn has_pattern(&self) -> bool {
        matches!(self.selection, Selection::Pattern(_))
    }

    async fn check(&self, queue: &str) -> Result<CheckedQueue> {
        let checked = CheckedQueue::new(&self.consumers, queue, &self.options, &self.arrived).await?;
        Ok(if self.has_pattern() { checked.skip_retries() } else { checked })
    }

    fn start(&self, queue: CheckedQueue) -> Result<()> {
        let (queue, mut all) = (queue.start(&self.consumers, &self.arrived)?, self.all.lock());
        *all = all.iter().cloned().chain([Arc::new(queue)]).collect();
        Ok(())
    }

    pub(super) fn all(&self) -> Arc<[Arc<SourceQueue>]> {
        Arc::clone(&self.all.lock())
    }

    fn topic_consumers(&self) -> Vec<Arc<TopicConsumer>> {
        self.all().iter().flat_map(|queue| queue.topic_consumers()).collect()
    }

    /// Returns an error if no queue works, or if one has a permanent error. An error would pause the working queues,
    /// too, so the periodic check reports a transient fault of only some.
    fn health(&self) -> Result<()> {
        let queues = self.all();
        let mut errors: Vec<_> = queues.iter().filter_map(|queue| queue.health().err()).collect();
        // A topic that is deleted no longer matches.
        errors.retain(|error| !self.has_pattern() || error.kind() != ErrorKind::NotFound);
        let is_total = errors.len() == queues.len();
        errors.sort_by_key(Error::is_transient);
        errors.into_iter().next().filter(|error| is_total || !error.is_transient()).map_or(Ok(()), Err)
    }

    /// Asks the cluster for new topics and new permissions, if that is due.
    async fn refresh(&self) -> Result<()> {
        let due = after(*self.refreshed_at.lock(), self.consumers.clients.cluster.options.refresh_interval());
        if SystemClock.now() < due {
            return Ok(());
        }
        if self.has_pattern() {
            self.follow_pattern().await?;
        }
        *self.refreshed_at.lock() = SystemClock.now();
        let queues = self.all();
        let checks = Vec::from_iter(queues.iter().map(|queue| queue.check_retries()));
        stream::iter(checks).buffer_unordered(CONCURRENT_CHECKS).try_collect().await
    }

    /// Starts the topics that newly match the pattern, and drops those that were deleted.
    async fn follow_pattern(&self) -> Result<()> {
        let mut new =
            self.consumers.patterns.select(&self.consumers.clients, &self.selection, &self.options).await?;
        let is_gone = |queue: &SourceQueue| {
            queue.main.feed.fault().is_some_and(|error| error.kind() == ErrorKind::NotFound)
        };
        let all = self.all();
        // Removes the running queues from `new`. One that is no longer listed stays until its feed has found it missing.
        *self.all.lock() =
            all.iter().filter(|queue| new.remove(&queue.name) || !is_gone(queue)).cloned().collect();

        let _opening = self.consumers.members.opening();
        let add = |queue: String| async move {
            match self.check(&queue).await {
                Err(error) if is_missing(&error) => Ok(Some(error)),
                checked => self.start(checked?.skip_nothing()).map(|()| None),
            }
        };
        let refusals: Vec<_> =
            stream::iter(new).map(add).buffer_unordered(CONCURRENT_CHECKS).try_collect().await?;
        *self.refusal.lock() = refusals.into_iter().flatten().next();
        Ok(())
    }

    async fn close(&self) -> Result<()> {
        // The shared clients end with their last source, also if the program keeps a closed one.
        let queues = take(&mut *self.all.lock());
        join_all(queues.iter().map(|queue| queue.close())).await.into_iter().collect()
    }
}

/// Returns one error for all queues that lack something.
fn all_or_errors(checked: Vec<Result<CheckedQueue>>) -> Result<Vec<CheckedQueue>> {
    let errors: Vec<_> = checked.iter().filter_map(|result| result.as_ref().err()).collect();
    if errors.len() < 2 || !errors.iter().copied().all(is_missing) {
        return checked.into_iter().collect();
    }
    let texts: BTreeSet<_> = errors.iter().filter_map(|error| error.message()).collect();
    Err(errors[0].clone().with_message(Vec::from_iter(texts).join("; also, ")))
}

/// A queue that has passed its checks.
struct CheckedQueue {
    queue: String,
    is_keyed: bool,
    feed: Arc<Feed>,
    permissions: Option<RetryPermissions>,
}

impl CheckedQueue {
    async fn new(
        consumers: &Arc<Consumers>,
        queue: &str,
        options: &SourceOptions,
        arrived: &Arc<Notify>,
    ) -> Result<Self> {
        let clients = &consumers.clients;
        let topics = clients.cluster.options.names.topics(queue, options)?;
        let destinations = Arc::new(Destinations::new(queue, topics, options));
        let (permissions, topic) = (inspect(consumers, &destinations).await?, destinations.topics.first());
        let counted = topic.clone();
        let partitions = clients.inspect("open", move |inspector| inspector.partitions(&counted)).await?;
        let feed = Feed::new(topic, partitions.len(), &destinations, arrived);
        if clients.cluster.options.skips_uncommitted(topic, false) {
            let topic = topic.clone();
            let skipped = clients.inspect("open", move |inspector| skipped_partitions(inspector, &topic));
            feed.skipped_partitions.store(skipped.await?, SeqCst);
        }
        let is_keyed = topic.role == Role::Main && clients.is_keyed(&topic.name).await?;
        Ok(Self { queue: queue.into(), is_keyed, feed, permissions })
    }

    /// Returns true if the group has commits in this topic, or does not start at the end.
    fn skips_nothing(&self) -> bool {
        self.feed.skipped_partitions.load(SeqCst) == 0
    }

    /// Reads a topic from its start whatever `auto.offset.reset` says, because it is newer than the group.
    fn skip_nothing(self) -> Self {
        self.feed.skipped_partitions.store(0, SeqCst);
        self
    }

    /// Leaves out the retries that other queues keep in this topic.
    fn skip_retries(self) -> Self {
        self.feed.skips_retries.store(true, SeqCst);
        self
    }

    /// Starts to read, and does not wait for the group.
    fn start(self, consumers: &Arc<Consumers>, arrived: &Arc<Notify>) -> Result<SourceQueue> {
        let Self { queue, is_keyed, feed, permissions } = self;
        let main = Arc::new(TopicConsumer::start(consumers, &feed.topic.clone(), feed)?);
        let (consumers, arrived) = (Arc::clone(consumers), Arc::clone(arrived));
        let queue = SourceQueue { name: queue, is_keyed, main, retries: OnceLock::new(), consumers, arrived };
        permissions.map_or(Ok(()), |permissions| queue.adopt(permissions))?;
        Ok(queue)
    }
}

/// Returns the value for `Feed::skipped_partitions`: the partition count if those without a commit begin at their end, or
/// 0 if nothing is skipped. Warns if such partitions have old records that will be read.
fn skipped_partitions(inspector: Inspector<'_>, topic: &Topic) -> Result<i32> {
    let partitions = inspector.partitions(topic)?;
    let commits = inspector.commits(topic, &partitions)?;
    let uncommitted = without(&partitions, &commits);
    if inspector.clients.cluster.options.skips_uncommitted(topic, !commits.is_empty()) {
        return Ok(if uncommitted.is_empty() { 0 } else { partitions.len() as i32 });
    }
    let mut stored = inspector.stored(topic, &uncommitted)?;
    stored.retain(|_, offsets| !offsets.is_empty());
    if !stored.is_empty() {
        tracing::warn!(
            target: LOG, topic = topic.name, partitions = ?Vec::from_iter(stored.keys()),
            "partitions without a committed offset will be read from the beginning despite \
             `auto.offset.reset=latest`, which applies only to new groups; to skip their old records, set \
             `latest_applies_to=partition`"
        );
    }
    Ok(0)
}

/// One queue of a source: its main topic, and its retries.
struct SourceQueue {
    name: String,
    is_keyed: bool,
    main: Arc<TopicConsumer>,
    /// Set once the source may read the retries.
    retries: OnceLock<Arc<RetryConsumer>>,
    consumers: Arc<Consumers>,
    arrived: Arc<Notify>,
}

impl SourceQueue {
    fn destinations(&self) -> &Arc<Destinations> {
        &self.main.feed.destinations
    }

    /// Waits until the member has joined its group. Only the first queues of a `Broker` wait for a rebalance.
    async fn until_joined(&self) -> Result<()> {
        let TopicConsumer { feed, member, .. } = &*self.main;
        member.until_joined().await?;
        let skipped @ 1.. = feed.skipped_partitions.load(SeqCst) else { return Ok(()) };
        // Records from now on must not be skipped, so the group needs its start first.
        let started = within(&SystemClock, FIRST_COMMIT_TIMEOUT, async {
            loop {
                let topic = feed.topic.clone();
                let all = Vec::from_iter(0..skipped);
                let commits =
                    self.consumers.clients.inspect("open", move |inspector| inspector.commits(&topic, &all));
                if commits.await?.len() == skipped as usize {
                    return Ok(());
                }
                SystemClock.sleep(TICK / 2).await;
            }
        });
        started.await.unwrap_or_else(|| {
            tracing::warn!(
                target: LOG, topic = feed.topic.name,
                "a crash or rebalance could skip records, because the starting offsets for \
                 `auto.offset.reset=latest` have not been committed yet; retrying the commit"
            );
            Ok(())
        })
    }

    /// Returns the topics that are being read.
    fn topic_consumers(&self) -> impl Iterator<Item = Arc<TopicConsumer>> + use<> {
        once(Arc::clone(&self.main)).chain(self.retries.get().and_then(|retries| retries.consumer()))
    }

    /// Returns the reason why no records arrive.
    fn health(&self) -> Result<()> {
        self.main.health().and_then(|()| self.retries.get().map_or(Ok(()), |retries| retries.health()))
    }

    /// Finds out if retries that wait in the process can use their topic now.
    async fn check_retries(&self) -> Result<()> {
        let destinations = self.destinations();
        if destinations.refusal.lock().is_none() {
            return Ok(());
        }
        let permissions = check_retries(&self.consumers.clients, destinations.topics.retries()).await;
        permissions.unknown().map_or(Ok(()), Err)?;
        self.adopt(permissions)
    }

    /// Applies the result of checking the retry topic: starts to watch it if it may be read, and notes if it may be
    /// written.
    fn adopt(&self, permissions: RetryPermissions) -> Result<()> {
        let destinations = self.destinations();
        // Retries of other processes are read even without the permission to write.
        if let Topics::Queue { main, retries, .. } = &destinations.topics
            && permissions.reading.is_empty()
            && self.retries.get().is_none()
        {
            let retries =
                RetryConsumer::watch(&self.consumers, [main, retries], destinations, &self.arrived)?;
            let reader = Arc::downgrade(self.retries.get_or_init(|| retries));
            destinations.on_retry(move || {
                if let Some(retries) = reader.upgrade() {
                    retries.join();
                }
            });
        }
        *destinations.refusal.lock() = permissions.refusal();
        Ok(())
    }

    async fn close(&self) -> Result<()> {
        let retries =
            async { if let Some(retries) = self.retries.get() { retries.close().await } else { Ok(()) } };
        let (main, retries) = tokio::join!(self.main.close(), retries);
        main.and(retries)
    }
}

/// Returns the warnings. If the source `is_quiet`, records that it cannot get also count as a stall.
///
/// Otherwise they are only warnings, because the status would flip between stalled and working while other partitions
/// deliver.
fn findings(queues: &SourceQueues, is_quiet: bool) -> Findings {
    let (mut findings, all, topic_consumers) = (Findings::default(), queues.all(), queues.topic_consumers());
    let about_partitions = |cause: &str, find: fn(&Feed) -> Vec<i32>| {
        let mut found =
            topic_consumers.iter().map(|consumer| (find(&consumer.feed), &consumer.feed.topic.name));
        let (partitions, topic) = found.find(|(partitions, _)| !partitions.is_empty())?;
        Some(format!("partitions {partitions:?} of topic {topic:?} {cause}"))
    };

    let refusal = queues.refusal.lock().clone();
    let fault = all.iter().find_map(|queue| queue.health().err()).filter(|_| queues.health().is_ok());
    let blockages = [
        (
            "new topic",
            refusal.map(|error| format!("a topic that matches the pattern is not being consumed: {error}")),
        ),
        ("topic", fault.map(|error| format!("one of the source's topics cannot be consumed: {error}"))),
        ("corrupt", about_corruption(&topic_consumers, describe_corruption)),
        ("gaps", about_partitions(GAPS, |feed| feed.partitions_that(Partition::has_too_many_gaps))),
        ("withheld", about_partitions(STALLED, |feed| feed.stalled_partitions.lock().clone())),
    ];
    for (subject, text) in blockages {
        match text {
            Some(text) if is_quiet => findings.block(subject, text),
            Some(text) => findings.warn(subject, text),
            None => {}
        }
    }

    if let Some(text) = about_corruption(&topic_consumers, advise_skipping) {
        findings.warn("skip", text);
    }
    if all.is_empty() {
        findings.warn(
            "pattern",
            "no topic matches the pattern, so nothing is being consumed; check the pattern, and that the \
             user has the `Describe` permission on the topics",
        );
    }
    if let Some(queue) = all.iter().find(|queue| queue.is_keyed && !queues.is_keyed) {
        let text = format!(
            "the new topic {:?} is a keyed queue, but the source was opened without one; restart the consumer \
             to keep its order, unless it has `ordered_by_key`",
            queue.name
        );
        findings.warn("keys", text);
    }
    let refused = all.iter().find_map(|queue| {
        let destinations = queue.destinations();
        let error = destinations.refusal.lock().clone()?;
        Some((destinations.topics.retries().name.clone(), error))
    });
    if let Some((topic, error)) = refused {
        let cause = error.message().unwrap_or_default();
        findings.warn(
            "retries",
            format!("retries will wait in this process's memory instead of in topic {topic:?}: {cause}"),
        );
    }
    if let Some(text) = about_partitions(DELAYS, |feed| feed.partitions_that(Partition::has_too_many_delays))
    {
        findings.warn("delays", text);
    }
    // These findings need no request, so the next check can come in a few seconds.
    findings.is_provisional = true;
    findings
}

/// Joins the texts for all partitions that have stopped at a corrupt batch.
fn about_corruption(
    topic_consumers: &[Arc<TopicConsumer>],
    word: fn(&Topic, i32, &Corruption) -> Option<String>,
) -> Option<String> {
    let mut texts = Vec::new();
    for feed in topic_consumers.iter().map(|consumer| &consumer.feed) {
        let assignment = feed.assignment();
        let partitions = assignment.partitions.iter();
        texts.extend(partitions.filter_map(|(id, each)| word(&feed.topic, *id, each.corruption.as_ref()?)));
    }
    (!texts.is_empty()).then(|| texts.join("; also, "))
}

fn describe_corruption(
    topic: &Topic,
    partition: i32,
    Corruption { batch, .. }: &Corruption,
) -> Option<String> {
    Some(format!(
        "partition {partition} of topic {:?} has stopped at offset {}, because a record batch is corrupt: {}; \
         make an intact replica the leader, or skip the batch (see `docs/reference/kafka.md`)",
        topic.name, batch.offset, batch.reason
    ))
}

fn advise_skipping(topic: &Topic, partition: i32, corruption: &Corruption) -> Option<String> {
    Some(format!(
        "to skip the corrupt batch (its records will be lost), wait until the earlier records have been handled, \
         stop the consumers, and run `kafka-consumer-groups.sh --reset-offsets --execute --group {:?} --topic \
         {}:{partition} --to-offset {}`",
        topic.group, topic.name, corruption.end?
    ))
}
