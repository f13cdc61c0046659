//! Lets a consumer or a stream use an engine beyond the public contract.

use std::mem::take;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Instant;

use futures::future::BoxFuture;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::{Destination, KeyFacts, KeySignals, MessageSource, Prefetch, Receipt, RetryLimits};
use crate::broker::QueueStats;
use crate::error::Result;
use crate::message::Message;

/// The consumer group of a source that names none.
const DEFAULT_GROUP: &str = "windlass";

/// The private interface of an engine. Other crates cannot name it.
///
/// A consumer may also poll `receive_batch` of an engine once and drop it, to take only the messages that are there.
#[allow(missing_debug_implementations, unnameable_types)]
pub struct Internals<'a> {
    pub(crate) blockage: &'a watch::Sender<Option<Blockage>>,
    /// Notifies when the length of the lease in the capabilities has changed.
    pub(crate) lease_changes: &'a watch::Sender<()>,
    pub(crate) state: &'a dyn EngineState,
    pub(crate) streams: &'a Streams,
    pub(crate) keys: &'a KeySignals,
    /// Once this is true, each receipt gets a [`DropGuard`](super::DropGuard).
    pub(crate) is_wrapped: &'a AtomicBool,
    /// Set by the broker that has opened the source, if other sources can share its queue.
    pub(crate) read_stats: &'a OnceLock<ReadStats>,
    /// Set by the broker that has opened the source, unless it reads for the default group.
    pub(crate) group: &'a OnceLock<Arc<str>>,
    /// Set by the broker that has opened the source, before its first `receive`.
    pub(crate) discards_dead_letters: &'a AtomicBool,
}

/// Asks the broker for the number of messages in the queue of a source.
pub(crate) type ReadStats = Box<dyn Fn() -> BoxFuture<'static, Result<QueueStats>> + Send + Sync>;

/// The state of an engine. Each method may take its lock.
pub(crate) trait EngineState: Sync {
    /// Returns the message of a receipt, unless it is settled.
    fn in_flight(&self, receipt: &Receipt) -> Option<Message>;

    /// Takes back received messages, so that they are the next ones again. The broker is not told.
    fn restore(&self, receipts: Vec<Receipt>);

    fn prefetch(&self) -> Prefetch;

    /// Notes that a consumer or a stream applies the rules for [crashes](super::crashes). The source may then replace a
    /// message with a copy, to correct its count.
    fn watch_crashes(&self);

    /// Returns true if later messages must not overtake a requeued one.
    fn has_order(&self) -> bool;

    /// Returns true while retries wait in this process, because the broker has refused them.
    fn holds_retries(&self) -> bool;

    fn key_facts(&self) -> KeyFacts;

    /// Returns true for a keyed queue whose single active consumer keeps the order.
    ///
    /// The broker then takes back no message by itself. But each deploy counts as a crash for all that the consumer holds.
    fn is_keyed_by_single_consumer(&self) -> bool;

    fn retry_limits(&self) -> RetryLimits;

    /// Returns the place to which a message has gone that was just dead-lettered.
    fn dead_letter_destination(&self, message: &Message) -> Destination;
}

/// Returns the source behind all wrappers.
pub(crate) fn innermost(source: &dyn MessageSource) -> &dyn MessageSource {
    source.inner_source().map_or(source, innermost)
}

/// Returns the keys of the queue of a source. A source without an engine has a plain queue.
pub(crate) fn key_facts(source: &dyn MessageSource) -> KeyFacts {
    innermost(source).internals().map(|engine| engine.state.key_facts()).unwrap_or_default()
}

/// See [`EngineState::is_keyed_by_single_consumer`].
pub(crate) fn is_keyed_by_single_consumer(source: &dyn MessageSource) -> bool {
    innermost(source).internals().is_some_and(|engine| engine.state.is_keyed_by_single_consumer())
}

/// Tells the engine of a source how to count the messages of its queue.
pub(crate) fn read_stats_with(source: &dyn MessageSource, read: ReadStats) {
    if let Some(engine) = innermost(source).internals() {
        engine.read_stats.get_or_init(|| read);
    }
}

/// Tells the engine of a source for which consumer group it reads.
pub(crate) fn name_group(source: &dyn MessageSource, group: &str) {
    if let Some(engine) = innermost(source).internals().filter(|_| group != DEFAULT_GROUP) {
        engine.group.get_or_init(|| group.into());
    }
}

/// Returns the consumer group of a source, unless it has none or the default one.
pub(crate) fn group_of(source: &dyn MessageSource) -> Option<Arc<str>> {
    innermost(source).internals()?.group.get().cloned()
}

/// Makes the engine of a source delete the messages that it would dead-letter.
pub(crate) fn discard_dead_letters(source: &dyn MessageSource) {
    if let Some(engine) = innermost(source).internals() {
        engine.discards_dead_letters.store(true, Ordering::Relaxed);
    }
}

/// See [`EngineState::dead_letter_destination`]. A source without an engine cannot tell.
pub(crate) fn dead_letter_destination(source: &dyn MessageSource, message: &Message) -> Destination {
    let engine = innermost(source).internals();
    engine.map_or(Destination::Unknown, |engine| engine.state.dead_letter_destination(message))
}

/// The streams of an engine.
#[derive(Default)]
pub(crate) struct Streams {
    open: Mutex<Vec<Weak<dyn BeforeClose>>>,
}

/// Has a settlement to start before the engine requeues all messages.
pub(crate) trait BeforeClose: Send + Sync {
    fn before_close(&self, engine: &dyn EngineState);
}

impl Streams {
    pub(crate) fn add(&self, stream: Weak<dyn BeforeClose>) {
        let mut open = self.lock();
        open.retain(|stream| stream.strong_count() > 0);
        open.push(stream);
    }

    /// Must be called without the lock of the engine.
    pub(crate) fn announce_close(&self, engine: &dyn EngineState) {
        let open = take(&mut *self.lock());
        open.iter().filter_map(Weak::upgrade).for_each(|stream| stream.before_close(engine));
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Weak<dyn BeforeClose>>> {
        self.open.lock()
    }
}

/// The reason why a source gets no messages although its fetches succeed.
#[derive(Clone)]
pub(crate) struct Blockage {
    pub(crate) cause: String,
    pub(crate) since: Instant,
}
