//! The public types in which a consumer reports its progress. `stall.rs` decides which one applies.

use std::fmt;
use std::time::Duration;

use crate::error::Escaped;

/// The result of [`ConsumerHandle::progress`](super::ConsumerHandle::progress).
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Progress {
    /// The consumer waits for messages, as it also does right after its start. To end when the queue is empty, use
    /// [`stop_when_idle`](super::QueueConsumer::stop_when_idle).
    Idle,
    /// The consumer handles messages.
    Working,
    /// The consumer makes no progress.
    Stalled(Stall),
    /// The consumer has ended.
    Stopped,
}

/// A time in which a consumer makes no progress.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Stall {
    /// The reason, for programs.
    pub reason: StallReason,
    /// The explanation, for people. It names the handler and the message, or the last error.
    pub detail: String,
    /// The time without progress so far.
    pub lasted: Duration,
}

/// The reason why a consumer makes no progress. A pause and a blocked source count at once, and any other reason after 30 s.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum StallReason {
    /// [`ConsumerHandle::pause`](super::ConsumerHandle::pause) was called.
    Paused,
    /// The [readiness](super::QueueConsumer::readiness) is false, or the first call after its return has not ended.
    NotReady,
    /// A circuit breaker is open, or its trial has not ended.
    CircuitOpen,
    /// Several messages keep failing, and none succeeds. This may be an [outage](crate::guide::reference::outages).
    SuspectedOutage,
    /// A message may be killing the process, and is handled alone.
    SuspectMessage,
    /// All workers run handlers that have not ended. A call within the consumer's [`timeout`](super::QueueConsumer::timeout)
    /// is no stall.
    WorkersBusy,
    /// Messages wait for their keys, which running handlers or retries in place hold.
    KeysBusy,
    /// The [rate limit](super::QueueConsumer::rate_limit) or a shared limit allows no further call yet, or is
    /// [paused](crate::broker::SharedLimit::pause).
    RateLimit,
    /// The results of the handler return the messages to the queue again and again.
    Requeued,
    /// Receiving or settling fails, or does not end.
    Source,
    /// A [check of the source](crate::guide::reference::connecting#changes-on-the-server) has found that it cannot get messages.
    Blocked,
    /// The store of a [shared limit](super::QueueConsumer::shared_limit) fails or does not respond, or a user with a higher
    /// rate takes all its calls.
    SharedLimit,
    /// Messages wait for the [concurrency limit](crate::handler::WithPolicies::concurrency) of their route, whose calls have
    /// not ended.
    RouteBusy,
}

impl StallReason {
    /// Returns a short name for logs and metric labels, such as `workers_busy`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Paused => "paused",
            Self::NotReady => "not_ready",
            Self::CircuitOpen => "circuit_open",
            Self::SuspectedOutage => "suspected_outage",
            Self::SuspectMessage => "suspect_message",
            Self::WorkersBusy => "workers_busy",
            Self::KeysBusy => "keys_busy",
            Self::RateLimit => "rate_limit",
            Self::Requeued => "requeued",
            Self::Source => "source",
            Self::Blocked => "blocked",
            Self::SharedLimit => "shared_limit",
            Self::RouteBusy => "route_busy",
        }
    }

    pub(super) fn explanation(self) -> &'static str {
        match self {
            Self::Paused => "`ConsumerHandle::pause` was called",
            Self::NotReady => "your `readiness` check reports that the service is not ready",
            Self::CircuitOpen => "a circuit breaker is open",
            Self::SuspectedOutage => "all handler calls are failing (suspected outage)",
            Self::SuspectMessage => {
                "other messages have to wait while a possible poison message runs in isolation"
            }
            Self::WorkersBusy => "all workers are busy",
            Self::KeysBusy => "messages are waiting for an earlier message with the same key",
            Self::RateLimit => "the rate limit does not allow another handler call yet",
            Self::Requeued => {
                "messages are being requeued in a loop; fix the cause, or retry them with a delay"
            }
            Self::Source => {
                "requests to the broker (receive, ack or nack) are failing or hanging; check \
                the broker and the network"
            }
            Self::Blocked => "no messages are arriving",
            Self::SharedLimit => "the store that holds the shared rate limit is failing or not responding",
            Self::RouteBusy => "messages are waiting for the concurrency limit of their route",
        }
    }
}

/// Prints one line.
impl fmt::Display for Stall {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "no progress for {} s: {}", self.lasted.as_secs(), Escaped(&self.detail))
    }
}
