//! Shares a few connections and one polling loop among the sources of a broker.
//!
//! A connection works only while its tokio runtime runs. So [`Watchers`] keeps one [`Watcher`] for each runtime, and
//! each source has a [`WatcherHandle`]. A watcher owns a [`Pool`] of connections. It watches the queues of all waiting
//! sources, with one statement and with `LISTEN`, and wakes them through `waiters.rs`.
//!
//! No task is spawned for that: one of the waiting sources runs the loop, and another takes over when it stops waiting.

use std::collections::HashMap;
use std::convert::Infallible;
use std::mem::replace;
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::{self, Handle};
use tokio_postgres::types::Type;

use super::connection::Connection;
use super::head::Head;
use super::queues::live_queues;
use super::session::{Profile, SETTLING, Server, Session, TIMEOUT};
use super::waiters::Waiter;
use crate::clock::{Clock, SystemClock, after};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Returns the queues among `$1` whose sources should fetch. Its four conditions are, in their order:
///
/// 1. The server has become read-only. A fetch then fails, and leaves that server.
/// 2. The queue has a ready message behind its head, the place where scans start (see `head.rs`). `$2` and `$3` have the
///    `due_at` and the `number` of each head.
/// 3. The queue is missing, is being converted to a plain one, or is keyed and `$has_notes`, so that a fetch may find
///    messages to promote (see `keyed.rs`).
/// 4. One of the messages `$4`, which lie before the heads and were leased, is ready again.
macro_rules! poll {
    ($has_notes:literal) => {
        concat!(
            "
SELECT name FROM unnest($1, $2, $3) AS watched (name, head_due_at, head_number)
WHERE current_setting('transaction_read_only')::bool OR (
    SELECT true FROM windlass.messages
    WHERE queue = name AND (due_at, number) > (head_due_at::timestamptz, head_number)
        AND due_at <= now() AND leased_until <= now()
    ORDER BY due_at, number LIMIT 1
) OR name <> ALL(ARRAY(
    SELECT name FROM ",
            live_queues!(),
            " WHERE name = ANY($1)
    AND CASE WHEN max_per_key IS NULL THEN NOT is_converting ELSE NOT ",
            $has_notes,
            " END
)) OR name = ANY(ARRAY(
    SELECT queue FROM windlass.messages WHERE number = ANY($4) AND greatest(due_at, leased_until) <= now()
    ORDER BY number
))"
        )
    };
}

/// Calls no function, so plain queues need no grant for one. It always wakes the sources of a keyed queue, which then
/// switch the broker to `POLL_WITH_NOTES`.
const POLL: &str = poll!("true");
const POLL_WITH_NOTES: &str = poll!("windlass.noted_since(name) IS NOT NULL");

static POLLING: LazyLock<Profile> = LazyLock::new(|| Profile::new(TIMEOUT).with_indexes());

/// The watchers of a broker.
pub(super) struct Watchers {
    server: Arc<Server>,
    /// The largest number of connections in the pool of each watcher.
    connections: usize,
    by_runtime: Mutex<HashMap<runtime::Id, Weak<Watcher>>>,
}

impl Watchers {
    pub(super) fn new(server: &Arc<Server>, connections: usize) -> Arc<Self> {
        Arc::new(Self { server: Arc::clone(server), connections, by_runtime: Mutex::default() })
    }

    pub(super) fn join(self: &Arc<Self>, queue: &str) -> WatcherHandle {
        let (waiter, state) = (self.server.waiters.add(queue), Mutex::new(HandleState::Unused));
        WatcherHandle { watchers: Arc::clone(self), queue: queue.to_owned(), waiter, state }
    }

    fn for_current_runtime(&self) -> Arc<Watcher> {
        let (id, mut watchers) = (Handle::current().id(), self.by_runtime.lock());
        watchers.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            let watcher = Watcher::new(&self.server, self.connections);
            watchers.retain(|_, watcher| watcher.strong_count() > 0);
            watchers.insert(id, Arc::downgrade(&watcher));
            watcher
        })
    }
}

enum HandleState {
    /// The first call chooses the watcher, because a source can move to another runtime after it was opened.
    Unused,
    Joined(Arc<Watcher>),
    Left,
}

/// The access of one source to a [`Watcher`] and its connections. Closing or dropping it gives up the source's share.
pub(super) struct WatcherHandle {
    watchers: Arc<Watchers>,
    queue: String,
    waiter: Arc<Waiter>,
    state: Mutex<HandleState>,
}

