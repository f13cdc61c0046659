//! The facts that a driver reports about its queue, including where it can store retries that wait in the process.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::priority_probe::SortedQueue;
use crate::error::Error;
use crate::source::{Capabilities, KeyFacts, Reader, RetryLimits};

/// The facts about a queue and its broker, as [`Driver::facts`](super::Driver::facts) returns them.
///
/// Start with [`new`](Self::new), or in a wrapper with the facts of the inner driver, and set the fields that differ:
///
/// ```
/// use windlass::engine::SourceFacts;
/// use windlass::source::Capabilities;
///
/// let mut facts = SourceFacts::new("jobs", Capabilities::new());
/// facts.largest_fetch = 10;
/// ```
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct SourceFacts {
    /// The OpenTelemetry name of the broker, such as `rabbitmq`.
    pub system: &'static str,
    /// The abilities of the broker. The length of the [lease](Capabilities::lease) can follow a setting of the broker. All
    /// else must stay the same.
    pub capabilities: Capabilities,
    /// The limit of a keyed queue, and the state of its keys. Default: a plain queue.
    pub keys: KeyFacts,
    /// The number of messages that one fetch can take. Default: no limit.
    pub largest_fetch: usize,
    /// The number of fetches that may run at once. Default: 1.
    ///
    /// The engine adds fetches while each returns the [largest](Self::largest_fetch) number of messages. Their replies arrive
    /// in any order, so it adds none until the source has had two callers of `receive` at once.
    pub concurrent_fetches: usize,
    /// True if the broker holds back the later messages of a key, so that fetches may run at once even for one caller.
    /// Default: false.
    pub fetches_keep_order: bool,
    /// The longest time between two fetches from an empty queue. Default: 100 ms.
    pub poll_interval: Duration,
    /// How far ahead the engine fetches: it buffers as many messages as were received in this time. Default: 100 ms.
    ///
    /// Choose a time that is longer than a fetch. Otherwise, a fast consumer waits for the broker. The engine reads it again
    /// after each [check](super::Driver::check).
    pub prefetch_time: Duration,
    /// Returns true if a settlement that failed with this error may succeed in a moment, as after throttling. The engine
    /// then repeats the failed actions for about 5 s. Default: false for all errors.
    pub is_worth_repeating: fn(&Error) -> bool,
    /// True if the engine must call [`check`](super::Driver::check). Default: false.
    pub needs_checks: bool,
    /// The number of connections to the broker that were lost so far. When it grows, the engine checks again, and does not
    /// take the redeliveries that follow for crashes. Default: 0.
    pub lost_connections: u64,
    /// True if the [name of the queue](super::Driver::queue_name) is that of a topic, which dead letters then record.
    /// Default: false.
    pub is_subscriber: bool,
    /// The place for retries that wait in the process. Default: none.
    pub retry_store: RetryStore,
    /// True if the broker delivers the queue to one consumer at a time, as with RabbitMQ's single active consumer. The
    /// engine then avoids steps that would move a message to the end of the queue. Default: false.
    pub has_single_consumer: bool,
    /// The limits of the broker that can end the retries of a message early. Default: none.
    pub retry_limits: RetryLimits,
    /// True if each request is billed or has a quota, as on SQS. The engine then sends one batch of acks at a time, and
    /// prefers full batches to quick acks. Default: false.
    pub has_costly_requests: bool,
    /// True if the driver has just logged a warning that the broker is unreachable. The engine then logs none of its own
    /// for a fetch that fails with `Disconnected` or `Timeout`. Default: false.
    pub is_outage_logged: bool,
    /// Set it if the queue sorts by priority, but delivers requeued messages before urgent ones, as a RabbitMQ quorum
    /// queue does. The engine may then reorder its prefetched messages by priority, so leave it out if anything relies on
    /// their order. Default: none.
    pub sorted: Option<SortedQueue>,
}

impl SourceFacts {
    /// Returns the facts of a plain queue that the engine polls.
    #[inline]
    pub fn new(system: &'static str, capabilities: Capabilities) -> Self {
        Self {
            system,
            capabilities,
            keys: KeyFacts::default(),
            largest_fetch: usize::MAX,
            concurrent_fetches: 1,
            fetches_keep_order: false,
            poll_interval: Duration::from_millis(100),
            prefetch_time: Duration::from_millis(100),
            is_worth_repeating: |_| false,
            needs_checks: false,
            lost_connections: 0,
            is_subscriber: false,
            retry_store: RetryStore::None,
            has_single_consumer: false,
            retry_limits: RetryLimits::NONE,
            has_costly_requests: false,
            is_outage_logged: false,
            sorted: None,
        }
    }

    /// Returns the store that a reader uses. A marker is read only for retries in place. A reader without
    /// `counts_crashes` uses no store: a tool, a caller of `receive`, or the outbox relay.
    pub(super) fn retry_store_for(&self, reader: Reader) -> RetryStore {
        match self.retry_store {
            RetryStore::Marker if !reader.retries_in_place => RetryStore::None,
            store if reader.counts_crashes => store,
            _ => RetryStore::None,
        }
    }
}

/// The place in which a driver stores retries that wait in the process, as those of an ordered consumer do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum RetryStore {
    /// There is none, so their attempts start again in the next process.
    None,
    /// In the attempt and a header of each message, through [`note_mark`](super::Driver::note_mark). This needs a broker
    /// that can change a message without settling it, or as it requeues it.
    Message,
    /// Beside each message, through [`note_retry`](super::Driver::note_retry) and
    /// [`noted_retry`](super::Driver::noted_retry). This needs a broker whose messages have positions.
    Position,
    /// In one value for the whole queue, through [`read_retry_marker`](super::Driver::read_retry_marker) and
    /// [`edit_retry_marker`](super::Driver::edit_retry_marker). The engine then recognizes a message by its content.
    Marker,
}

/// The next call for a message that has failed, and waits without a settlement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct WaitingRetry {
    /// The attempt of that call.
    pub attempt: u32,
    /// The end of its delay.
    pub due: SystemTime,
}

impl WaitingRetry {
    /// Returns `None` for a time that the system cannot represent.
    pub(crate) fn from_millis(attempt: u32, due: u64) -> Option<Self> {
        Some(Self { attempt, due: UNIX_EPOCH.checked_add(Duration::from_millis(due))? })
    }

    /// Returns the Unix time, rounded up so that no retry runs early.
    pub(crate) fn due_millis(self) -> u64 {
        let due = self.due.duration_since(UNIX_EPOCH).unwrap_or_default();
        due.as_nanos().div_ceil(1_000_000).try_into().unwrap_or(u64::MAX)
    }
}
