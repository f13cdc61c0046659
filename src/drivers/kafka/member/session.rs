//! Runs one member of a consumer group: polls its consumer, handles rebalances, and replaces the consumer if it fails.
//!
//! The member fetches nothing. It passes its partitions to a [`Feed`], the state of a consumed topic, which a fetcher
//! then fills. [`run`] creates one consumer after the other, and [`Session`] is the poll loop of one. librdkafka calls
//! the rebalance callback inside a poll, and the whole group waits for it. [`Group`] has the state of that callback,
//! which the `committer` and `watchdog` threads share.
//!
//! Kafka has two group protocols: "classic", and the "new" one of `group.protocol=consumer`.

mod committer;
mod orphans;
mod watchdog;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::thread::{Scope, Thread};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rdkafka::TopicPartitionList;
use rdkafka::consumer::{BaseConsumer, Consumer as _, ConsumerContext, RebalanceProtocol};
use rdkafka::error::{KafkaError, RDKafkaErrorCode as Code};
use rdkafka::types::RDKafkaRespErr;
use tokio_util::sync::CancellationToken;

use self::committer::Committer;
use self::orphans::Orphans;
use super::{SILENCE_TIMEOUT, Shared, Status};
use crate::clock::{Clock, LONGEST_WAIT, SystemClock, after};
use crate::drivers::kafka::LOG;
use crate::drivers::kafka::browse::Reader;
use crate::drivers::kafka::checkpoint::Checkpoint;
use crate::drivers::kafka::clients::{Clients, Inspector, bounds, without};
use crate::drivers::kafka::connection::{Context, partitions, retry_request};
use crate::drivers::kafka::errors::Request;
use crate::drivers::kafka::feed::{Feed, Partition};
use crate::drivers::kafka::names::{ByPartition, Role};
use crate::drivers::kafka::options::Start;
use crate::drivers::kafka::threads::{TICK, cannot_spawn, pause};
use crate::drivers::shared::thread_logs::with_logs;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

/// The strategies to propose in turn. A client cannot propose both, and a group refuses one that a member lacks.
const STRATEGIES: [&str; 2] = ["cooperative-sticky", "range,roundrobin"];

/// The time between two periodic checks in the poll loop, and the pause before a failed consumer is replaced.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// The time for which a member waits for the next source to open or close, and the longest wait for all of them.
const SUBSCRIBE_DELAY: Duration = Duration::from_millis(200);
const SUBSCRIBE_DELAY_MAX: Duration = Duration::from_secs(3);

/// The longest wait for a rebalance before a member ends. Java consumers notice one within 3 s.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The time after which partitions whose progress cannot be read get a warning, and the time between warnings.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The time for which commits must time out before a member gets a longer timeout, which costs a rebalance.
///
/// A replica that hangs holds up commits for up to 30 s (`replica.lag.time.max.ms`), and that passes by itself.
const SLOW_COMMITS: Duration = Duration::from_secs(30);

/// The timeout for finding the ends at which a new group starts.
const START_OFFSETS_TIMEOUT: Duration = Duration::from_secs(8);

/// The number of accepted heartbeats after which a member without partitions has joined. The first often brings none.
const SPARE_HEARTBEATS: u64 = 2;

type Consumer = BaseConsumer<Context<Group>>;

/// The numbers of some partitions, by topic.
type ByTopic = BTreeMap<String, BTreeSet<i32>>;

/// The reason why a consumer cannot go on.
enum Exit {
    Failed(Error),
    WrongStrategy(Error),
    /// Another process has the same static id. Joining again would throw that one out.
    Replaced(Error),
    /// The group needs a rebalance, or the member a new session.
    Rejoin,
    /// Commits need a longer timeout, which only a new client can have.
    SlowCommits,
}

impl From<Error> for Exit {
    fn from(error: Error) -> Self {
        Self::Failed(error)
    }
}

