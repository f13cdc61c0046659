//! The members of consumer groups. A member gets partitions for its topics, and commits them. It fetches no records.
//!
//! The state of each consumed topic is a [`Feed`]. This file decides which feeds share a member, and has the handle
//! that sources use. The member itself runs in `session`, on three threads: one polls and another one commits, because
//! each can block for a whole rebalance, and a third one watches the session timeout.
//!
//! A "static" member has a `group.instance.id`, and keeps its place in the group while its process restarts.

mod session;

use std::collections::HashMap;
use std::mem::take;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use tokio::sync::{oneshot, watch};

use super::LOG;
use super::clients::Clients;
use super::feed::Feed;
use super::names::{Role, Topic};
use super::threads::{Thread, panicked};
use crate::clock::{Clock, SystemClock, within};
use crate::error::{Error, ErrorKind, Result};

/// The longest wait for a join. A group waits 45 s for a member that has crashed.
const JOIN_TIMEOUT: Duration = Duration::from_secs(60);

/// The time without a reply from the coordinator that counts as an outage. A new one is elected sooner.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);

/// The group members that one `Broker` runs.
#[derive(Default)]
pub(super) struct Members {
    /// The members that can take further feeds. Lock this before a member's `attached_feeds`.
    all: Mutex<Vec<Weak<Member>>>,
    /// The number of sources that are about to join. A member waits for them, so that all cause one rebalance.
    opening: Arc<AtomicUsize>,
    /// The session timeouts that the cluster has reported, by group.
    session_timeouts: Mutex<HashMap<String, Duration>>,
}

impl Members {
    pub(super) fn opening(&self) -> Opening<'_> {
        self.opening.fetch_add(1, SeqCst);
        Opening(self)
    }

    pub(super) fn set_session_timeout(&self, group: &str, timeout: Duration) {
        self.session_timeouts.lock().insert(group.into(), timeout);
    }

    /// Returns the member that serves `feed` until that is closed.
    pub(super) fn attach(&self, clients: &Arc<Clients>, feed: &Arc<Feed>) -> Result<Arc<Member>> {
        let options = &clients.cluster.options;
        let topic = &feed.topic;
        let now = SystemClock.now();
        let mut all = self.all.lock();
        all.retain(|member| member.strong_count() > 0);
        // The id of a static member has the name of its topic.
        let is_shared = topic.role == Role::Main && !options.is_static(topic);
        let mut siblings = Vec::from_iter(all.iter().filter_map(Weak::upgrade));
        siblings.retain(|member| is_shared && member.could_serve(topic));
        if let Some(member) = choose(&siblings, feed, options.max_members) {
            let mut attached_feeds = member.shared.attached_feeds.lock();
            // Its last source can have closed meanwhile.
            if attached_feeds.attached > 0 {
                attached_feeds.feeds.push(Arc::clone(feed));
                attached_feeds.changed_at = now;
                attached_feeds.attached += 1;
                return Ok(Arc::clone(member));
            }
        }
        let follows_another =
            siblings.iter().any(|member| matches!(*member.shared.status.borrow(), Status::Joined));
        let shared = Arc::new(Shared {
            first: topic.clone(),
            attached_feeds: Mutex::new(AttachedFeeds {
                feeds: vec![Arc::clone(feed)],
                changed_at: now,
                attached: 1,
            }),
            status: watch::Sender::new(Status::Joining),
            commits: CommitRequests::default(),
            opening: Arc::clone(&self.opening),
            revoking_since: Mutex::default(),
            must_leave: false.into(),
            session_timeout: self
                .session_timeouts
                .lock()
                .get(&topic.group)
                .copied()
                .unwrap_or(options.session_timeout()),
            is_expired: false.into(),
        });
        let parts = (Arc::clone(clients), Arc::clone(&shared));
        let thread = clients.cluster.threads.spawn(move |stop| session::run(&parts.0, &parts.1, stop))?;
        let member = Arc::new(Member { shared, thread, follows_another });
        all.extend(is_shared.then(|| Arc::downgrade(&member)));
        Ok(member)
    }
}

