//! Wakes the sources of a broker that wait for messages.
//!
//! A wake-up comes from a notification of the server, from a poll of the watcher, or from a publish of this broker. It
//! may be needless, which costs one empty fetch.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::FutureExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

use super::head::Head;

/// The open sources, by their queue.
#[derive(Default)]
pub(super) struct Waiters(Mutex<HashMap<String, Vec<Arc<Waiter>>>>);

/// The signal for one source. It is kept if it arrives during a fetch, which may have missed the message.
#[derive(Default)]
pub(super) struct Waiter {
    signal: Notify,
    /// The number of running calls of [`wait`](Self::wait). The watcher polls only for sources that have one.
    waits: AtomicUsize,
    /// The head of the latest wait.
    head: Mutex<Option<Arc<Head>>>,
}

impl Waiters {
    fn lock(&self) -> MutexGuard<'_, HashMap<String, Vec<Arc<Waiter>>>> {
        self.0.lock()
    }

    pub(super) fn add(&self, queue: &str) -> Arc<Waiter> {
        let waiter = Arc::default();
        self.lock().entry(queue.to_owned()).or_default().push(Arc::clone(&waiter));
        waiter
    }

    pub(super) fn remove(&self, queue: &str, waiter: &Arc<Waiter>) {
        let mut queues = self.lock();
        let Some(waiters) = queues.get_mut(queue) else { return };
        waiters.retain(|other| !Arc::ptr_eq(other, waiter));
        if waiters.is_empty() {
            queues.remove(queue);
        }
    }

    pub(super) fn wake(&self, queue: &str) {
        self.lock().get(queue).into_iter().flatten().for_each(|waiter| waiter.wake());
    }

    /// Returns the queues for whose messages a source waits now, each with the head of such a source.
    pub(super) fn awaited(&self) -> Vec<(String, Option<Arc<Head>>)> {
        let waits = |waiter: &&Arc<Waiter>| waiter.waits.load(Ordering::Relaxed) > 0;
        let queues = self.lock();
        queues
            .iter()
            .filter_map(|(queue, waiters)| Some((queue.clone(), waiters.iter().find(waits)?.head().clone())))
            .collect()
    }
}

impl Waiter {
    fn head(&self) -> MutexGuard<'_, Option<Arc<Head>>> {
        self.head.lock()
    }

    pub(super) fn wake(&self) {
        self.signal.notify_one();
    }

    /// Forgets the signal, because a fetch starts.
    pub(super) fn reset(&self) {
        self.signal.notified().now_or_never();
    }

    /// Waits for the signal. Cancel safe.
    pub(super) async fn wait(&self, head: Option<Arc<Head>>) {
        *self.head() = head;
        self.waits.fetch_add(1, Ordering::Relaxed);
        let _waiting = Waiting(self);
        self.signal.notified().await;
    }
}

/// Lowers `waits` when a wait ends or is cancelled.
struct Waiting<'a>(&'a Waiter);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waits.fetch_sub(1, Ordering::Relaxed);
    }
}