/// Keeps a consumer in the group until `stop`.
pub(super) fn run(clients: &Arc<Clients>, shared: &Arc<Shared>, stop: &CancellationToken) {
    // `refusals` counts the strategies that the group has refused. That is a failure only once it has refused them all.
    let (mut refusals, mut orphans) = (0, Orphans::default());
    let mut request_timeout = clients.cluster.options.first_request_timeout();
    while !stop.is_cancelled() {
        let strategy = STRATEGIES[refusals % STRATEGIES.len()];
        let ended = consume(clients, shared, strategy, request_timeout, &mut orphans, stop);
        shared.feeds().iter().for_each(|feed| feed.remove(|_| true));
        refusals += usize::from(matches!(ended, Err(Exit::WrongStrategy(_))));
        match ended {
            Ok(()) | Err(Exit::Rejoin) => {}
            Err(Exit::SlowCommits) => {
                request_timeout = clients.cluster.options.longest_request_timeout();
                tracing::warn!(
                    target: LOG, group = %Escaped(&shared.first.group), ?request_timeout,
                    "offset commits are timing out, so windlass is rejoining the group with a longer request \
                     timeout; to avoid this rebalance in future, raise `socket.timeout.ms`"
                );
            }
            Err(Exit::WrongStrategy(_)) if refusals < STRATEGIES.len() => {}
            Err(Exit::Replaced(error)) => return shared.fail(error),
            Err(Exit::Failed(error) | Exit::WrongStrategy(error)) => {
                shared.fail(error);
                pause(RESTART_PAUSE, stop);
            }
        }
    }
}

/// Runs one consumer. Dropping it revokes its partitions, and leaves the group.
fn consume(
    clients: &Arc<Clients>,
    shared: &Arc<Shared>,
    strategy: &str,
    request_timeout: Duration,
    orphans: &mut Orphans,
    stop: &CancellationToken,
) -> Result<(), Exit> {
    let config = clients.cluster.options.member(&shared.first, strategy, request_timeout);
    let consumer: Arc<Consumer> =
        clients.cluster.client(config, Group::new(clients, shared, request_timeout, stop))?;
    let context = consumer.context();
    let result = if clients.cluster.options.has_classic_protocol() {
        run_threads(&consumer, orphans)
    } else {
        // The watchdog needs the lines about heartbeats also while a rebalance holds up the poll.
        let diverted = context.logs.divert(consumer.client(), || run_threads(&consumer, orphans));
        diverted.map_err(|error| Request::read("receive", &shared.first).failed(error))?
    };
    leave(
        &consumer,
        matches!(result, Err(Exit::Rejoin | Exit::SlowCommits)) || shared.must_leave.load(SeqCst),
    );
    context.inner.is_closing.store(true, SeqCst);
    result
}

fn spawn<'scope>(
    scope: &'scope Scope<'scope, '_>,
    name: &str,
    work: impl FnOnce() + Send + 'scope,
) -> Result<Thread> {
    let spawned = std::thread::Builder::new().name(name.into()).spawn_scoped(scope, with_logs(work));
    Ok(spawned.map_err(cannot_spawn)?.thread().clone())
}

/// Polls a consumer, while other threads commit and watch its session.
fn run_threads(consumer: &Consumer, orphans: &mut Orphans) -> Result<(), Exit> {
    let group @ Group { clients, shared, stop, .. } = &consumer.context().inner;
    let ended = CancellationToken::new();
    std::thread::scope(|scope| {
        let polling = ended.clone().drop_guard();
        let lease = spawn(scope, "windlass-lease", || watchdog::run(consumer, &ended))?;
        spawn(scope, "windlass-commit", || committer::run(consumer, || ended.is_cancelled()))?;
        let session = Session {
            consumer,
            group,
            shared,
            inspector: Inspector::new(clients, "receive", stop),
            subscribed: HashMap::new(),
            outdated_since: None,
            check_at: SystemClock.now(),
            warn_at: None,
            slow_since: None,
        };
        let result = session.run(orphans);
        drop(polling);
        lease.unpark();
        drop(shared.commits.commit()); // wakes the committer
        // From here on, the consumer repeats no join, which would hold up its last commit and its leave.
        if stop.is_cancelled() && !shared.must_leave.load(SeqCst) && !group.owned.lock().is_empty() {
            group.is_closing.store(true, SeqCst);
            consumer.close_queue().map_err(|error| Request::read("close", &shared.first).failed(error))?;
        }
        result
    })
}