/// Returns the member that a feed shares, or `None` if it gets its own.
///
/// The sticky assignors of both protocols balance only the total number of partitions of each member. With one member for
/// two topics, each process can get a whole topic, so a second process adds nothing to either. Topics with one partition
/// need the opposite: with a member for each, all would stay in the first process.
fn choose<'a>(members: &'a [Arc<Member>], feed: &Feed, max_members: usize) -> Option<&'a Arc<Member>> {
    if feed.partition_count == 1
        && let Some(member) = members.iter().find(|member| member.has_only_single_partitions())
    {
        return Some(member);
    }
    if members.len() < max_members {
        return None;
    }
    tracing::info!(
        target: LOG, topic = feed.topic.name, max_members,
        "the topic shares a group member with other topics, so its partitions may be spread unevenly across \
         processes; for an even spread, raise `max_members` in the URL"
    );
    members.iter().min_by_key(|member| member.shared.attached_feeds.lock().attached)
}

/// Counts a source as about to join, until this is dropped.
pub(super) struct Opening<'a>(&'a Members);

impl Drop for Opening<'_> {
    fn drop(&mut self) {
        self.0.opening.fetch_sub(1, SeqCst);
    }
}

/// A running member. Dropping this makes it leave its group.
pub(super) struct Member {
    shared: Arc<Shared>,
    thread: Thread,
    /// True if the group had already accepted a member of this `Broker` for other topics.
    follows_another: bool,
}

impl Member {
    /// Returns true if this member is healthy, is in the topic's group, and does not have the topic yet.
    fn could_serve(&self, topic: &Topic) -> bool {
        let attached_feeds = self.shared.attached_feeds.lock();
        self.shared.first.group == topic.group
            && attached_feeds.attached > 0
            && attached_feeds.feeds.iter().all(|feed| feed.topic.name != topic.name)
            && self.health().is_ok()
    }

    fn has_only_single_partitions(&self) -> bool {
        self.shared.feeds().iter().all(|feed| feed.partition_count == 1)
    }

    /// Waits until the member has its first partitions, which may be none.
    pub(super) async fn until_joined(&self) -> Result<()> {
        // The other member has shown that the settings fit. A rebalance for each queue would only delay the start.
        if self.follows_another {
            return self.shared.failure().map_or(Ok(()), Err);
        }
        let is_decided = |status: &Status| match status {
            Status::Joining => false,
            Status::Joined => true,
            Status::Failing(error) => !error.is_transient(),
        };
        let mut changes = self.shared.status.subscribe();
        if within(&SystemClock, JOIN_TIMEOUT, changes.wait_for(is_decided)).await.is_none() {
            let group = &self.shared.first.group;
            tracing::warn!(
                target: LOG, group,
                "still waiting for the consumer group to assign partitions after 60 s, so nothing is being \
                 consumed yet; check whether another group member is delaying the rebalance"
            );
        }
        self.shared.failure().map_or(Ok(()), Err)
    }

    /// Returns the reason why the member gets no partitions.
    pub(super) fn health(&self) -> Result<()> {
        match (self.thread.has_ended(), self.shared.failure().or_else(|| self.shared.stalled_revocation())) {
            (true, failure) => Err(failure.unwrap_or_else(panicked).with_transient(false)),
            (false, failure) => failure.map_or(Ok(()), |error| Err(error.with_transient(true))),
        }
    }

    /// Starts a commit now, and returns its result.
    pub(super) fn commit(&self) -> impl Future<Output = Result<()>> + use<> {
        self.shared.commits.commit()
    }

    /// Returns the time for which the current commit has run.
    pub(super) fn commit_age(&self) -> Duration {
        self.shared.commits.age()
    }

    /// Returns the error of the last commit.
    pub(super) fn commit_failure(&self) -> Option<Error> {
        self.shared.commits.failure.lock().clone()
    }

    /// Notes that one of its feeds is closed. Returns true if it was the last one.
    pub(super) fn detach(&self) -> bool {
        let mut attached_feeds = self.shared.attached_feeds.lock();
        (attached_feeds.changed_at, attached_feeds.attached) =
            (SystemClock.now(), attached_feeds.attached.saturating_sub(1));
        attached_feeds.attached == 0
    }

    /// Commits, and leaves the group.
    pub(super) async fn stop(&self) {
        self.thread.stop().await;
    }

    /// Leaves the group even as a static member, because no restart follows.
    pub(super) fn force_leave(&self) {
        self.shared.must_leave.store(true, SeqCst);
    }
}

