//! Starts and stops the consumption of topics for the sources of a `Broker`.
//!
//! The state of one consumed topic is a [`Feed`]. Three kinds of threads work on it, and each serves many feeds,
//! because hosted clusters limit connections and logins:
//!
//! - A [`Member`] joins the group, gives the assigned partitions to its feeds, and commits them. It fetches nothing. A
//!   topic with several partitions has its own member, so that the group balances it.
//! - A [`Fetcher`] reads the partitions of many feeds, and joins no group. In a member, librdkafka would stop all
//!   partitions while one of them waits for a handler.
//! - The [`Watcher`] finds out which topic an error is about, and when a retry topic needs a member.
//!
//! A [`TopicConsumer`] attaches a feed to all three. A [`RetryConsumer`] runs one for a retry topic while that has
//! retries.

mod watcher;

use std::mem::replace;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

use self::watcher::Watcher;
use super::LOG;
use super::clients::{Clients, Inspector, without};
use super::copies::CLASSES;
use super::destinations::Destinations;
use super::feed::{Budget, Feed, Partition, Shares, Token};
use super::fetcher::{Fetcher, Fetchers};
use super::member::{Member, Members};
use super::names::{ByPartition, Topic};
use super::options::RENEWAL_INTERVAL;
use super::patterns::Patterns;
use super::threads::TICK;
use crate::clock::{Clock, SystemClock, after, within};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;

/// The longest wait for the commit that marks records as in flight before they are delivered.
const DELIVERY_COMMIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for a flush. It can need two commits: the one in flight, and its own.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(9);

/// The time for which the last source of a member waits for its commit before it ends the member.
const LAST_FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

/// The timeout for the last commit and the leave of a member. The engine gives up after 7 s.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(6_500);

/// The time without a retry after which a source leaves the group. A join takes some seconds.
const LINGER: Duration = Duration::from_secs(30);

/// The state that all sources of a `Broker` share. Members, fetchers and the watcher end with their last user.
pub(super) struct Consumers {
    pub(super) clients: Arc<Clients>,
    pub(super) members: Members,
    pub(super) patterns: Arc<Patterns>,
    fetchers: Fetchers,
    watcher: Mutex<Weak<Watcher>>,
}

impl Consumers {
    pub(super) fn new(clients: &Arc<Clients>) -> Arc<Self> {
        let (members, patterns, fetchers, watcher) = Default::default();
        Arc::new(Self { clients: Arc::clone(clients), members, patterns, fetchers, watcher })
    }
}

/// A feed, and the threads that serve it. It keeps them alive.
///
/// Dropping this closes the feed. Its member then commits, and gives up its partitions.
pub(super) struct TopicConsumer {
    pub(super) feed: Arc<Feed>,
    pub(super) member: Arc<Member>,
    fetcher: Arc<Fetcher>,
    _watcher: Arc<Watcher>,
    /// Keeps `close` and `drop` from both detaching the feed, which would end a member that other feeds still use.
    is_detached: AtomicBool,
}

impl TopicConsumer {
    /// Starts to read, and does not wait for the group. `main` is the first topic of the queue.
    pub(super) fn start(consumers: &Consumers, main: &Topic, feed: Arc<Feed>) -> Result<Self> {
        let Consumers { clients, members, fetchers, .. } = consumers;
        let attach = || {
            let (watcher, fetcher) = (Watcher::get(consumers)?, fetchers.attach(clients, main, &feed)?);
            watcher.watch_feed(&feed);
            Ok((watcher, fetcher, members.attach(clients, &feed)?))
        };
        let (_watcher, fetcher, member) = attach().inspect_err(|_: &Error| feed.close())?;
        Ok(Self { feed, member, fetcher, _watcher, is_detached: false.into() })
    }

    /// Returns the reason why no records arrive.
    pub(super) fn health(&self) -> Result<()> {
        self.member.health().and(self.fetcher.health())?;
        self.feed.fault().map_or(Ok(()), |error| Err(error.with_transient(true)))
    }

