//! Lets several idle sources wait for new entries in one blocking `XREAD`.
//!
//! A broker has one [`SharedReads`], which assigns each source's [`SharedListener`] to a [`SharedRead`]. That has one
//! connection, and repeats its `XREAD` for the streams of all its [`Members`]. Each `XREAD` is a *round*.
//! A *member* is the record of one source in a read: its streams, and the last entry that it knows in each.
//!
//! Without an admin command, only closing its connection ends a blocked read, so adding a source takes a new
//! connection. A source therefore stays in its read while it handles a single message: the next round starts behind
//! that entry.
//!
//! No task runs the rounds. Each source that waits polls the current one, so none depends on the progress of another.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use redis::cluster_routing::Slot;
use redis::{Value, cmd};
use tokio::sync::Notify;

use super::LOG;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::redis::client::connection::Connection;
use crate::drivers::redis::client::errors::Reply;
use crate::drivers::redis::client::listener::{BLOCK_TIME, read_blocking};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

/// The most sources in one read. An entry for any of them starts a new round, whose cost grows with their number.
const MAX_SOURCES: usize = 25;

/// The shortest time for which a round lasts before a new source ends it, so that a starting service connects only a few
/// times.
const MIN_ROUND: Duration = Duration::from_millis(100);

/// The reply of `XREAD`: each stream that has new entries, with the id and the fields of its next entry.
type NewEntries = Vec<(String, Vec<(String, Value)>)>;

/// One `XREAD`. Its result is the connection for the next.
type Round = Shared<BoxFuture<'static, Result<Arc<Connection>>>>;

/// The shared reads of one broker.
pub(super) struct SharedReads {
    /// The connection for commands that do not block.
    pub(super) commands: Arc<Connection>,
    reads: Mutex<Vec<Weak<SharedRead>>>,
    /// True if all keys of a read must have the same slot.
    needs_one_slot: AtomicBool,
}

impl SharedReads {
    pub(super) fn new(commands: Arc<Connection>, in_cluster: bool) -> Arc<Self> {
        Arc::new(Self { commands, reads: Mutex::default(), needs_one_slot: AtomicBool::new(in_cluster) })
    }

    /// Returns a read that has room for a source with this key.
    fn find(&self, key: &str) -> Arc<SharedRead> {
        let slot = self.needs_one_slot.load(Ordering::Relaxed).then(|| Slot::for_key(key));
        let mut reads = self.reads.lock();
        reads.retain(|read| read.strong_count() > 0);
        let with_room = reads.iter().filter(|read| read.strong_count() < MAX_SOURCES);
        let found = with_room.filter_map(Weak::upgrade).find(|read| read.slot == slot);
        found.unwrap_or_else(|| {
            let members = Arc::new(Members {
                commands: Arc::clone(&self.commands),
                key: key.to_owned(),
                list: Mutex::default(),
                joined: Notify::new(),
            });
            let read = Arc::new(SharedRead { slot, members, round: Mutex::default() });
            reads.push(Arc::downgrade(&read));
            read
        })
    }

    /// Learns from a failed read. A proxy can hide a cluster, and has its own text for refusing keys of several servers.
    fn note(&self, error: &Error) {
        let is_about_keys = |reply: &Reply| reply.has(&["CROSSSLOT", "ERR"]) && !reply.is_denial();
        if matches!(error.kind(), ErrorKind::Invalid | ErrorKind::Refused)
            && Reply::of(error).is_some_and(is_about_keys)
        {
            self.needs_one_slot.store(true, Ordering::Relaxed);
        }
    }
}

/// The rounds for some sources. Dropping it closes their connection.
struct SharedRead {
    /// The hash slot of all its keys. `None` if they may have any slots.
    slot: Option<Slot>,
    members: Arc<Members>,
    round: Mutex<Option<Round>>,
}

