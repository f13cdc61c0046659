//! Lets quiet sources share a connection, and gives a busy source its own.
//!
//! A connection delivers in order, so a large batch would hold up the messages and confirmations of other sources. The
//! server also closes a connection for which too many bytes wait. So only small batches use a shared connection.
//!
//! To a source, a move is like a reconnect, except that the calls which have begun go on.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::{self, Handle};

use super::LOG;
use super::connection::{self, Servers, Session};
use super::pull::Budget;
use crate::clock::{Clock, SystemClock, after};
use crate::drivers::shared::connecting::reconnect::Reconnecting;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};

/// The number of sources that share a connection. Each has up to two subscriptions, which an account can limit.
const MAX_SOURCES: usize = 8;

/// The time for which a large batch makes a source busy, and the pause after a failed attempt to move.
const BUSY_TIME: Duration = Duration::from_secs(20);

type Connection = Arc<Reconnecting<Session>>;

/// The shared connections of a broker. Each closes with its last source.
pub(super) struct Pool {
    servers: Arc<Servers>,
    shared: Mutex<Vec<Weak<Shared>>>,
}

/// A connection that takes further sources. Each source has one reference, and all others are weak.
struct Shared {
    connection: Connection,
    /// The runtime that reads the connection. The sources of another one must not depend on it.
    runtime: runtime::Id,
}

impl Pool {
    pub(super) fn new(servers: Arc<Servers>) -> Arc<Self> {
        Arc::new(Self { servers, shared: Mutex::default() })
    }

    /// Returns the connection for a new source.
    pub(super) fn add_source(self: &Arc<Self>) -> PooledConnection {
        let (shared, now) = (self.join(|| self.new_connection()), SystemClock.now());
        let state = State { assignment: Assignment::Shared(shared), busy_until: now, next_move: now };
        PooledConnection { pool: Arc::clone(self), state: Mutex::new(state) }
    }

    fn new_connection(&self) -> Connection {
        Arc::new(connection::connection(&self.servers, "consume"))
    }

    /// Returns the oldest connection that takes another source. If there is none, shares the `spare` one.
    fn join(&self, spare: impl FnOnce() -> Connection) -> Arc<Shared> {
        let (runtime, mut all) = (Handle::current().id(), self.shared.lock());
        all.retain(|shared| shared.strong_count() > 0);
        let with_room = all.iter().filter(|shared| shared.strong_count() < MAX_SOURCES);
        if let Some(shared) = with_room.filter_map(Weak::upgrade).find(|shared| shared.runtime == runtime) {
            return shared;
        }
        let shared = Arc::new(Shared { connection: spare(), runtime });
        all.push(Arc::downgrade(&shared));
        shared
    }

    /// Takes a connection out of the pool if it has only one source.
    fn take_if_alone(&self, shared: &Arc<Shared>) -> Option<Connection> {
        let mut all = self.shared.lock();
        (Arc::strong_count(shared) == 1).then(|| {
            all.retain(|other| other.as_ptr() != Arc::as_ptr(shared));
            Arc::clone(&shared.connection)
        })
    }
}

/// The connection of one source, which moves between a shared and a dedicated one.
///
/// `state` is locked before [`Pool::shared`], and never the other way round.
pub(super) struct PooledConnection {
    pool: Arc<Pool>,
    state: Mutex<State>,
}

struct State {
    assignment: Assignment,
    /// The source counts as busy until then, because of its last large batch.
    busy_until: Instant,
    /// The earliest time for an attempt to open a connection of its own.
    next_move: Instant,
}

/// The connection that a source uses now.
///
/// A source starts as `Shared`. While it is busy, it becomes `Dedicated`: in `note_busy` if it is alone on its connection,
/// or else before its next pull. `share_if_quiet` takes it back. `Closed` is final.
enum Assignment {
    Shared(Arc<Shared>),
    Dedicated(Connection),
    Closed,
}

impl Assignment {
    fn connection(&self) -> Result<Connection> {
        match self {
            Self::Shared(shared) => Ok(Arc::clone(&shared.connection)),
            Self::Dedicated(connection) => Ok(Arc::clone(connection)),
            Self::Closed => Err(Error::new(ErrorKind::Closed, "connect")),
        }
    }
}

impl PooledConnection {
    /// Returns the session. Connects first if necessary. Cancel safe.
    pub(super) async fn get(&self) -> Result<Arc<Session>> {
        let connection = self.state.lock().assignment.connection()?;
        connection.get().await
    }

    /// Returns the session if it is usable.
    pub(super) fn current(&self) -> Option<Arc<Session>> {
        self.state.lock().assignment.connection().ok()?.current()
    }

    /// Returns the number of connections that the broker has lost, for any purpose.
    pub(super) fn lost_connections(&self) -> u64 {
        self.pool.servers.dialer.lost_connections()
    }

    /// Returns the session for a pull, and the size limit for its batch. A busy source first moves to a connection of its own.
    pub(super) async fn for_pull(&self, queue: &str) -> Result<(Arc<Session>, Budget)> {
        if self.needs_new_connection() {
            Box::pin(self.open_dedicated(queue)).await;
        }
        let (connection, budget) = {
            let state = self.state.lock();
            let budget = match state.assignment {
                Assignment::Dedicated(_) => Budget::Dedicated,
                _ if SystemClock.now() < state.busy_until => Budget::BusyShared,
                _ => Budget::Quiet,
            };
            (state.assignment.connection()?, budget)
        };
        Ok((connection.get().await?, budget))
    }

    /// Notes that the source needs more than [`Budget::Quiet`]. If no other source shares its connection, it just keeps it.
    pub(super) fn note_busy(&self) {
        let mut state = self.state.lock();
        state.busy_until = after(SystemClock.now(), BUSY_TIME);
        if let Assignment::Shared(shared) = &state.assignment
            && let Some(connection) = self.pool.take_if_alone(shared)
        {
            state.assignment = Assignment::Dedicated(connection);
        }
    }

    /// Returns true if a source on a shared connection is busy, and no recent attempt to move it has failed.
    fn needs_new_connection(&self) -> bool {
        let state = self.state.lock();
        matches!(state.assignment, Assignment::Shared(_))
            && (state.next_move..state.busy_until).contains(&SystemClock.now())
    }

    /// Opens a connection for this source alone. If that fails, as at the limit of an account, the source stays.
    async fn open_dedicated(&self, queue: &str) {
        let dedicated = self.pool.new_connection();
        if let Err(error) = dedicated.get().await {
            self.state.lock().next_move = after(SystemClock.now(), BUSY_TIME);
            tracing::info!(
                target: LOG, queue, error = %Escaped(Chain(&error)),
                "cannot open a connection for a busy source; it continues on a shared one"
            );
            return;
        }
        let mut state = self.state.lock();
        if !matches!(state.assignment, Assignment::Closed) {
            state.assignment = Assignment::Dedicated(dedicated);
        }
    }

    /// Returns to a shared connection, if the source is no longer busy.
    pub(super) fn share_if_quiet(&self) {
        let mut state = self.state.lock();
        if let Assignment::Dedicated(dedicated) = &state.assignment
            && state.busy_until <= SystemClock.now()
        {
            state.assignment = Assignment::Shared(self.pool.join(|| Arc::clone(dedicated)));
        }
    }

    /// Leaves the connection permanently.
    pub(super) fn close(&self) {
        self.state.lock().assignment = Assignment::Closed;
    }
}