    /// Adds deliverable records to `fetched`. If this returns a commit, await it before delivering them, so that the
    /// next owner can count a crash that they cause.
    pub(super) fn take(
        &self,
        budget: &mut Budget,
        shares: Option<&mut Shares>,
        fetched: &mut Vec<(Message, Token)>,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let mut tokens = Vec::new();
        let must_commit = self.feed.take(budget, shares, &mut tokens);
        if self.feed.assignment().runs_low() {
            self.fetcher.wake();
        }
        fetched.extend(tokens.into_iter().map(|token| (token.message(&self.feed.topic), token)));
        must_commit.then(|| {
            // Without the commit, a crash would not count. That is better than to handle nothing, as while the group
            // waits for a member that has crashed. The committer logs a failure.
            let (limit, commit) =
                (DELIVERY_COMMIT_TIMEOUT.saturating_sub(self.member.commit_age()), self.member.commit());
            async move { drop(within(&SystemClock, limit, commit).await) }
        })
    }

    /// Waits until the progress so far is committed.
    pub(super) async fn flush(&self) -> Result<()> {
        self.flush_within(FLUSH_TIMEOUT).await
    }

    async fn flush_within(&self, limit: Duration) -> Result<()> {
        let committed = within(&SystemClock, limit, async {
            // The first commit is also needed if it only renews the offsets of a closed feed.
            let mut is_wanted = self.feed.assignment().partitions.values().any(Partition::needs_commit);
            while is_wanted {
                // A member that ends commits without a reply to this request. An error can be that of another topic.
                let result = within(&SystemClock, TICK, self.member.commit()).await;
                is_wanted = !matches!(result, Some(Ok(()))) && !self.feed.assignment().is_committed();
                if is_wanted && result.is_some() {
                    SystemClock.sleep(TICK).await;
                }
            }
        });
        let timeout = || Error::new(ErrorKind::Timeout, "commit");
        committed.await.ok_or_else(|| self.member.commit_failure().unwrap_or_else(timeout))
    }

    /// Commits, and gives up the partitions. The last feed of a member waits until that has left its group.
    pub(super) async fn close(&self) -> Result<()> {
        self.feed.close();
        let closed = if self.detach() { self.leave().await } else { self.flush_within(LEAVE_TIMEOUT).await };
        if self.feed.is_committed() {
            return closed;
        }
        let error = closed.err().or_else(|| self.member.commit_failure());
        let error = error.unwrap_or_else(|| Error::new(ErrorKind::Other, "commit"));
        let cause = error.message().map(|text| format!(": {text}")).unwrap_or_default();
        Err(error.with_message(format!(
            "the final offset commit failed, so finished records may be redelivered{cause}"
        )))
    }

    /// Commits, and ends the member. Only for its last feed.
    async fn leave(&self) -> Result<()> {
        let left = within(&SystemClock, LEAVE_TIMEOUT, async {
            // A member that ends in a rebalance never learns the new generation, which its commit would need.
            let flushed =
                if self.feed.is_committed() { Ok(()) } else { self.flush_within(LAST_FLUSH_TIMEOUT).await };
            self.member.stop().await;
            if self.feed.is_committed() { Ok(()) } else { flushed }
        });
        let timeout = || {
            Error::new(ErrorKind::Timeout, "leave group").with_message(
                "the group coordinator did not respond, so other members may not get this process's \
                 partitions until its session expires",
            )
        };
        left.await.ok_or_else(timeout)?
    }

    /// Returns true if the member has no other feed.
    fn detach(&self) -> bool {
        !self.is_detached.swap(true, SeqCst) && self.member.detach()
    }
}

impl Drop for TopicConsumer {
    fn drop(&mut self) {
        self.feed.close();
        self.detach();
    }
}

/// Reads the retry topic of a queue, but only while it has retries, because each group needs its own client.
///
/// Kafka forgets the offsets of a group without members, and would then deliver all old retries again. A commit from
/// outside does not delay that for a group that has had members. So the offsets also go to a [backup
/// group](Topic::backup), which never has a member.
pub(super) struct RetryConsumer {
    topic: Topic,
    main: Topic,
    consumers: Arc<Consumers>,
    destinations: Arc<Destinations>,
    arrived: Arc<Notify>,
    state: Mutex<State>,
    /// The reason why the watcher cannot describe the topic.
    fault: Mutex<Option<Error>>,
    _watcher: Arc<Watcher>,
}

