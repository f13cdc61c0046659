//! A feed, together with the clients that serve it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use super::clients::Clients;
use super::feed::{Feed, Partition, Room, Shares, Token};
use super::fetcher::Fetcher;
use super::member::Member;
use super::names::Topic;
use super::threads::TICK;
use super::watcher::Watcher;
use crate::clock::{Clock, SystemClock, within};
use crate::error::{Error, ErrorKind, Result};
use crate::message::Message;

/// The time limit for the commit before a delivery.
const COUNT_LIMIT: Duration = Duration::from_secs(1);

/// The time limit for a flush. It can need two commits: the one in flight, and its own.
const FLUSH_LIMIT: Duration = Duration::from_secs(9);

/// The time for which the last source of a member waits for its commit before it ends the member.
const LAST_FLUSH_LIMIT: Duration = Duration::from_secs(5);

/// The time limit for the last commit and the leave of a member. The engine gives up after 7 s.
const LEAVE_LIMIT: Duration = Duration::from_millis(6_500);

/// Dropping this closes the feed. Its member then commits, and gives up its partitions.
pub(super) struct Reading {
    pub(super) feed: Arc<Feed>,
    pub(super) member: Arc<Member>,
    fetcher: Arc<Fetcher>,
    _watcher: Arc<Watcher>,
    is_detached: AtomicBool,
}

impl Reading {
    /// Starts to read, and does not wait for the group. `main` is the first topic of the queue.
    pub(super) fn start(clients: &Arc<Clients>, main: &Topic, feed: Arc<Feed>) -> Result<Self> {
        let attach = || {
            let (watcher, fetcher) = (Watcher::get(clients)?, clients.fetchers.attach(clients, main, &feed)?);
            watcher.watch_feed(&feed);
            Ok((watcher, fetcher, clients.members.attach(clients, &feed)?))
        };
        let (_watcher, fetcher, member) = attach().inspect_err(|_: &Error| feed.close())?;
        Ok(Self { feed, member, fetcher, _watcher, is_detached: false.into() })
    }

    /// Returns the reason why no records arrive.
    pub(super) fn health(&self) -> Result<()> {
        self.member.health().and(self.fetcher.health())?;
        self.feed.fault().map_or(Ok(()), |error| Err(error.with_transient(true)))
    }

    /// Adds records that may start to `fetched`. Returns the commit that must come before their start, if one must.
    pub(super) fn take(
        &self,
        room: &mut Room,
        shares: Option<&mut Shares>,
        fetched: &mut Vec<(Message, Token)>,
    ) -> Option<impl Future<Output = ()> + use<>> {
        let mut tokens = Vec::new();
        let must_count = self.feed.take(room, shares, &mut tokens);
        if self.feed.assignment().runs_low() {
            self.fetcher.wake();
        }
        fetched.extend(tokens.into_iter().map(|token| (token.message(&self.feed.topic), token)));
        must_count.then(|| {
            // Without the commit, a crash would not count. That is better than to handle nothing, as while the group
            // waits for a member that has crashed. The committer logs a failure.
            let (limit, commit) =
                (COUNT_LIMIT.saturating_sub(self.member.commit_age()), self.member.commit());
            async move { drop(within(&SystemClock, limit, commit).await) }
        })
    }

    /// Waits until the progress so far is committed.
    pub(super) async fn flush(&self) -> Result<()> {
        self.flush_within(FLUSH_LIMIT).await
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
        let closed = if self.detach() { self.leave().await } else { self.flush_within(LEAVE_LIMIT).await };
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

    async fn leave(&self) -> Result<()> {
        let left = within(&SystemClock, LEAVE_LIMIT, async {
            // A member that ends in a rebalance never learns the new generation, which its commit would need.
            let flushed =
                if self.feed.is_committed() { Ok(()) } else { self.flush_within(LAST_FLUSH_LIMIT).await };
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

impl Drop for Reading {
    fn drop(&mut self) {
        self.feed.close();
        self.detach();
    }
}
