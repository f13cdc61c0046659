//! Gives each source its share of the connections and the polling of a broker.
//!
//! A connection works only while its runtime runs. So only the sources of one runtime share a [`Watcher`].

use std::collections::HashMap;
use std::mem::replace;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::runtime::{self, Handle};

use super::connection::Connection;
use super::head::Head;
use super::pool::closed;
use super::server::Server;
use super::waiters::Waiter;
use super::watcher::Watcher;
use crate::error::Result;

/// The watchers of a broker.
pub(super) struct Watchers {
    server: Arc<Server>,
    connections: usize,
    by_runtime: Mutex<HashMap<runtime::Id, Weak<Watcher>>>,
}

impl Watchers {
    pub(super) fn new(server: &Arc<Server>, connections: usize) -> Arc<Self> {
        Arc::new(Self { server: Arc::clone(server), connections, by_runtime: Mutex::default() })
    }

    pub(super) fn join(self: &Arc<Self>, queue: &str) -> Member {
        let (waiter, state) = (self.server.waiters.add(queue), Mutex::new(Membership::Unused));
        Member { watchers: Arc::clone(self), queue: queue.to_owned(), waiter, state }
    }

    fn of_this_runtime(&self) -> Arc<Watcher> {
        let (id, mut watchers) = (Handle::current().id(), self.by_runtime.lock());
        watchers.get(&id).and_then(Weak::upgrade).unwrap_or_else(|| {
            let watcher = Watcher::new(&self.server, self.connections);
            watchers.retain(|_, watcher| watcher.strong_count() > 0);
            watchers.insert(id, Arc::downgrade(&watcher));
            watcher
        })
    }
}

/// The share of one source in a [`Watcher`] and its connections.
pub(super) struct Member {
    watchers: Arc<Watchers>,
    queue: String,
    waiter: Arc<Waiter>,
    state: Mutex<Membership>,
}

enum Membership {
    /// The first call chooses the watcher, because a source can move to another runtime after it was opened.
    Unused,
    Joined(Arc<Watcher>),
    Left,
}

impl Member {
    fn watcher(&self) -> Result<Arc<Watcher>> {
        let mut state = self.state.lock();
        match &*state {
            Membership::Unused => {
                let watcher = self.watchers.of_this_runtime();
                watcher.pool.add_source();
                *state = Membership::Joined(Arc::clone(&watcher));
                Ok(watcher)
            }
            Membership::Joined(watcher) => Ok(Arc::clone(watcher)),
            Membership::Left => Err(closed()),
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
        let state = replace(&mut *self.state.lock(), Membership::Left);
        if let Membership::Joined(watcher) = state { watcher.pool.remove_source() } else { None }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.leave();
    }
}
