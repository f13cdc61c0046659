//! What a backend reports about one queue to the tools for operators: its messages, its consumers and its counters.

use std::fmt;
use std::time::Duration;

use super::count::Count;
use crate::broker::QueueStats;
use crate::error::Error;

/// The facts that a broker has about a queue at one moment, as [`Tools::survey`](super::Tools::survey) returns them.
///
/// Start with `Survey::from(stats)`, and set the fields that the broker knows.
#[derive(Debug)]
#[non_exhaustive]
pub struct Survey {
    /// The numbers of messages.
    pub stats: QueueStats,
    /// Which of those numbers are not exact.
    pub estimates: Estimates,
    /// True if `stats.in_flight` can include retries that wait for their delay, as on SQS. Default: false.
    pub hides_retries: bool,
    /// Whether the queue has consumers.
    pub presence: Presence,
    /// The age of the oldest unfinished message that [`age_of_oldest`](super::Tools::age_of_oldest) leaves out, such as one
    /// in flight. The overview shows the greater of the two.
    pub oldest_other: Option<Duration>,
    /// The time since the oldest message that has failed was published.
    pub oldest_retry: Option<Duration>,
    /// The counters from which the overview derives the throughput.
    pub totals: Option<Totals>,
    /// Whether the queue needs a consumer.
    pub purpose: Purpose,
    /// The error with which the backend would refuse to delete the queue, so that a tool can say so before it acts.
    pub no_deletion: Option<Error>,
    /// A fact that the counts do not show.
    pub remark: Option<Remark>,
    /// The state of the keys, or `None` unless the queue is keyed.
    pub keys: Option<KeyCounts>,
}

impl From<QueueStats> for Survey {
    fn from(stats: QueueStats) -> Self {
        Self {
            stats,
            estimates: Estimates::default(),
            hides_retries: false,
            presence: Presence::Unknown,
            oldest_other: None,
            oldest_retry: None,
            totals: None,
            purpose: Purpose::Work,
            no_deletion: None,
            remark: None,
            keys: None,
        }
    }
}

impl Survey {
    pub(crate) fn ready(&self) -> Count {
        Count::new(self.stats.ready, self.estimates.ready)
    }

    pub(crate) fn delayed(&self) -> Count {
        Count::new(self.stats.delayed, self.estimates.delayed)
    }

    pub(crate) fn in_flight(&self) -> Count {
        Count::new(self.stats.in_flight, self.estimates.in_flight)
    }

    /// Returns the sum of the numbers that the broker reports.
    pub(crate) fn known(&self) -> u64 {
        self.stats.ready + self.stats.delayed.unwrap_or(0) + self.stats.in_flight.unwrap_or(0)
    }
}

/// Marks the numbers of a [`QueueStats`] that are estimates, or that lag.
#[derive(Debug, Clone, Copy, Default)]
pub struct Estimates {
    /// True if the number of ready messages is not exact.
    pub ready: bool,
    /// True if the number of delayed messages is not exact.
    pub delayed: bool,
    /// True if the number of messages in flight is not exact.
    pub in_flight: bool,
}

impl Estimates {
    /// No number is exact.
    pub const ALL: Self = Self { ready: true, delayed: true, in_flight: true };
}

/// The cumulative counters of a queue. The tools use only the differences between two surveys, and take a counter that falls
/// for one that was reset.
///
/// Start with [`new`](Self::new), and set the fields that the broker knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Totals {
    /// Deliveries that have ended with an ack, a dead letter or a retry.
    pub settled: u64,
    /// The retries among the settlements.
    pub retries: Retries,
    /// The dead letters among the settlements. Unlike the length of the dead-letter queue, it still grows when that is full.
    pub dead_lettered: Option<u64>,
    /// A number that changes whenever a consumer fetches or settles, such as an offset. If a message leaves the queue
    /// without such a change, it was trimmed or deleted.
    pub position: Option<u64>,
    /// True if the consumers keep these counters, and not the broker. They then miss the work of earlier releases.
    pub is_partial: bool,
    /// Grows with each new message. It can also count other things, so it is only an upper bound.
    pub published: Option<u64>,
    /// A time up to now in which nothing was acked, such as the time since the last ack.
    pub quiet_for: Option<Duration>,
    pub(crate) reported: Option<ReportedFlow>,
}

