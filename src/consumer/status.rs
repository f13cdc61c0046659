//! The state and the counts that a consumer reports.

use std::time::Duration;

use super::progress::StallReason;
use crate::broker::QueueStats;
use crate::error::Error;

/// The numbers of messages since the start, by settlement.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
#[allow(missing_docs)]
pub struct Stats {
    pub acked: u64,
    pub retried: u64,
    /// Includes those that the source has [discarded](crate::source::SourceOptions::with_discard_dead_letters).
    pub dead_lettered: u64,
    pub requeued: u64,
    /// Messages whose settlement failed. They may be delivered again.
    pub not_settled: u64,
    /// Failed attempts to receive a message.
    pub receive_errors: u64,
}

/// The state of a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Status {
    /// It handles messages.
    Running,
    /// It receives no messages.
    Paused(PauseReason),
    /// It waits for its handlers to end.
    Stopping,
    /// It has ended, and its source is closed.
    Stopped,
    /// It handles messages, but fewer than it could.
    Throttled(ThrottleReason),
}

impl Status {
    pub(super) fn reason_to_hold_back(self) -> Option<StallReason> {
        Some(match self {
            Self::Paused(PauseReason::Requested) => StallReason::Paused,
            Self::Paused(PauseReason::NotReady) => StallReason::NotReady,
            Self::Paused(PauseReason::CircuitOpen) => StallReason::CircuitOpen,
            Self::Throttled(ThrottleReason::SuspectMessage) => StallReason::SuspectMessage,
            Self::Running | Self::Stopping | Self::Stopped => return None,
        })
    }
}

/// The reason why a consumer receives no messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum PauseReason {
    /// [`ConsumerHandle::pause`](super::ConsumerHandle::pause) was called.
    Requested,
    /// The [readiness](super::QueueConsumer::readiness) is false.
    NotReady,
    /// A circuit breaker is open.
    CircuitOpen,
}

/// The reason why a consumer starts fewer messages than it could.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum ThrottleReason {
    /// A message may be killing the process, and is handled alone.
    SuspectMessage,
}

/// The result of a shutdown.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct ShutdownReport {
    /// Messages that were in flight when the shutdown began, and were handled and settled.
    pub finished: u64,
    /// Messages that were in flight when the shutdown began, and were requeued.
    pub requeued: u64,
    /// Messages whose settlement failed, or whose handler could not be stopped. They may be delivered again.
    pub abandoned: u64,
    /// The numbers of messages since the start.
    pub stats: Stats,
    /// The messages that are left in the queue after [`stop_when_idle`](super::QueueConsumer::stop_when_idle), such as retries
    /// and those that wait behind them. `None` after any other stop, or if the broker could not count them.
    pub remaining: Option<QueueStats>,
    /// The duration of the shutdown.
    pub took: Duration,
    /// The error that ended the consumer, or the error of closing the source.
    pub error: Option<Error>,
}