/// Leaves the group if dropping the consumer would not. The next rebalance would then wait for the end of its session.
///
/// With a cooperative strategy, librdkafka leaves only while it gives up a partition, or when it is unsubscribed. A
/// static member leaves only if it `must_leave`.
fn leave(consumer: &Consumer, must_leave: bool) {
    let context = consumer.context();
    let (options, group) = (&context.cluster.options, &context.inner);
    let has_partitions = || !group.owned.lock().is_empty();
    // Dropping is enough for a member with partitions or with the new protocol. A static member keeps its place.
    if !must_leave
        && (has_partitions() || options.is_static(&group.shared.first) || !options.has_classic_protocol())
    {
        return;
    }
    consumer.unsubscribe();
    let end = after(SystemClock.now(), LEAVE_TIMEOUT);
    loop {
        // The callbacks run in a poll. An error no longer matters.
        drop(consumer.poll(TICK / 10));
        if !(context.signals.waits_to_leave() || has_partitions()) || end <= SystemClock.now() {
            return;
        }
    }
}

/// The poll loop of one consumer.
struct Session<'a> {
    consumer: &'a Consumer,
    group: &'a Group,
    shared: &'a Shared,
    inspector: Inspector<'a>,
    /// The topics of the subscription, each with the number of its recoveries that the consumer has seen, if that is
    /// known.
    subscribed: HashMap<String, Option<u32>>,
    /// The time since which a change of the subscription has waited for further sources.
    outdated_since: Option<Instant>,
    check_at: Instant,
    /// The time from which a failure to load partitions is logged as a warning.
    warn_at: Option<Instant>,
    /// The time since which commits have kept timing out.
    slow_since: Option<Instant>,
}

