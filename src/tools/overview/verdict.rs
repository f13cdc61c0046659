//! The verdicts about a queue, with their names and texts. `tracker.rs` chooses one. The names are labels of a metric,
//! and appear in JSON.

use std::fmt;
use std::time::Duration;

use crate::error::text::age;

/// The conclusion from the numbers of a queue. It claims only what the broker has shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Verdict {
    /// The broker cannot tell, or the queue has not been watched for long enough.
    Unknown,
    /// The queue is empty, and no message has passed through it recently.
    Idle,
    /// Messages were acked within the last minute.
    Moving,
    /// All messages wait for a retry, or were published with a delay.
    Delayed,
    /// No consumer is expected, as for dead letters, a RabbitMQ stream, or the delay queue of another program.
    Storage,
    /// Nothing was settled for this time, which is at least a minute. The jobs are long, or their handlers hang.
    NoAck(Duration),
    /// The backlog grows, and the broker does not count acks. The consumers are too slow, hang or fail.
    Growing,
    /// Messages wait, the counts have not changed for this time, and the broker does not count acks.
    Unchanged(Duration),
    /// A message has waited for its key for this time, behind a retry or a long job.
    KeyBlocked(Duration),
    /// The queue needs attention.
    Stuck(StuckReason),
}

impl Verdict {
    /// Returns a name for programs: that of the variant in snake case, such as `no_ack`, or that of the [`StuckReason`].
    pub fn name(self) -> &'static str {
        match self {
            Self::Unknown => "unknown",
            Self::Idle => "idle",
            Self::Moving => "moving",
            Self::Delayed => "delayed",
            Self::Storage => "storage",
            Self::NoAck(_) => "no_ack",
            Self::Growing => "growing",
            Self::Unchanged(_) => "unchanged",
            Self::KeyBlocked(_) => "key_blocked",
            Self::Stuck(reason) => reason.name(),
        }
    }

    /// Returns true if the queue is stuck, or shows a sign that it may be.
    pub fn is_warning(self) -> bool {
        matches!(
            self,
            Self::NoAck(_) | Self::Growing | Self::Unchanged(_) | Self::KeyBlocked(_) | Self::Stuck(_)
        )
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Delayed => f.pad("only delayed messages"),
            Self::Storage => f.pad("no consumer expected"),
            Self::NoAck(time) => f.pad(&format!("no ack for {}", age(*time))),
            Self::Growing => f.pad("falling behind"),
            Self::Unchanged(time) => f.pad(&format!("no change for {}", age(*time))),
            Self::KeyBlocked(time) => f.pad(&format!("key blocked for {}", age(*time))),
            Self::Stuck(reason) => reason.fmt(f),
            Self::Unknown | Self::Idle | Self::Moving => f.pad(self.name()),
        }
    }
}

/// The reason why a queue is stuck.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum StuckReason {
    /// Nothing consumes the queue.
    NoConsumer,
    /// Nothing was settled for the time of [`stuck_after`](super::Overview::stuck_after). The consumers are paused, or hang.
    NoProgress,
    /// For about a minute, nearly all calls have ended with a retry, a postponement or a dead letter.
    ///
    /// It takes at least three messages, so one bad message on a quiet queue does not count.
    Failing,
    /// The queue is an [outbox](crate::outbox), and its relay has failed to publish a message that is over a minute old.
    Unsent,
}

impl StuckReason {
    /// Returns a name for programs: `no_consumer`, `no_progress`, `failing` or `unsent`.
    pub fn name(self) -> &'static str {
        match self {
            Self::NoConsumer => "no_consumer",
            Self::NoProgress => "no_progress",
            Self::Failing => "failing",
            Self::Unsent => "unsent",
        }
    }
}

impl fmt::Display for StuckReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::NoConsumer => "no consumer",
            Self::NoProgress => "no progress",
            Self::Failing => "handler calls fail",
            Self::Unsent => "relay cannot publish",
        })
    }
}
