//! The state that an engine shows to its consumer or stream, and the functions that reach it through source wrappers.
//!
//! The engine writes it to a `watch` channel. In the other direction, the engine gets a [`Prefetch`].

use std::sync::Arc;
use std::time::Instant;

use futures::future::BoxFuture;
use tokio::sync::watch;
use uuid::Uuid;

use super::last_step::LastSteps;
use super::{
    Capabilities, Delivery, Destination, KeyFacts, MessageSource, Prefetch, Reader, Receipt, RetryLimits,
};
use crate::broker::{Broker, QueueStats};
use crate::clock::Clock;
use crate::error::Result;
use crate::message::Message;

/// The consumer group of a source that names none.
const DEFAULT_GROUP: &str = "windlass";

/// All that an engine knows about its queue. Other crates cannot name it.
///
/// The engine keeps it current, and notifies its watchers if the lease, the blockage or `are_keys_blocking` changes.
#[derive(Clone)]
#[allow(missing_debug_implementations, unnameable_types)]
pub struct SourceState {
    pub(crate) capabilities: Capabilities,
    pub(crate) keys: KeyFacts,
    /// True while the broker has only messages that wait for their keys.
    pub(crate) are_keys_blocking: bool,
    pub(crate) has_single_consumer: bool,
    pub(crate) retry_limits: RetryLimits,
    pub(crate) prefetch: Prefetch,
    /// True while retries wait in this process, because the broker has refused them.
    pub(crate) holds_retries: bool,
    /// True if the next process continues the retries that wait in this one.
    pub(crate) stores_retries: bool,
    pub(crate) store_retry: StoreRetry,
    /// Set by a check of the broker, until the next one or until messages arrive.
    pub(crate) blockage: Option<Blockage>,
    /// Returns the place to which a message has gone that was just dead-lettered.
    pub(crate) dead_letter_destination: Arc<dyn Fn(&Message) -> Destination + Send + Sync>,
    /// The name of the handler. `None` for a stream or a tool.
    pub(crate) handler_name: Option<Arc<str>>,

    // The broker that opens the source sets these, before the first `receive`.
    pub(crate) broker: Option<Broker>,
    /// Tells apart the readers that each get every message: a consumer group, or a subscriber. `None` for the default group.
    pub(crate) reader_name: Option<Arc<str>>,
    pub(crate) discards_dead_letters: bool,
    /// Shared by all sources of the broker.
    pub(crate) last_steps: Arc<LastSteps>,
    pub(crate) read_stats: Option<ReadStats>,
}

/// Stores the next attempt of a delivery that stays unsettled. A later delivery has it as a token of its receipt.
///
/// Returns true if that is certain for the deliveries of this source, so that its reader need not remember the retry.
pub(crate) type StoreRetry = Arc<dyn Fn(&Receipt, RetryInPlace) -> bool + Send + Sync>;

/// Asks the broker for the number of messages in the queue of a source.
pub(crate) type ReadStats = Arc<dyn Fn() -> BoxFuture<'static, Result<QueueStats>> + Send + Sync>;

/// The reason why a source gets no messages although its fetches succeed.
#[derive(Clone)]
pub(crate) struct Blockage {
    pub(crate) cause: String,
    pub(crate) since: Instant,
}

impl SourceState {
    /// Returns the state of a plain queue.
    pub(crate) fn new(capabilities: Capabilities) -> Self {
        Self {
            capabilities,
            keys: KeyFacts::default(),
            are_keys_blocking: false,
            has_single_consumer: false,
            retry_limits: RetryLimits::default(),
            prefetch: Prefetch::default(),
            holds_retries: false,
            stores_retries: false,
            store_retry: Arc::new(|_, _| false),
            blockage: None,
            dead_letter_destination: Arc::new(|_| Destination::Unknown),
            handler_name: None,
            broker: None,
            reader_name: None,
            last_steps: Arc::default(),
            discards_dead_letters: false,
            read_stats: None,
        }
    }