impl Session<'_> {
    fn run(mut self, orphans: &mut Orphans) -> Result<(), Exit> {
        let context = self.consumer.context();
        while !self.group.stop.is_cancelled() {
            if self.needs_last_commit() {
                self.hold_back_joins();
                break;
            }
            self.update_subscription()?;
            if let Some(Err(error)) =
                self.consumer.poll(if self.subscribed.is_empty() { TICK / 10 } else { TICK })
            {
                self.note(error)?;
            }
            if let Some(error) = self.group.failure.lock().take() {
                return Err(error.into());
            }
            self.group.note_heartbeats(context.signals.heartbeats());
            if self.group.is_assigned.swap(false, SeqCst) {
                self.load_partitions();
                self.shared.status.send_replace(Status::Joined);
            }
            if self.check_at <= SystemClock.now() {
                context.check_certificates()?;
                if self.check_connection() {
                    if self.has_slow_commits() {
                        // A last commit would only time out, too.
                        self.shared.feeds().iter().for_each(|feed| feed.remove(|_| true));
                        return Err(Exit::SlowCommits);
                    }
                    self.check_recovered_topics();
                    self.load_partitions();
                    let has_joined = matches!(*self.shared.status.borrow(), Status::Joined);
                    let may_have_orphans = has_joined && context.cluster.options.has_classic_protocol();
                    if may_have_orphans && orphans.needs_rebalance(self.group, self.inspector) {
                        return Err(Exit::Rejoin);
                    }
                }
                self.check_at = after(SystemClock.now(), CHECK_INTERVAL);
            }
        }
        Ok(())
    }

    /// Returns true if commits keep timing out, although the coordinator replies and no join holds them up.
    fn has_slow_commits(&mut self) -> bool {
        let context = self.consumer.context();
        let is_slow = self.group.request_timeout < context.cluster.options.longest_request_timeout()
            && !context.signals.is_joining()
            && self.shared.commits.age() > self.group.request_timeout
            // `check_connection` reports a coordinator that is away.
            && self.inspector.once().commits(&self.shared.first, &[0]).is_ok();
        let now = SystemClock.now();
        self.slow_since = is_slow.then(|| self.slow_since.unwrap_or(now));
        self.slow_since.is_some_and(|since| after(since, SLOW_COMMITS) <= now)
    }

    /// Returns true if the last source is closing, and a join could hold up the commit for which it waits.
    fn needs_last_commit(&self) -> bool {
        let is_ending = self.shared.attached_feeds.lock().attached == 0;
        is_ending
            && self.consumer.context().cluster.options.has_classic_protocol()
            && self.shared.feeds().iter().any(|feed| !feed.assignment().is_committed())
    }

    /// Sends no further join until the member stops.
    ///
    /// A commit waits behind a join until the client replaces their connection. The client then repeats both, and with
    /// a near broker the join is often first again. Without a subscription, it repeats only the commit.
    ///
    /// The member gives up its partitions only in a poll. So it keeps them for the commit, and a static member keeps its
    /// place. If the last join gets a reply, the client learns the new generation, which a closing client would not.
    fn hold_back_joins(&self) {
        self.consumer.unsubscribe();
        pause(LONGEST_WAIT, &self.group.stop);
    }

    /// Subscribes to the topics of the open feeds, once no further source seems to follow.
    fn update_subscription(&mut self) -> Result<()> {
        let (mut attached_feeds, now) = (self.shared.attached_feeds.lock(), SystemClock.now());
        // A closed feed stays while it is subscribed or has partitions, because their revocation makes its last commit.
        attached_feeds.feeds.retain(|feed| {
            let topic = &feed.topic.name;
            !feed.is_closed()
                || self.subscribed.contains_key(topic)
                || self.group.owned.lock().contains_key(topic)
        });
        let open = attached_feeds.feeds.iter().filter(|feed| !feed.is_closed());
        let is_current = open.clone().count() == self.subscribed.len()
            && open.clone().all(|feed| self.subscribed.contains_key(&feed.topic.name));
        // Without an open feed, the member is about to end.
        if is_current || open.clone().next().is_none() {
            self.outdated_since = None;
            return Ok(());
        }
        // Each change costs a rebalance. So it waits for the sources that are opening, and for a moment after the last
        // feed came or went. The first subscription skips that moment.
        let others_follow = self.shared.opening.load(SeqCst) > 0
            || !self.subscribed.is_empty() && now < after(attached_feeds.changed_at, SUBSCRIBE_DELAY);
        if others_follow && now < after(*self.outdated_since.get_or_insert(now), SUBSCRIBE_DELAY_MAX) {
            return Ok(());
        }
        let known = |topic: &String| self.subscribed.get(topic).copied().unwrap_or(Some(0));
        let wanted = open.map(|feed| (feed.topic.name.clone(), known(&feed.topic.name))).collect();
        drop(attached_feeds);
        (self.subscribed, self.outdated_since) = (wanted, None);
        let subscribed = self.consumer.subscribe(&Vec::from_iter(self.subscribed.keys().map(String::as_str)));
        subscribed.map_err(|error| Request::read("receive", &self.shared.first).failed(error))
    }

    /// Adds the partitions of this member that their feeds do not have yet. After a failure, the next periodic check
    /// tries again.
    fn load_partitions(&mut self) {
        // The watchdog has suspended the feeds, and the partitions may have another owner by now.
        if self.shared.is_expired.load(SeqCst) {
            return;
        }
        let (mut failure, mut has_loaded) = (None, false);
        for feed in self.shared.feeds().iter().filter(|feed| !feed.is_closed() && feed.fault().is_none()) {
            feed.resume();
            let owned = self.group.owned(feed);
            let missing = without(&owned, &feed.assignment().partitions);
            if missing.is_empty() || self.group.stop.is_cancelled() {
                continue;
            }
            has_loaded = true;
            let Err(error) = load(self.consumer, self.inspector, feed, &missing) else { continue };
            let is_outage = matches!(error.kind(), ErrorKind::Timeout | ErrorKind::Disconnected);
            feed.needs_check.fetch_or(!is_outage, SeqCst);
            failure = Some((feed.topic.name.clone(), missing, error));
            // The other topics would only wait for their timeouts, too.
            if is_outage {
                break;
            }
        }
        if has_loaded {
            // A group that starts at the end would skip records if it crashed before its first commit.
            drop(self.shared.commits.commit());
        }
        let (now, warn_at) = (SystemClock.now(), self.warn_at.take());
        if let Some((topic, partitions, error)) = failure {
            let error = Chain(&error);
            if warn_at.is_some_and(|at| at <= now) {
                tracing::warn!(
                    target: LOG, topic, ?partitions, error = %Escaped(&error),
                    "failed to read the committed offsets, so these partitions are not being consumed yet; \
                     retrying"
                );
            } else {
                tracing::debug!(target: LOG, topic, ?partitions, error = %Escaped(&error), "cannot read offsets; trying again");
            }
            self.warn_at = warn_at.filter(|at| now < *at).or(Some(after(now, WARNING_INTERVAL)));
        }
    }

    /// Handles the error of a poll. Returns an error if the consumer must be replaced.
    fn note(&mut self, cause: KafkaError) -> Result<(), Exit> {
        let fatal =
            self.consumer.client().fatal_error().map(|(code, _)| KafkaError::MessageConsumptionFatal(code));
        let (is_fatal, cause) = (fatal.is_some(), fatal.unwrap_or(cause));
        let (code, error) =
            (cause.rdkafka_error_code(), Request::read("receive", &self.shared.first).failed(cause));
        match (code, error.kind()) {
            (Some(Code::InconsistentGroupProtocol), _) => return Err(Exit::WrongStrategy(error)),
            // A commit that outlasts the session is sent without a member id, so the group takes it for that of a rival.
            (Some(Code::FencedInstanceId), _) if self.has_lost_classic_session() => {
                return Err(Exit::Rejoin);
            }
            (Some(Code::FencedInstanceId), _) => return Err(Exit::Replaced(error)),
            (Some(Code::UnreleasedInstanceId), _) => return Err(self.wait_for_instance(error).into()),
            _ if is_fatal => return Err(error.into()),
            (Some(Code::TopicAuthorizationFailed), _) | (_, ErrorKind::NotFound) => {
                self.shared.request_checks();
                // A broker can be late to learn of a new topic.
                self.subscribed.values_mut().for_each(|seen| *seen = None);
            }
            // `check_connection` reports it if no other broker replies.
            (_, ErrorKind::Disconnected | ErrorKind::Timeout | ErrorKind::Unauthorized) => {}
            (_, ErrorKind::Other) => {
                tracing::warn!(
                    target: LOG, error = %Escaped(Chain(&error)),
                    "a consumer group request failed, so records may be delayed; retrying"
                )
            }
            _ => self.shared.fail(error),
        }
        Ok(())
    }

    fn has_lost_classic_session(&self) -> bool {
        let context = self.consumer.context();
        context.cluster.options.has_classic_protocol() && context.signals.lacks_session()
    }

    /// With the new protocol, a process that has crashed keeps its static id until its session ends.
    fn wait_for_instance(&self, refusal: Error) -> Error {
        if self.shared.failure().is_none() {
            tracing::warn!(
                target: LOG, group = self.shared.first.group,
                "not consuming yet, because another group member has the same `group.instance.id`; give each \
                 process a unique id (after a crash, this clears by itself when the old session expires)"
            );
        }
        refusal.with_transient(true)
    }

    /// Reports an outage, and finds out if it is over. Returns true if the consumer is connected.
    fn check_connection(&self) -> bool {
        let context = self.consumer.context();
        let is_connected = context.probe(self.consumer.client(), "commit", Some(&self.shared.first.name));
        let failure = self.shared.failure();
        // Other brokers can still reply while the coordinator is away. A member that it has dropped commits nothing.
        let is_dropped = self
            .group
            .lost_at
            .lock()
            .is_some_and(|at| failure.is_some() || after(at, SILENCE_TIMEOUT) <= SystemClock.now());
        // A join shows that the coordinator accepts connections. It can hold up commits for a whole rebalance, which gets
        // a warning from the committer.
        let silence = self.shared.commits.age().min(context.signals.time_since_join());
        if !is_connected {
            context.outage().into_iter().for_each(|error| self.shared.fail(error));
        } else if failure.as_ref().is_some_and(|error| error.kind() == ErrorKind::Refused) {
            // Only an assignment shows that a refusal has ended.
        } else if is_dropped || self.shared.is_expired.load(SeqCst) || silence >= SILENCE_TIMEOUT {
            self.shared.fail(self.shared.lost_coordinator());
        } else if failure.is_some() {
            self.shared.status.send_replace(Status::Joined);
        }
        is_connected
    }

    /// Asks for the topics that can be read again. The consumer then adds them to its subscription at once.
    fn check_recovered_topics(&mut self) {
        for feed in self.shared.feeds().iter().filter(|feed| feed.fault().is_none()) {
            let recoveries = feed.recoveries();
            if let Some(seen) =
                self.subscribed.get_mut(&feed.topic.name).filter(|seen| **seen != Some(recoveries))
                && partitions(self.consumer.client(), Request::read("receive", &feed.topic), RESTART_PAUSE)
                    .is_ok()
            {
                *seen = Some(recoveries);
            }
        }
    }
}