/// The traffic according to RabbitMQ, whose counters lag too much for a short measurement.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReportedFlow {
    pub(crate) in_per_minute: u64,
    pub(crate) out_per_minute: u64,
    /// 0 if retries cannot be told from delayed publishes.
    pub(crate) retries_per_minute: u64,
    /// The messages that were published to the queue without a delay.
    pub(crate) published: u64,
}

impl Totals {
    /// Returns the two counters that every broker with totals has.
    pub fn new(settled: u64, retries: Retries) -> Self {
        Self {
            settled,
            retries,
            published: None,
            quiet_for: None,
            reported: None,
            dead_lettered: None,
            position: None,
            is_partial: false,
        }
    }
}

/// The broker's knowledge about the settlements that were retries or postponements.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Retries {
    /// The cumulative number of retries.
    Counted(u64),
    /// Like `Counted`, but the number also includes the messages that were published with a delay.
    OrDelays(u64),
    /// Only the time since the last failure is known, and [`Totals::settled`] leaves out the retries.
    Last(Option<Duration>),
    /// The broker does not count them. The tools infer them from settlements after which the queue still has the message.
    Uncounted,
}

/// The broker's knowledge about whether a queue needs a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// The queue needs a consumer.
    Work,
    /// Nothing has ever consumed the queue. It may be the error queue of another program.
    Unread,
    /// Its messages expire, and nothing has ever consumed it. It may be the delay queue of another program.
    Timer,
    /// A RabbitMQ stream, which keeps the messages that were read.
    Log,
}

/// A fact about a queue that the person on call needs, and that its counts do not show.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Remark {
    /// The queue is paused, so that no consumer gets its messages.
    Paused,
    /// The group has never read the queue, so its name may be wrong. Has the names of some other groups.
    NewGroup(Vec<String>),
    /// The consumer group has no committed offset, and begins at the end. So its backlog stays 0 until a consumer has run.
    NoStart,
    /// Any other fact, as a sentence with its cause and its fix.
    Other(String),
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Paused => f.write_str("the queue is paused, so its workers receive no jobs"),
            Self::NewGroup(others) if others.is_empty() => f.write_str(
                "these counts may be misleading, because the selected consumer group has never read the queue; \
                 set the `group` option to the group that your consumers use",
            ),
            Self::NewGroup(others) => write!(
                f,
                "these counts may be misleading, because the selected consumer group has never read the queue; \
                 set the `group` option to the group that your consumers use (existing groups: {})",
                others.join(", ")
            ),
            Self::Other(text) => f.write_str(text),
            Self::NoStart => f.write_str(
                "the consumer group has no committed offset, so it will skip all records published before \
                 its first consumer starts; to read them, change `auto.offset.reset=latest` to `earliest`",
            ),
        }
    }
}

/// The broker's knowledge about the consumers of a queue.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Presence {
    /// The queue has a consumer.
    Present,
    /// The queue has no consumer.
    Absent,
    /// No consumer has a message in flight, and the broker cannot see idle ones. So only a message that keeps waiting shows
    /// that there is none.
    Silent,
    /// The broker cannot tell.
    Unknown,
}

impl Presence {
    /// Returns `Present` or `Absent`.
    pub fn known(has_consumers: bool) -> Self {
        if has_consumers { Self::Present } else { Self::Absent }
    }

    /// Returns the presence on a broker whose only trace of a consumer is a lease that has not ended.
    pub fn by_leases(stats: &QueueStats) -> Self {
        if stats.in_flight > Some(0) { Self::Present } else { Self::Silent }
    }
}

/// The state of the keys of a keyed queue.
#[derive(Debug)]
pub struct KeyCounts {
    /// The limit of the queue.
    pub max_per_key: u32,
    /// Up to [`BUSIEST`](Self::BUSIEST) keys with their numbers of unfinished messages, the largest first.
    pub busiest: Vec<(String, u64)>,
    /// The age of the oldest message that waits for its key.
    pub oldest: Option<Duration>,
    /// Of the keys whose first message is being retried, the one for which another message has waited longest.
    pub retrying: Option<RetryingKey>,
}

/// A key whose messages wait behind a retry or a postponed message. Only a limit of 1 has such keys.
#[derive(Debug, Clone)]
pub struct RetryingKey {
    /// The key.
    pub key: String,
    /// The age of the first message behind the retry.
    pub wait: Duration,
}

impl KeyCounts {
    /// The number of keys that the tools show.
    pub const BUSIEST: u8 = 5;
}