    /// Returns the current state of a source. One without an engine has a plain queue.
    pub(crate) fn of(source: &dyn MessageSource) -> Self {
        engine_state(source).map_or_else(|| Self::new(source.capabilities()), |state| state.borrow().clone())
    }

    /// Returns true if later messages must not overtake a requeued one.
    pub(crate) fn has_order(&self) -> bool {
        self.capabilities.partitioned || self.has_single_consumer || self.prefetch.ordered
    }

    /// Returns true for a keyed queue whose single active consumer keeps the order.
    ///
    /// The broker then takes back no message by itself. But each deploy counts as a crash for all that the consumer holds.
    pub(crate) fn is_keyed_by_single_consumer(&self) -> bool {
        self.keys.is_left_to_consumer && self.has_single_consumer
    }

    pub(crate) fn set_group(&mut self, group: &str) {
        self.reader_name = (group != DEFAULT_GROUP).then(|| group.into());
    }

    /// Gives a subscriber a name of its own. Its messages end with it, so no later source needs the same one.
    pub(crate) fn name_subscriber(&mut self, clock: &dyn Clock) {
        // A test gets the same name in each run.
        let name =
            clock.next_jitter_seed().map_or_else(|| Uuid::new_v4().to_string(), |number| number.to_string());
        self.reader_name = Some(format!("subscriber {name}").into());
    }
}

/// Returns the source behind all wrappers.
pub(crate) fn innermost(source: &dyn MessageSource) -> &dyn MessageSource {
    source.inner_source().map_or(source, innermost)
}

/// Returns the state of the engine behind all wrappers, if there is one.
pub(crate) fn engine_state(source: &dyn MessageSource) -> Option<&watch::Sender<SourceState>> {
    innermost(source).watched_state()
}

/// Tells the engine behind all wrappers who reads it, and leaves its limits as they are. A wrapper may not pass that on.
pub(crate) fn tell_engine(source: &dyn MessageSource, reader: Reader) {
    let Some(limits) = engine_state(source).map(|state| state.borrow().prefetch) else { return };
    let is_behind_wrapper = source.watched_state().is_none();
    innermost(source).set_prefetch(Prefetch { reader: Reader { is_behind_wrapper, ..reader }, ..limits });
}

/// Lets the broker that has opened a source, or its consumer, add what only it knows.
pub(crate) fn describe(source: &dyn MessageSource, add: impl FnOnce(&mut SourceState)) {
    if let Some(state) = engine_state(source) {
        state.send_modify(add);
    }
}

/// Returns the keys of the queue of a source, without a copy of its whole state.
pub(crate) fn key_facts(source: &dyn MessageSource) -> KeyFacts {
    engine_state(source).map(|state| state.borrow().keys).unwrap_or_default()
}

/// The next call for a message that has failed or is postponed, and waits in the process so that it keeps its place in its
/// key.
///
/// After a timeout, a lost connection or a requeue, the broker delivers the message as its first attempt again. Without
/// this value, a message that always fails might never become a dead letter. `engine/retries.rs` passes it on to other
/// processes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct RetryInPlace {
    pub(crate) attempt: u32,
    pub(crate) due: Instant,
}

impl RetryInPlace {
    /// Returns the retry that the source has stored for an earlier delivery of the message.
    #[inline]
    pub(crate) fn stored_in(receipt: &Receipt) -> Option<Self> {
        receipt.find_token().copied()
    }

    /// Lets the source [store](StoreRetry) this retry, if it can.
    pub(crate) fn store(self, source: &dyn MessageSource, receipt: &Receipt) -> bool {
        let store = engine_state(source).map(|state| Arc::clone(&state.borrow().store_retry));
        store.is_some_and(|store| store(receipt, self))
    }

    /// Turns a new delivery of the message into this attempt.
    pub(crate) fn resume(self, Delivery { message, mut receipt }: Delivery) -> Delivery {
        let attempt = self.attempt.max(message.attempt());
        receipt.set_retries(attempt - message.attempt());
        Delivery { message: message.with_attempt(attempt), receipt }
    }
}