impl WatcherHandle {
    fn watcher(&self) -> Result<Arc<Watcher>> {
        let mut state = self.state.lock();
        match &*state {
            HandleState::Unused => {
                let watcher = self.watchers.for_current_runtime();
                watcher.pool.add_source();
                *state = HandleState::Joined(Arc::clone(&watcher));
                Ok(watcher)
            }
            HandleState::Joined(watcher) => Ok(Arc::clone(watcher)),
            HandleState::Left => Err(closed()),
        }
    }

    /// Returns the connection for one call.
    pub(super) fn connection(&self) -> Result<Arc<Connection>> {
        self.watcher()?.pool.least_busy()
    }

    /// Notes that a fetch starts, which finds all messages that were announced so far.
    pub(super) fn begin_fetch(&self) {
        self.waiter.reset();
    }

    pub(super) fn lost_connections(&self) -> u64 {
        self.watchers.server.dialer.lost_connections()
    }

    pub(super) fn note_keyed_queue(&self) {
        self.watchers.server.has_keyed_queues.store(true, Ordering::Relaxed);
    }

    /// Ends the current wait, or the next one.
    pub(super) fn wake(&self) {
        self.waiter.wake();
    }

    /// Waits until the queue may have a message. Polls start at `head`. Cancel safe.
    pub(super) async fn wait(&self, head: Option<Arc<Head>>) {
        // The next fetch reports the error.
        let Ok(watcher) = self.watcher() else { return };
        tokio::select! {
            biased;
            () = self.waiter.wait(head) => {}
            never = Box::pin(watcher.watch()) => match never {},
        }
    }

    pub(super) async fn close(&self) {
        if let Some(connection) = self.leave() {
            connection.close().await;
        }
    }

    /// Returns a connection that the other sources do not need.
    fn leave(&self) -> Option<Connection> {
        self.watchers.server.waiters.remove(&self.queue, &self.waiter);
        let state = replace(&mut *self.state.lock(), HandleState::Left);
        if let HandleState::Joined(watcher) = state { watcher.pool.remove_source() } else { None }
    }
}

impl Drop for WatcherHandle {
    fn drop(&mut self) {
        self.leave();
    }
}

struct PollState {
    next_poll: Instant,
    /// The number of polls so far, which selects the connection for the next one.
    polls: usize,
    /// The number of connections that the broker had lost at the last poll.
    lost_connections: u64,
    /// The last session that was asked to listen.
    listener: Weak<Session>,
}

/// The connections and the polling that several sources share.
struct Watcher {
    pool: Pool,
    server: Arc<Server>,
    /// The waiting source that holds this lock polls for all of them.
    poll_state: tokio::sync::Mutex<PollState>,
}

impl Watcher {
    fn new(server: &Arc<Server>, connections: usize) -> Arc<Self> {
        let (next_poll, lost_connections) = (SystemClock.now(), server.dialer.lost_connections());
        let poll_state = tokio::sync::Mutex::new(PollState {
            next_poll,
            polls: 0,
            lost_connections,
            listener: Weak::new(),
        });
        Arc::new(Self { pool: Pool::new(server, connections), server: Arc::clone(server), poll_state })
    }

    /// Watches until the future is dropped. Then the next waiting source takes over.
    async fn watch(&self) -> Infallible {
        let mut poll_state = self.poll_state.lock().await;
        loop {
            let listening = self.listen(&mut poll_state).await;
            SystemClock.sleep_until(poll_state.next_poll).await;
            let (awaited, started) = (self.server.waiters.awaited(), SystemClock.now());
            let ready = match listening {
                Ok(()) => self.poll(&awaited, poll_state.polls).await,
                Err(error) => Err(error),
            };
            (poll_state.next_poll, poll_state.polls) =
                (after(started, POLL_INTERVAL), poll_state.polls.wrapping_add(1));
            let all = || awaited.iter().map(|(queue, _)| queue.clone()).collect();
            let mut ready = ready.unwrap_or_else(|error| {
                // Each source fetches, and reports the error if it lasts.
                tracing::debug!(target: "windlass::postgres", error = %Escaped(Chain(&error)), "could not poll the queues");
                all()
            });
            let lost_connections = self.server.dialer.lost_connections();
            if replace(&mut poll_state.lost_connections, lost_connections) != lost_connections {
                // A source notices the loss at its next fetch, and then repeats its checks.
                ready = all();
            }
            ready.iter().for_each(|queue| self.server.waiters.wake(queue));
        }
    }

