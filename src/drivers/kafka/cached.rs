//! Keeps a client for the next call, because hosted clusters limit connections and logins.
//!
//! Dropping a librdkafka client blocks, so a background thread owns each cached client. That thread drops it once it
//! has been unused for [`LINGER`], or was discarded.

use std::ops::Deref;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::threads::{Thread, Threads, drop_here};
use crate::clock::{Clock, SystemClock, after};
use crate::error::Result;

/// The time for which an unused client stays.
pub(super) const LINGER: Duration = Duration::from_secs(15);

/// A client that is created on demand. The lock is held during the creation, so concurrent callers share one client.
pub(super) struct Cached<C>(Mutex<Option<Slot<C>>>);

/// The current client. Dropping this stops its thread, which drops the client after the calls that still borrow it.
struct Slot<C> {
    client: Weak<C>,
    used_at: Arc<Mutex<Instant>>,
    thread: Thread,
}

/// A cached client during one call. It cannot be cloned or outlive its cache, so a discarded client ends with its calls.
pub(super) struct Borrowed<'a, C> {
    cache: &'a Cached<C>,
    client: Arc<C>,
}

impl<C> Default for Cached<C> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<C: Send + Sync + 'static> Cached<C> {
    /// Returns the client, and creates it if necessary. Blocks.
    ///
    /// The owning thread calls `serve` in a loop, so `serve` must poll or sleep for a short time.
    pub(super) fn get(
        &self,
        threads: &Threads,
        create: impl FnOnce() -> Result<Arc<C>>,
        serve: fn(&C),
    ) -> Result<Borrowed<'_, C>> {
        let mut slot = self.0.lock();
        if let Some(Slot { client, used_at, thread }) = &*slot
            && let Some(client) = client.upgrade().filter(|_| !thread.stopping().is_cancelled())
        {
            *used_at.lock() = SystemClock.now();
            return Ok(Borrowed { cache: self, client });
        }
        let client = create()?;
        let used_at = Arc::new(Mutex::new(SystemClock.now()));
        let (owned, last_use) = (Arc::clone(&client), Arc::clone(&used_at));
        let thread = threads.spawn(move |stop| {
            let is_needed = || SystemClock.now() < after(*last_use.lock(), LINGER);
            while !stop.is_cancelled() && (is_needed() || Arc::strong_count(&owned) > 1) {
                serve(&owned);
            }
            // After an idle timeout, this tells `get` to create a new client instead of borrowing this one.
            stop.cancel();
            drop_here(owned);
        })?;
        *slot = Some(Slot { client: Arc::downgrade(&client), used_at, thread });
        Ok(Borrowed { cache: self, client })
    }
}

impl<C> Borrowed<'_, C> {
    /// Ends the client after the calls that use it. The next call gets a new one.
    pub(super) fn discard(&self) {
        self.cache.0.lock().take_if(|slot| slot.client.as_ptr() == Arc::as_ptr(&self.client));
    }
}

impl<C> Deref for Borrowed<'_, C> {
    type Target = C;

    fn deref(&self) -> &C {
        &self.client
    }
}
