//! Lets a consumer or a stream use an engine beyond the public contract.

use std::mem::take;
use std::sync::atomic::AtomicBool;
use std::sync::{Mutex, MutexGuard, PoisonError, Weak};
use std::time::Instant;

use tokio::sync::watch;

use super::MessageSource;

/// The private interface of an engine. Other crates cannot name it.
///
/// A consumer may also poll `receive_batch` of an engine once and drop it, to take only the messages that are there.
#[allow(missing_debug_implementations, unnameable_types)]
pub struct Internals<'a> {
    pub(crate) blockage: &'a watch::Sender<Option<Blockage>>,
    /// Notifies when the length of the lease in the capabilities has changed.
    pub(crate) lease_changes: &'a watch::Sender<()>,
    pub(crate) streams: &'a Streams,
}

/// Returns the source behind all wrappers.
pub(crate) fn innermost(source: &dyn MessageSource) -> &dyn MessageSource {
    source.inner_source().map_or(source, innermost)
}

/// The state that an engine shares with its streams.
#[derive(Default)]
pub(crate) struct Streams {
    /// True while the prefetch is [ordered](super::Prefetch::ordered).
    pub(crate) is_ordered: AtomicBool,
    open: Mutex<Vec<Weak<dyn BeforeClose>>>,
}

/// Has a settlement to start before the engine requeues all messages.
pub(crate) trait BeforeClose: Send + Sync {
    fn before_close(&self);
}

impl Streams {
    pub(crate) fn add(&self, stream: Weak<dyn BeforeClose>) {
        let mut open = self.lock();
        open.retain(|stream| stream.strong_count() > 0);
        open.push(stream);
    }

    /// Must be called without the lock of the engine.
    pub(crate) fn announce_close(&self) {
        let open = take(&mut *self.lock());
        open.iter().filter_map(Weak::upgrade).for_each(|stream| stream.before_close());
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Weak<dyn BeforeClose>>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The reason why a source gets no messages although its fetches succeed.
#[derive(Clone)]
pub(crate) struct Blockage {
    pub(crate) cause: String,
    pub(crate) since: Instant,
}