    /// Listens on the first connection, if it is new. Returns an error only if it cannot be opened.
    async fn listen(&self, poll_state: &mut PollState) -> Result<()> {
        let connection = self.pool.first()?;
        let session = connection.session().await?;
        if Weak::as_ptr(&poll_state.listener) != Arc::as_ptr(&session) {
            match listen(&connection).await {
                Ok(true) => {}
                Ok(false) => {
                    tracing::debug!(target: "windlass::postgres", "a pooler is in use, so sources only poll")
                }
                Err(error) => {
                    let error = Chain(&error);
                    tracing::warn!(
                        target: "windlass::postgres", error = %Escaped(&error),
                        "new messages may be delivered slightly later, because windlass failed to run \
                         `LISTEN`; consumers will poll instead, and no messages are lost"
                    );
                }
            }
            poll_state.listener = Arc::downgrade(&session);
        }
        Ok(())
    }

    /// Uses the open connections in turn, so that no firewall drops an idle one.
    async fn poll(&self, awaited: &[(String, Option<Arc<Head>>)], number: usize) -> Result<Vec<String>> {
        let (start, queues) = (Head::start(), Vec::from_iter(awaited.iter().map(|(queue, _)| queue)));
        let heads = Vec::from_iter(awaited.iter().map(|(_, head)| head.as_deref().unwrap_or(&start)));
        let (times, numbers): (Vec<_>, Vec<_>) =
            heads.iter().map(|head| (&head.position.0, head.position.1)).unzip();
        let leased = Vec::from_iter(heads.iter().flat_map(|head| &head.leased));
        let values = [
            (&queues as _, Type::TEXT_ARRAY),
            (&times as _, Type::TEXT_ARRAY),
            (&numbers as _, Type::INT8_ARRAY),
            (&leased as _, Type::INT8_ARRAY),
        ];
        let poll = if self.server.has_keyed_queues.load(Ordering::Relaxed) { POLL_WITH_NOTES } else { POLL };
        let rows = self.pool.round_robin(number)?.query_with("receive", &POLLING, poll, &values).await?;
        Ok(rows.iter().filter_map(|row| row.get(0)).collect())
    }
}

/// Returns false behind a pooler, whose other clients would get the notifications.
async fn listen(connection: &Connection) -> Result<bool> {
    let profile = Profile::bare(TIMEOUT);
    let is_direct = connection.run("listen", &profile, async |session| Ok(session.is_direct().await)).await?;
    if is_direct {
        connection.query_with("listen", &profile, "LISTEN windlass", &[]).await?;
    }
    Ok(is_direct)
}

/// Has one connection for each source, up to a limit. Each one opens when it is needed.
///
/// Calls are pipelined, so none waits for a free connection. Each running call holds one clone of its `Arc`.
struct Pool {
    server: Arc<Server>,
    limit: usize,
    state: Mutex<PoolState>,
}

#[derive(Default)]
struct PoolState {
    sources: usize,
    connections: Vec<Arc<Connection>>,
}

impl Pool {
    fn new(server: &Arc<Server>, limit: usize) -> Self {
        Self { server: Arc::clone(server), limit, state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        self.state.lock()
    }

    fn add_source(&self) {
        let mut state = self.lock();
        state.sources += 1;
        if state.connections.len() < self.limit {
            let profile = SETTLING.clone();
            state.connections.push(Arc::new(Connection::new(&self.server, "consume", profile)));
        }
    }

    /// Returns a connection that the other sources do not need. If a call still uses it, it closes after that call.
    fn remove_source(&self) -> Option<Connection> {
        let mut state = self.lock();
        state.sources -= 1;
        let sources = state.sources;
        let unneeded = (state.connections.len() > sources).then(|| state.connections.pop());
        drop(state);
        Arc::into_inner(unneeded??)
    }

    /// Returns the connection with the fewest running calls.
    fn least_busy(&self) -> Result<Arc<Connection>> {
        self.lock()
            .connections
            .iter()
            .min_by_key(|connection| Arc::strong_count(connection))
            .cloned()
            .ok_or_else(closed)
    }

    /// Returns the connection that stays while any source is open.
    fn first(&self) -> Result<Arc<Connection>> {
        self.lock().connections.first().cloned().ok_or_else(closed)
    }

    /// Returns another open connection for each number, or the first one.
    fn round_robin(&self, number: usize) -> Result<Arc<Connection>> {
        let state = self.lock();
        let mut open = state.connections.iter().filter(|connection| connection.is_open()).cycle();
        open.nth(number % self.limit).or(state.connections.first()).cloned().ok_or_else(closed)
    }
}

pub(super) fn closed() -> Error {
    Error::new(ErrorKind::Closed, "connect")
}