enum State {
    /// Not in the group. A new retry, from this process or found by the watcher, makes it join.
    Idle,
    Consuming(Arc<TopicConsumer>),
    /// Final.
    Closed,
}

impl RetryConsumer {
    /// Creates an idle consumer, and registers it with the watcher. `topic` is the retry topic of `main`.
    pub(super) fn watch(
        consumers: &Arc<Consumers>,
        [main, topic]: [&Topic; 2],
        destinations: &Arc<Destinations>,
        arrived: &Arc<Notify>,
    ) -> Result<Arc<Self>> {
        let watcher = Watcher::get(consumers)?;
        let retries = Arc::new(Self {
            topic: topic.clone(),
            main: main.clone(),
            consumers: Arc::clone(consumers),
            destinations: Arc::clone(destinations),
            arrived: Arc::clone(arrived),
            state: Mutex::new(State::Idle),
            fault: Mutex::default(),
            _watcher: Arc::clone(&watcher),
        });
        watcher.watch_retries(&retries);
        Ok(retries)
    }

    pub(super) fn consumer(&self) -> Option<Arc<TopicConsumer>> {
        match &*self.state.lock() {
            State::Consuming(consumer) => Some(Arc::clone(consumer)),
            State::Idle | State::Closed => None,
        }
    }

    /// Returns the reason why no retries arrive.
    pub(super) fn health(&self) -> Result<()> {
        self.consumer().map_or(Ok(()), |consumer| consumer.health())?;
        self.fault.lock().clone().map_or(Ok(()), |error| Err(error.with_transient(true)))
    }

    /// Joins the group, unless the source has done so, or is closed.
    pub(super) fn join(&self) {
        let mut state = self.state.lock();
        if matches!(*state, State::Idle) {
            let feed = Feed::new(&self.topic, CLASSES as usize, &self.destinations, &self.arrived);
            match TopicConsumer::start(&self.consumers, &self.main, feed) {
                Ok(consumer) => *state = State::Consuming(Arc::new(consumer)),
                // The watcher tries again.
                Err(error) => self.report(Some(error)),
            }
        }
    }

    pub(super) async fn close(&self) -> Result<()> {
        let last = replace(&mut *self.state.lock(), State::Closed);
        if let State::Consuming(consumer) = last { consumer.close().await } else { Ok(()) }
    }

    fn is_closed(&self) -> bool {
        matches!(*self.state.lock(), State::Closed)
    }

    fn report(&self, fault: Option<Error>) {
        if fault.is_some() {
            self.arrived.notify_one();
        }
        *self.fault.lock() = fault;
    }

