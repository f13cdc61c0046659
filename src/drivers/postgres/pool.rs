//! Shares a few connections among the sources of a broker.

use std::sync::{Arc, LazyLock};

use parking_lot::{Mutex, MutexGuard};

use super::connection::{Connection, LIMIT};
use super::server::Server;
use super::session::Profile;
use crate::error::{Error, ErrorKind, Result};

pub(super) static SETTLING: LazyLock<Profile> =
    LazyLock::new(|| Profile::new(LIMIT).with_indexes().without_standbys());

/// If a crash of the server undoes a lease, its message is delivered again. The next settlement saves all earlier leases.
pub(super) static FETCHING: LazyLock<Profile> =
    LazyLock::new(|| Profile::new(LIMIT).with_indexes().without_disk());

pub(super) static POLLING: LazyLock<Profile> = LazyLock::new(|| Profile::new(LIMIT).with_indexes());

/// Has one connection for each source, up to a limit. Each one opens when it is needed.
///
/// Calls are pipelined, so none waits for a free connection. Each running call holds one clone of its `Arc`.
pub(super) struct Pool {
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
    pub(super) fn new(server: &Arc<Server>, limit: usize) -> Self {
        Self { server: Arc::clone(server), limit, state: Mutex::default() }
    }

    fn lock(&self) -> MutexGuard<'_, PoolState> {
        self.state.lock()
    }

    pub(super) fn add_source(&self) {
        let mut state = self.lock();
        state.sources += 1;
        if state.connections.len() < self.limit {
            let profile = SETTLING.clone();
            state.connections.push(Arc::new(Connection::new(&self.server, "consume", profile)));
        }
    }

    /// Returns a connection that the other sources do not need. If a call still uses it, it closes after that call.
    pub(super) fn remove_source(&self) -> Option<Connection> {
        let mut state = self.lock();
        state.sources -= 1;
        let sources = state.sources;
        let unneeded = (state.connections.len() > sources).then(|| state.connections.pop());
        drop(state);
        Arc::into_inner(unneeded??)
    }

    /// Returns the connection with the fewest running calls.
    pub(super) fn least_busy(&self) -> Result<Arc<Connection>> {
        self.lock()
            .connections
            .iter()
            .min_by_key(|connection| Arc::strong_count(connection))
            .cloned()
            .ok_or_else(closed)
    }

    /// Returns the connection that stays while any source is open.
    pub(super) fn first(&self) -> Result<Arc<Connection>> {
        self.lock().connections.first().cloned().ok_or_else(closed)
    }

    /// Returns another open connection for each number, or the first one.
    pub(super) fn in_turn(&self, number: usize) -> Result<Arc<Connection>> {
        let state = self.lock();
        let mut open = state.connections.iter().filter(|connection| connection.is_open()).cycle();
        open.nth(number % self.limit).or(state.connections.first()).cloned().ok_or_else(closed)
    }
}

pub(super) fn closed() -> Error {
    Error::new(ErrorKind::Closed, "connect")
}