/// The state that the callbacks of a consumer need.
///
/// The committer thread shares the `committer` lock. Only the polling thread changes the other fields, in these steps:
///
/// 1. Joining: `spare_from` is set, and `owned` is empty.
/// 2. `assign` adds to `owned`, clears `spare_from` and `lost_at`, and sets `is_assigned`. The poll loop clears that
///    flag, and loads the partitions into their feeds.
/// 3. `revoke` removes partitions from their feeds and from `owned`. If the group has dropped the member, it also sets
///    `lost_at` and `spare_from`, and the member is joining again. Steps 2 and 3 repeat with each rebalance.
/// 4. Closing: `is_closing` is set. With a cooperative strategy, the next callback gives up all partitions and sets
///    `is_released`, after which callbacks do nothing.
struct Group {
    clients: Arc<Clients>,
    shared: Arc<Shared>,
    stop: CancellationToken,
    request_timeout: Duration,
    /// Held during each commit, and while a rebalance removes partitions, so that no commit follows their revocation.
    committer: Mutex<Committer>,
    /// The partitions that the group has assigned to this member. No topic has an empty set.
    owned: Mutex<ByTopic>,
    /// Set at the end of each rebalance.
    is_assigned: AtomicBool,
    /// The time at which the group has dropped this member, until it has joined again.
    lost_at: Mutex<Option<Instant>>,
    /// The heartbeat count from which a member without an assignment counts as joined. `None` once it has an
    /// assignment.
    spare_from: Mutex<Option<u64>>,
    /// The reason why the consumer must be replaced.
    failure: Mutex<Option<Error>>,
    /// Set before the consumer is closed or dropped.
    is_closing: AtomicBool,
    /// Set once librdkafka waits for no further callback. It then ends at any time, and a call can hang or abort.
    is_released: AtomicBool,
}