    /// Finds the partitions again if that is due. Blocks.
    fn refresh_partitions(&self, inspector: Inspector<'_>, known: &mut RetryTopicState) -> Result<()> {
        let now = SystemClock.now();
        if known.listed_until.is_some_and(|until| now < until) {
            return Ok(());
        }
        let (partitions, is_whole) = match inspector.partitions_with_leader(&self.topic) {
            Ok(found) => found,
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Refused) => {
                // A topic that does not exist has no retries, and new ones wait in the process.
                self.report(Some(error).filter(|error| error.kind() == ErrorKind::Refused));
                *known = RetryTopicState::default();
                return Ok(());
            }
            Err(error) => return Err(error),
        };
        self.report(None);
        known.partitions = partitions;
        known.listed_until =
            is_whole.then(|| after(now, self.consumers.clients.cluster.options.refresh_interval()));
        Ok(())
    }

    /// Joins or leaves the group, or renews the backup, as the `ends` of the topic demand. Blocks. Runs on the watcher's
    /// thread, while a new retry of this process can call `join` at any time.
    ///
    /// The topic is quiet while its ends stay the same, and this process has no unfinished or uncommitted retry.
    ///
    /// 1. Any activity restarts the quiet time, and cancels the wait for `renew_at`.
    /// 2. Nothing happens before `renew_at`, or while a source in the group has been quiet for less than `LINGER`.
    /// 3. Otherwise, `back_up` decides if the group needs a member, and the source joins or leaves. A topic that has
    ///    never had a record needs neither a backup nor a member.
    fn check(
        &self,
        inspector: Inspector<'_>,
        known: &mut RetryTopicState,
        ends: &ByPartition<i64>,
    ) -> Result<()> {
        let (now, consumer) = (SystemClock.now(), self.consumer());
        let is_busy = consumer.as_ref().is_some_and(|consumer| !consumer.feed.is_idle());
        let quiet_since =
            known.ends.take().filter(|(last, _)| last == ends && !is_busy).map(|(_, since)| since);
        known.renew_at = known.renew_at.filter(|_| quiet_since.is_some());
        known.ends = Some((ends.clone(), quiet_since.unwrap_or(now)));
        let lingers = consumer.is_some() && now < after(quiet_since.unwrap_or(now), LINGER);
        if lingers || known.renew_at.is_some_and(|at| now < at) {
            return Ok(());
        }
        let is_needed = ends.values().any(|end| *end > 0)
            && !self.back_up(inspector, ends).inspect_err(|_| {
                // New records may wait. A member reports it if the coordinator stays away.
                if known.renew_at.is_none() {
                    self.join();
                }
            })?;
        // A source that has joined checks again at the same interval.
        known.renew_at = (!is_needed || consumer.is_some()).then(|| after(now, RENEWAL_INTERVAL));
        match consumer {
            _ if is_needed => self.join(),
            Some(consumer) => self.leave(&consumer),
            None => {}
        }
        Ok(())
    }

    /// Copies the group's offsets to the backup group. Returns false if the group needs a member, because retries are
    /// unfinished or the backup group is forbidden.
    fn back_up(&self, inspector: Inspector<'_>, ends: &ByPartition<i64>) -> Result<bool> {
        let used: Vec<_> = ends.iter().filter(|(_, end)| **end > 0).map(|(id, _)| *id).collect();
        let (topic, backup) = (&self.topic, self.topic.backup());
        let renew = || {
            let mut checkpoints = inspector.commits(topic, &used)?;
            checkpoints.extend(inspector.commits(&backup, &without(&used, &checkpoints))?);
            inspector.commit(&backup, &checkpoints)?;
            // A partition whose commit is not at its end has unfinished retries, unless retention has emptied it.
            let mut open = used.clone();
            open.retain(|id| checkpoints.get(id).is_none_or(|done| done.offset() != ends[id]));
            Ok(inspector.stored(topic, &open)?.values().all(std::ops::Range::is_empty))
        };
        match renew() {
            Err::<_, Error>(error) if error.kind() == ErrorKind::Refused => {
                tracing::debug!(target: LOG, topic = topic.name, error = %Escaped(Chain(&error)), "staying in the group for retries");
                Ok(false)
            }
            result => result,
        }
    }

    /// Leaves the group, unless a retry is unfinished or uncommitted.
    fn leave(&self, consumer: &TopicConsumer) {
        let mut state = self.state.lock();
        if matches!(*state, State::Consuming(_)) && consumer.feed.close_if_idle() {
            consumer.member.force_leave();
            *state = State::Idle;
        }
    }
}

/// The watcher's knowledge about the retries of one queue.
#[derive(Default)]
struct RetryTopicState {
    /// The partitions whose ends the watcher asks for, and the time until which that list holds.
    partitions: Vec<i32>,
    listed_until: Option<Instant>,
    /// The last ends, and the time since which they are the same.
    ends: Option<(ByPartition<i64>, Instant)>,
    /// The time of the next backup. `None` if records may be unfinished.
    renew_at: Option<Instant>,
}

impl RetryTopicState {
    /// Makes the next round list the partitions again.
    fn invalidate_partitions(&mut self) {
        self.listed_until = None;
    }
}