impl SharedRead {
    /// Returns the round that has not ended, or else a new one.
    fn round(&self) -> Round {
        let mut latest = self.round.lock();
        let connection = match latest.as_ref().map(|round| (round, round.peek())) {
            Some((round, None)) => return round.clone(),
            Some((_, Some(Ok(connection)))) => Arc::clone(connection),
            // The keys may have another server by now.
            Some((_, Some(Err(_)))) | None => self.members.new_connection(),
        };
        let members = Arc::clone(&self.members);
        let round = async move { members.read(connection).await.inspect_err(|_| members.remove_all()) };
        let round = round.boxed().shared();
        // Dropping a connection can call a function of the user, so the lock is released first.
        let _previous = latest.replace(round.clone());
        drop(latest);
        round
    }
}

/// The sources of one read.
struct Members {
    commands: Arc<Connection>,
    /// Chooses the server of a cluster.
    key: String,
    list: Mutex<Vec<Weak<Mutex<Member>>>>,
    joined: Notify,
}

impl Members {
    fn new_connection(&self) -> Arc<Connection> {
        self.commands.sibling(&self.key, "wait")
    }

    /// Visits each member, and forgets those that were dropped or removed. Locks the list first, and then each member.
    fn for_each(&self, mut visit: impl FnMut(&mut Member)) {
        self.list.lock().retain(|member| {
            let Some(member) = member.upgrade() else { return false };
            let mut member = member.lock();
            visit(&mut member);
            member.status != Status::Removed
        });
    }

    fn remove_all(&self) {
        self.for_each(|member| member.status = Status::Removed);
    }

    /// Runs one round, and returns the connection for the next.
    async fn read(&self, connection: Arc<Connection>) -> Result<Arc<Connection>> {
        connection.link(&self.key).await?;
        let (joined, earliest_end) = (self.joined.notified(), after(SystemClock.now(), MIN_ROUND));
        let (keys, ids) = self.streams();
        // A new member is not in this `XREAD`, so the round ends, and the next one starts on a new connection.
        let replacement = async {
            joined.await;
            SystemClock.sleep_until(earliest_end).await;
            // The old read goes on meanwhile. If the server has no room for both, the next round connects again.
            let next = self.new_connection();
            if let Err(error) = next.link(&self.key).await {
                tracing::debug!(target: LOG, error = %Escaped(Chain(&error)), "cannot connect before ending a blocked read");
            }
            next
        };
        let reply = tokio::select! {
            biased;
            reply = read_blocking::<Option<NewEntries>>(&connection, &keys, &ids, BLOCK_TIME) => reply?,
            next = replacement => return Ok(next),
        };
        match reply {
            Some(news) => news.iter().for_each(|news| self.for_each(|member| member.note(news))),
            // Another server may have taken over.
            None => self.remove_all(),
        }
        Ok(connection)
    }

    /// Returns each watched stream once, with the lowest of its ids.
    fn streams(&self) -> (Vec<String>, Vec<String>) {
        let mut streams = BTreeMap::new();
        self.for_each(|member| {
            for (key, id) in member.keys.iter().zip(&member.ids) {
                if streams.get(key).is_none_or(|other: &String| is_after(other, id)) {
                    streams.insert(key.clone(), id.clone());
                }
            }
        });
        streams.into_iter().unzip()
    }
}

/// A source in a read. It has fetched, or has been told of, all entries up to its ids.
struct Member {
    keys: Vec<String>,
    ids: Vec<String>,
    status: Status,
}

/// The state of a member. Rounds and the source change it under the member's lock.
///
/// ```text
/// UpToDate   -> HasEntries   a round finds an entry
/// HasEntries -> UpToDate     a wait of the source ends because of that
/// HasEntries -> Removed      a round finds another entry first
/// any        -> Removed      a round fails, or another server may have taken over
/// ```
///
/// `Removed` is final. It ends the current wait, and the next one joins as a new member.
#[derive(Clone, Copy, PartialEq)]
enum Status {
    UpToDate,
    /// The next wait of the source ends at once.
    HasEntries,
    /// No further round watches its streams.
    Removed,
}

impl Member {
    /// Advances the ids past a round's entries. A member that gets entries twice without a wait in between is removed.
    fn note(&mut self, news: &NewEntries) {
        let mut has_entries = false;
        for (key, id) in self.keys.iter().zip(&mut self.ids) {
            let next = news.iter().find(|(stream, _)| stream == key).and_then(|(_, entries)| entries.first());
            if let Some((next, _)) = next.filter(|(next, _)| is_after(next, id)) {
                id.clone_from(next);
                has_entries = true;
            }
        }
        if has_entries {
            // Otherwise, the rounds would walk through the backlog of a source that does not wait.
            let is_first = self.status == Status::UpToDate;
            self.status = if is_first { Status::HasEntries } else { Status::Removed };
        }
    }
}