/// The state that the threads of a member share with the sources.
struct Shared {
    /// The first topic, which decides about the group and the settings.
    first: Topic,
    attached_feeds: Mutex<AttachedFeeds>,
    status: watch::Sender<Status>,
    commits: CommitRequests,
    /// The counter in [`Members`] of the sources that are about to join.
    opening: Arc<AtomicUsize>,
    /// The time since which the session has waited for a commit, to give up partitions. It reports nothing in that time.
    revoking_since: Mutex<Option<Instant>>,
    /// True if even a static member must leave its group when it stops.
    must_leave: AtomicBool,
    session_timeout: Duration,
    /// True while the group may have given the partitions to other members.
    is_expired: AtomicBool,
}

/// The feeds of a member. Their topics differ. A closed feed stays until the group has taken its partitions.
struct AttachedFeeds {
    feeds: Vec<Arc<Feed>>,
    changed_at: Instant,
    /// The number of feeds that are not [detached](Member::detach). At 0, the member takes no new one.
    attached: usize,
}

/// What a member reports to its sources. Only the polling thread changes it, and it never returns to `Joining`.
///
/// Each assignment sets `Joined`, even an empty one. An error sets `Failing`, which lasts until the next assignment, or
/// until the periodic check finds the coordinator reachable again. That check does not clear a refusal.
#[derive(Clone)]
enum Status {
    Joining,
    Joined,
    /// The member keeps trying, unless it has ended.
    Failing(Error),
}

impl Shared {
    fn feeds(&self) -> Vec<Arc<Feed>> {
        self.attached_feeds.lock().feeds.clone()
    }

    fn failure(&self) -> Option<Error> {
        match &*self.status.borrow() {
            Status::Failing(error) => Some(error.clone()),
            Status::Joining | Status::Joined => None,
        }
    }

    fn lost_coordinator(&self) -> Error {
        let text = "the group coordinator is not responding; check that a majority of the brokers and \
            controllers are running";
        Error::new(ErrorKind::Disconnected, "receive")
            .with_message(text)
            .with_context("group", &self.first.group)
    }

    /// Returns an error if the session is held up by a commit that gets no reply.
    fn stalled_revocation(&self) -> Option<Error> {
        let waited = SystemClock.now().saturating_duration_since((*self.revoking_since.lock())?);
        // Both the revocation and the commit must have waited that long.
        (waited.min(self.commits.age()) >= SILENCE_TIMEOUT).then(|| self.lost_coordinator())
    }

    fn fail(&self, error: Error) {
        self.status.send_replace(Status::Failing(error));
        self.feeds().iter().for_each(|feed| feed.wake_driver());
    }

    /// Asks the watcher to check all topics, after an error that names none.
    fn request_checks(&self) {
        self.feeds().iter().for_each(|feed| feed.needs_check.store(true, SeqCst));
    }
}

type Waiter = oneshot::Sender<Result<()>>;

/// The callers that wait for the next commit. The committer thread sleeps on `changed`, and replies to them.
#[derive(Default)]
struct CommitRequests {
    waiters: Mutex<Vec<Waiter>>,
    changed: Condvar,
    /// The start of the first commit that has not succeeded yet.
    pending_since: Mutex<Option<Instant>>,
    /// The error of the last commit.
    failure: Mutex<Option<Error>>,
}

impl CommitRequests {
    /// Starts a commit now, and returns its result.
    fn commit(&self) -> impl Future<Output = Result<()>> + use<> {
        let ((waiter, result), mut waiters) = (oneshot::channel(), self.waiters.lock());
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push(waiter);
        self.changed.notify_one();
        async { result.await.map_err(|_| panicked())? }
    }

    /// Returns the time for which the member has waited for the coordinator to reply.
    fn age(&self) -> Duration {
        self.pending_since.lock().map_or(Duration::ZERO, |since| SystemClock.now() - since)
    }

    /// Blocks until a commit is requested or `interval` has passed. Returns the callers that get its result.
    fn next(&self, interval: Duration) -> Vec<Waiter> {
        let mut waiters = self.waiters.lock();
        self.changed.wait_while_for(&mut waiters, |waiters| waiters.is_empty(), interval);
        take(&mut waiters)
    }
}
