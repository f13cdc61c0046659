//! A member of a consumer group, as the driver sees it.
//!
//! One thread polls (`session`, `rebalance`), and another one commits (`committer`), because a commit can block for a
//! whole rebalance. They share the `assignment` with the driver. Its parts do no I/O.

mod assignment;
mod committer;
mod partition;
mod rebalance;
mod session;
mod token;

use std::sync::atomic::AtomicI32;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};

use tokio::sync::{Notify, watch};

pub(super) use partition::Room;
pub(super) use token::Token;

use self::assignment::Assignment;
use self::committer::Requests;
use super::LOG;
use super::browse::with_reader;
use super::connection::Cluster;
use super::names::{Role, Topic};
use super::threads::{TICK, Thread, lock, panicked};
use crate::clock::{Clock, SystemClock, within};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// The longest wait for a join. A group waits 45 s for a member that has crashed.
const JOIN_LIMIT: Duration = Duration::from_secs(60);

/// The time limits for the commit before a delivery, and for that of a flush.
const COUNT_LIMIT: Duration = Duration::from_secs(1);
const FLUSH_LIMIT: Duration = Duration::from_secs(5);

pub(super) struct Member {
    shared: Arc<Shared>,
    thread: Thread,
}

/// The state that the threads of a member share with the driver.
struct Shared {
    topic: Topic,
    assignment: Mutex<Assignment>,
    status: watch::Sender<Status>,
    commits: Requests,
    /// The number of partitions that begin at their end if the group has no commit.
    skipped_partitions: AtomicI32,
    /// Wakes the driver when a fetch may find something.
    arrived: Arc<Notify>,
}

#[derive(Clone)]
enum Status {
    Joining,
    Joined,
    /// The member keeps trying, unless it has ended.
    Failing(Error),
}

impl Shared {
    fn assignment(&self) -> MutexGuard<'_, Assignment> {
        lock(&self.assignment)
    }

    fn failure(&self) -> Option<Error> {
        match &*self.status.borrow() {
            Status::Failing(error) => Some(error.clone()),
            Status::Joining | Status::Joined => None,
        }
    }
}

impl Member {
    /// Starts a member, and waits for its first partitions, which may be none.
    pub(super) async fn join(cluster: &Arc<Cluster>, topic: &Topic, arrived: &Arc<Notify>) -> Result<Self> {
        let skipped = match cluster.options.starts_at_end(topic) {
            true => with_reader(cluster, "open", topic, |reader| reader.skipped_partitions()).await?,
            false => 0,
        };
        let (status, mut changes) = watch::channel(Status::Joining);
        let shared = Arc::new(Shared {
            topic: topic.clone(),
            assignment: Mutex::default(),
            status,
            commits: Requests::default(),
            skipped_partitions: skipped.into(),
            arrived: Arc::clone(arrived),
        });
        let parts = (Arc::clone(cluster), Arc::clone(&shared));
        let thread = cluster.threads.spawn(move |stop| session::run(&parts.0, &parts.1, stop))?;
        let is_decided = |status: &Status| match status {
            Status::Joining => false,
            Status::Joined => true,
            Status::Failing(error) => !error.is_transient(),
        };
        if within(&SystemClock, JOIN_LIMIT, changes.wait_for(is_decided)).await.is_none() {
            tracing::warn!(target: LOG, group = topic.group, "the group has not assigned partitions after 60 s");
        }
        shared.failure().map_or(Ok(Self { shared, thread }), Err)
    }

    pub(super) fn role(&self) -> Role {
        self.shared.topic.role
    }

    /// Returns the reason why no records arrive.
    pub(super) fn health(&self) -> Result<()> {
        match (self.thread.has_ended(), self.shared.failure()) {
            (true, failure) => Err(failure.unwrap_or_else(panicked).with_transient(false)),
            (false, failure) => failure.map_or(Ok(()), |error| Err(error.with_transient(true))),
        }
    }

    pub(super) fn next_due(&self) -> Option<SystemTime> {
        self.shared.assignment().next_due()
    }

    /// Adds records that may start to `fetched`.
    pub(super) async fn take(&self, room: &mut Room, fetched: &mut Vec<(Message, Token)>) {
        let mut tokens = Vec::new();
        let (must_count, runs_low) = {
            let mut assignment = self.shared.assignment();
            (assignment.take(room, &mut tokens, SystemClock.wall()), assignment.runs_low())
        };
        if runs_low {
            self.thread.wake();
        }
        if must_count {
            // After a failure, a crash would not count. That is better than to handle nothing. The committer logs it.
            drop(within(&SystemClock, COUNT_LIMIT, self.shared.commits.commit()).await);
        }
        fetched.extend(tokens.into_iter().map(|token| (token.message(&self.shared.topic), token)));
    }

    /// Finishes deliveries that all have the [same owner](Token::has_same_owner), so they are lost together.
    pub(super) fn finish<'a>(&self, tokens: impl Iterator<Item = &'a Token>) -> Result<()> {
        let mut tokens = tokens.peekable();
        let Some(first) = tokens.peek() else { return Ok(()) };
        self.shared.assignment().of(first).ok_or_else(stale)?.finish(tokens);
        Ok(())
    }

    pub(super) fn requeue(&self, token: &Token) -> Result<()> {
        self.shared.assignment().of(token).ok_or_else(stale)?.requeue(token);
        self.shared.arrived.notify_one();
        Ok(())
    }

    /// Waits until the progress so far is committed.
    pub(super) async fn flush(&self) -> Result<()> {
        let mut failure = Error::new(ErrorKind::Timeout, "commit");
        let committed = within(&SystemClock, FLUSH_LIMIT, async {
            while !self.shared.assignment().is_committed() {
                let Err(error) = self.shared.commits.commit().await else { break };
                failure = error;
                SystemClock.sleep(TICK).await;
            }
        });
        committed.await.ok_or(failure)
    }

    /// Commits, and leaves the group. The engine limits the time.
    pub(super) async fn leave(&self) -> Result<()> {
        self.shared.assignment().close();
        let committed = self.flush().await;
        self.thread.stop().await;
        committed
    }
}

pub(super) fn stale() -> Error {
    Error::new(ErrorKind::Stale, "settle").with_message("the group has assigned the partition again")
}