/// Compares two stream ids numerically.
fn is_after(id: &str, other: &str) -> bool {
    let numbers = |id: &str| {
        let (time, sequence) = id.split_once('-')?;
        Some((time.parse::<u64>().ok()?, sequence.parse::<u64>().ok()?))
    };
    numbers(id) > numbers(other)
}

/// A source's handle on its read. Dropping it leaves the read.
struct Membership {
    read: Arc<SharedRead>,
    member: Arc<Mutex<Member>>,
}

impl Membership {
    /// Takes the ids of a later fetch. Returns false if the source must join again.
    fn renew(&self, ids: &[String]) -> bool {
        let mut member = self.member.lock();
        if member.status == Status::UpToDate {
            member.ids = ids.to_vec();
        }
        member.status != Status::Removed
    }

    /// Returns true if a wait must end.
    fn take_wakeup(&self) -> bool {
        let mut member = self.member.lock();
        let has_entries = member.status != Status::UpToDate;
        if member.status == Status::HasEntries {
            member.status = Status::UpToDate;
        }
        has_entries
    }

    async fn wait_for_entries(&self) -> Result<()> {
        loop {
            // In the other order, a round could find the entry and be replaced in between.
            let round = self.read.round();
            if self.take_wakeup() {
                return Ok(());
            }
            round.await?;
        }
    }
}

/// Listens to the same streams in each call, together with other sources.
pub(super) struct SharedListener {
    reads: Arc<SharedReads>,
    membership: Mutex<Option<Arc<Membership>>>,
}

impl SharedListener {
    pub(super) fn new(reads: Arc<SharedReads>) -> Self {
        Self { reads, membership: Mutex::default() }
    }

    /// Waits until a stream has an entry after its id, or until `has_changed` finds a change that no entry announces.
    /// All `keys` must have the same slot. Cancel safe.
    pub(super) async fn wait<F: Future<Output = Result<bool>>>(
        &self,
        keys: &[String; 3],
        ids: &[String; 3],
        has_changed: impl Fn() -> F,
    ) -> Result<()> {
        let current = self.membership.lock().clone();
        let membership = match current.filter(|membership| membership.renew(ids)) {
            Some(membership) => membership,
            // A source that cannot read its own streams must not join, because it would fail the read for all.
            None if self.has_entry(keys, ids).await? => return Ok(()),
            None => self.join(keys, ids),
        };
        let changed = async {
            loop {
                SystemClock.sleep(BLOCK_TIME).await;
                if has_changed().await? {
                    return Ok(());
                }
            }
        };
        tokio::select! {
            news = membership.wait_for_entries() => news.inspect_err(|error| self.reads.note(error)),
            changed = changed => changed,
        }
    }

    async fn has_entry(&self, keys: &[String; 3], ids: &[String; 3]) -> Result<bool> {
        let read = cmd("XREAD").arg("COUNT").arg(1).arg("STREAMS").arg(keys).arg(ids).take();
        Ok(self.reads.commands.run::<Value>("wait", &keys[0], &read).await? != Value::Nil)
    }

    fn join(&self, keys: &[String; 3], ids: &[String; 3]) -> Arc<Membership> {
        self.leave();
        let read = self.reads.find(&keys[0]);
        let member = Member { keys: keys.to_vec(), ids: ids.to_vec(), status: Status::UpToDate };
        let member = Arc::new(Mutex::new(member));
        read.members.list.lock().push(Arc::downgrade(&member));
        read.members.joined.notify_waiters();
        let membership = Arc::new(Membership { read, member });
        *self.membership.lock() = Some(Arc::clone(&membership));
        membership
    }

    /// Leaves the read until the next wait. The last source that leaves closes its connection.
    pub(super) fn leave(&self) {
        let _membership = self.membership.lock().take();
    }
}