impl Group {
    fn new(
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

    fn owned(&self, feed: &Feed) -> Vec<i32> {
        self.owned.lock().get(&feed.topic.name).into_iter().flatten().copied().collect()
    }

    /// Ends the join of a member that gets no partitions. With the new protocol, librdkafka reports no empty assignment.
    fn note_heartbeats(&self, count: u64) {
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

    /// Gives up partitions. The order of the steps matters: stop new handlers, wait up to `limit` for the running ones,
    /// end all deliveries, commit, and only then remove the partitions. Otherwise the next owner would repeat finished
    /// records.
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
        if let Err(error) = retry_request(&self.stop, commit) {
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

    /// Blocks while `run` reports a running handler, for up to `limit`. Stops early if the member is stopping, or if the
    /// group has already taken the partitions.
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

impl ConsumerContext for Context<Group> {
    fn rebalance(&self, consumer: &Consumer, event: RDKafkaRespErr, partitions: &mut TopicPartitionList) {
        let (group, mut moved) = (&self.inner, ByTopic::new());
        if group.is_released.load(SeqCst) {
            return;
        }
        for element in partitions.elements() {
            moved.entry(element.topic().into()).or_default().insert(element.partition());
        }
        // librdkafka needs an assign or unassign call for each event. With an empty list, this client fetches nothing.
        let (none, is_cooperative) = (
            TopicPartitionList::new(),
            matches!(consumer.rebalance_protocol(), RebalanceProtocol::Cooperative),
        );
        // A close adds its own event behind one that is pending, but takes the first such call as giving up all
        // partitions. That holds for both protocols.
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
            group.revoke(consumer, &moved, self.cluster.options.revoke_timeout);
            if is_cooperative { consumer.incremental_unassign(&none) } else { consumer.unassign() }
        };
        if let Err(error) = answered {
            *group.failure.lock() = Some(Request::read("receive", &group.shared.first).failed(error));
        }
    }
}

/// Finds the progress of the group in partitions of this member, and adds them to their feed.
fn load(consumer: &Consumer, inspector: Inspector<'_>, feed: &Arc<Feed>, ids: &[i32]) -> Result<()> {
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
        Err(error) if !feed.has_owned(ids) => {
            tracing::debug!(target: LOG, topic = topic.name, error = %Escaped(Chain(&error)), "cannot find the id");
        }
        identified => identified?,
    }
    let mut checkpoints = inspector.checkpoints(topic, ids)?;
    checkpoints.retain(|id, commit| !feed.is_stale_commit(*id, commit));
    // A partition without a leader must not hold up the others. They only need their ends to count fewer fetches.
    let (led, _) = inspector.partitions_with_leader(topic)?;
    let led: Vec<_> = ids.iter().copied().filter(|id| led.contains(id)).collect();
    let ends = inspector.bounds(topic, &led, Start::Latest).unwrap_or_else(|error| {
        tracing::debug!(target: LOG, topic = topic.name, error = %Escaped(Chain(&error)), "cannot find the ends");
        ByPartition::new()
    });

    let skipped = feed.skipped_partitions.load(SeqCst);
    let (from_end, from_start): (Vec<_>, _) =
        without(&led, &checkpoints).into_iter().partition(|id| *id < skipped);
    // The member stops before an open transaction, whose records are new. The inspector would pass them.
    let at_ends = bounds(consumer, topic, &from_end, Start::Latest, START_OFFSETS_TIMEOUT)
        .map_err(|error| Request::read("receive", topic).failed(error))?;
    let starts = inspector.bounds(topic, &from_start, Start::Earliest)?.into_iter().chain(at_ends);
    checkpoints.extend(starts.map(|(id, offset)| (id, Checkpoint::at(offset))));
    feed.add(checkpoints, &ends);
    Ok(())
}
