//! Chooses the connections of a source.
//!
//! Quiet sources share one connection for their commands, and a few [blocked reads](super::shared_listener). A source with
//! traffic opens two dedicated ones, so that its replies hold up no other source, and nothing delays its next read. It uses
//! the shared ones until these are open, and again when they are lost.

use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::{Either, try_join};
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::LOG;
use super::queue::Queue;
use super::shared_listener::{SharedListener, SharedReads};
use crate::clock::{Clock, SystemClock, after, within};
use crate::drivers::redis::client::listener::Listener;
use crate::drivers::redis::client::session::REPLY_TIMEOUT;
use crate::error::{Chain, Escaped, Result};

/// A source has traffic if two fetches within this time have found messages, or were woken for them.
const BUSY_GAP: Duration = Duration::from_secs(5);

/// The time without such a fetch after which a waiting source closes its dedicated connections.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The connections that only one source uses. Dropping it closes them.
pub(super) struct Dedicated {
    pub(super) queue: Arc<Queue>,
    /// The same queue on the connection of `listener`.
    pub(super) blocking_queue: Queue,
    pub(super) listener: Listener,
    created_at: Instant,
    _opening: AbortOnDropHandle<()>,
}

impl Dedicated {
    fn open(shared: &Queue) -> Self {
        let (name, key) = (shared.name.clone(), shared.stream.key.clone());
        let [commands, waiting] = ["consume", "wait"].map(|purpose| shared.connection.sibling(&key, purpose));
        Self {
            queue: Arc::new(Queue { connection: Arc::clone(&commands), ..shared.clone() }),
            blocking_queue: Queue { connection: Arc::clone(&waiting), ..shared.clone() },
            listener: Listener::new(Arc::clone(&waiting)),
            created_at: SystemClock.now(),
            _opening: AbortOnDropHandle::new(tokio::spawn(async move {
                if let Err(error) = try_join(commands.ready_link(&key), waiting.ready_link(&key)).await {
                    tracing::debug!(
                        target: LOG, queue = name, error = %Escaped(Chain(&error)),
                        "cannot open further connections; using the shared ones"
                    );
                }
            })),
        }
    }

    fn is_open(&self) -> bool {
        [&*self.queue, &self.blocking_queue].iter().all(|queue| queue.connection.is_ready(&queue.stream.key))
    }

    /// Returns true if the connections are lost, or were not opened in time.
    fn has_failed(&self, now: Instant) -> bool {
        now >= after(self.created_at, REPLY_TIMEOUT) && !self.is_open()
    }
}

/// The connections of one source: the shared ones, and its [`Dedicated`] ones while it has traffic.
pub(super) struct Connections {
    shared: Arc<Queue>,
    listener: SharedListener,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    dedicated: Option<Arc<Dedicated>>,
    /// The last fetch that has found messages, or was woken for them. Another process may have been faster.
    active_at: Option<Instant>,
    /// True if a wait has ended since the last fetch.
    is_woken: bool,
}

impl Connections {
    /// `shared` must use the connection of `reads`.
    pub(super) fn new(shared: Queue, reads: Arc<SharedReads>) -> Self {
        Self { shared: Arc::new(shared), listener: SharedListener::new(reads), state: Mutex::default() }
    }

    /// Returns the connections of this source, if it has open ones.
    pub(super) fn dedicated(&self) -> Option<Arc<Dedicated>> {
        let dedicated = self.state.lock().dedicated.clone();
        dedicated.filter(|dedicated| dedicated.is_open())
    }

    /// Returns the queue on the connection for the next command.
    pub(super) fn queue(&self) -> Arc<Queue> {
        self.dedicated().map_or_else(|| Arc::clone(&self.shared), |dedicated| Arc::clone(&dedicated.queue))
    }

    /// Records a fetch, and starts to open dedicated connections if the source has traffic.
    pub(super) fn note_fetch(&self, has_messages: bool) {
        if self.dedicated().is_some() {
            self.listener.leave();
        }
        let (mut state, now) = (self.state.lock(), SystemClock.now());
        if !take(&mut state.is_woken) && !has_messages {
            return;
        }
        let has_traffic = state.active_at.replace(now).is_some_and(|last| now < after(last, BUSY_GAP));
        if has_traffic && state.dedicated.as_ref().is_none_or(|dedicated| dedicated.has_failed(now)) {
            // Dropping a connection can call a function of the user, so the lock is released first.
            let _failed = state.dedicated.replace(Arc::new(Dedicated::open(&self.shared)));
            drop(state);
        }
    }

    /// Waits until a stream has an entry after its id, or until `has_changed` finds another change. Cancel safe.
    pub(super) async fn wait<F: Future<Output = Result<bool>>>(
        &self,
        keys: &[String; 3],
        ids: &[String; 3],
        has_changed: impl Fn() -> F,
    ) -> Result<()> {
        let in_shared_read = || self.listener.wait(keys, ids, &has_changed);
        let until_idle = async {
            let time_left = self.time_until_idle()?;
            let dedicated = self.dedicated();
            let wait = match &dedicated {
                Some(dedicated) => Either::Left(dedicated.listener.wait(keys, ids, &has_changed)),
                None => Either::Right(in_shared_read()),
            };
            within(&SystemClock, time_left, wait).await
        };
        match until_idle.await {
            Some(woken) => woken?,
            None => {
                self.close_dedicated();
                in_shared_read().await?;
            }
        }
        self.state.lock().is_woken = true;
        Ok(())
    }

    /// Returns the time until the dedicated connections are closed, or `None` if there are none.
    fn time_until_idle(&self) -> Option<Duration> {
        let state = self.state.lock();
        let active_at = state.dedicated.as_ref().and(state.active_at)?;
        Some(after(active_at, IDLE_TIMEOUT).saturating_duration_since(SystemClock.now()))
    }

    fn close_dedicated(&self) {
        let _own = self.state.lock().dedicated.take();
    }

    pub(super) fn close(&self) {
        self.close_dedicated();
        self.listener.leave();
    }
}
