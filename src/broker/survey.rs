//! The one count of a queue that all tools use: its messages, its consumers and its counters.

use std::fmt;
use std::time::Duration;

use super::{Broker, Count, KeyCounts, QueueStats, Report, Threatened};
use crate::error::{Error, Result};
use crate::source::SourceOptions;

/// The facts that a broker has about a queue at one moment.
pub(crate) struct Survey {
    pub(crate) stats: QueueStats,
    pub(crate) estimates: Estimates,
    /// True if the messages in flight can be retries that wait.
    pub(crate) hides_retries: bool,
    pub(crate) presence: Presence,
    /// The age of the oldest unfinished message that [`age_of_oldest`](super::Backend::age_of_oldest) leaves out.
    pub(crate) oldest_other: Option<Duration>,
    /// The time since the oldest message that has failed was published.
    pub(crate) oldest_retry: Option<Duration>,
    pub(crate) totals: Option<Totals>,
    pub(crate) purpose: Purpose,
    /// The reason why the driver would refuse to delete the queue.
    pub(crate) no_deletion: Option<Error>,
    pub(crate) remark: Option<Remark>,
    /// `None` for a plain queue.
    pub(crate) keys: Option<KeyCounts>,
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

    /// Adds the facts that only a management API has. Those of the connection are fresher, so they stay.
    pub(crate) fn with_report(mut self, report: &Report) -> Self {
        let waiting: u64 = report.wait_queues.iter().map(|queue| queue.messages).sum();
        self.stats.delayed = report.stats.map(|stats| stats.delayed.unwrap_or(0) + waiting);
        self.stats.in_flight = report.stats.and_then(|stats| stats.in_flight);
        self.estimates = Estimates { ready: self.estimates.ready, ..Estimates::ALL };
        // A consumer that changes its prefetch has no subscription for a moment, and one that drains has none at all.
        if self.presence == Presence::Absent
            && (report.has_consumers == Some(true) || self.stats.in_flight > Some(0))
        {
            self.presence = Presence::Unknown;
        }
        Self { totals: report.totals, purpose: report.purpose, ..self }
    }
}

/// Marks the numbers of a [`QueueStats`] that are estimates, or that lag.
#[derive(Clone, Copy, Default)]
pub(crate) struct Estimates {
    pub(crate) ready: bool,
    pub(crate) delayed: bool,
    pub(crate) in_flight: bool,
}

impl Estimates {
    pub(crate) const ALL: Self = Self { ready: true, delayed: true, in_flight: true };
}

/// The counters of a queue. Only their differences have a meaning, and one that falls has started again.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Totals {
    /// Deliveries that have ended with an ack, a dead letter or a retry.
    pub(crate) settled: u64,
    pub(crate) retries: Retries,
    /// The dead letters among the settlements. Unlike the length of their queue, it also grows at a limit.
    pub(crate) dead_lettered: Option<u64>,
    /// Changes whenever a consumer fetches or settles. Without a change, a message that has left was trimmed or deleted.
    pub(crate) position: Option<u64>,
    /// True if the consumers count, so that those of earlier releases are missing.
    pub(crate) is_partial: bool,
    /// Grows with each new message. It can also count other things, so it is only an upper bound.
    pub(crate) published: Option<u64>,
    /// A time within which nothing was acked.
    pub(crate) quiet_for: Option<Duration>,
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
    pub(crate) fn new(settled: u64, retries: Retries) -> Self {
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
pub(crate) enum Retries {
    Counted(u64),
    /// The counter also includes the messages that were published with a delay.
    #[cfg_attr(not(feature = "admin"), allow(dead_code))]
    OrDelays(u64),
    /// Only the time since the last failure is known, and [`Totals::settled`] leaves out the retries.
    #[cfg_attr(not(feature = "bullmq"), allow(dead_code))]
    Last(Option<Duration>),
    /// They are the settlements after which the queue still has the message.
    #[cfg_attr(not(feature = "nats"), allow(dead_code))]
    Uncounted,
}

/// The broker's knowledge about whether a queue needs a consumer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    Work,
    /// Nothing has ever consumed the queue. It may be the error queue of another program.
    #[cfg_attr(not(feature = "admin"), allow(dead_code))]
    Unread,
    /// Its messages expire, and nothing has ever consumed it. It may be the delay queue of another program.
    Timer,
    /// A RabbitMQ stream, which keeps the messages that were read.
    Log,
}

/// A fact about a queue that the person on call needs, and that its counts do not show.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Remark {
    BlockedKey {
        queue: String,
        key: String,
    },
    Policies(Threatened),
    #[cfg_attr(not(feature = "bullmq"), allow(dead_code))]
    Paused,
    /// The group has never read the queue, so its name may be wrong. Has the names of some other groups.
    #[cfg_attr(not(feature = "redis"), allow(dead_code))]
    NewGroup(Vec<String>),
    /// The group has no position, and begins at the end. So its backlog stays 0 until a consumer has run.
    NoStart,
    #[cfg_attr(not(feature = "postgres"), allow(dead_code))]
    Converting,
    /// This many messages stay in a work queue, and will not be delivered again.
    #[cfg_attr(not(feature = "nats"), allow(dead_code))]
    Exhausted(u64),
}

impl fmt::Display for Remark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::BlockedKey { queue, key } => write!(
                f,
                "key {key:?} is blocked while its first message is retried; find the error with `windlass messages list \
                 {queue} --delayed`, then fix its cause or delete that message"
            ),
            Self::Policies(threatened) => threatened.fmt(f),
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
            Self::Exhausted(count) => write!(
                f,
                "{count} undeliverable messages remain in the stream, because they reached `max_deliver` or do \
                 not match any consumer's filter; read them with `nats stream view`"
            ),
            Self::Converting => f.write_str(
                "the queue is being converted, so consumers receive no messages; if the conversion was \
                 interrupted, run `windlass convert` again",
            ),
            Self::NoStart => f.write_str(
                "the consumer group has no committed offset, so it will skip all records published before \
                 its first consumer starts; to read them, change `auto.offset.reset=latest` to `earliest`",
            ),
        }
    }
}

/// The broker's knowledge about the consumers of a queue.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Presence {
    Present,
    Absent,
    /// No consumer is at work. An idle one leaves no trace, so only a message that keeps waiting shows that there is none.
    Silent,
    Unknown,
}

impl Presence {
    pub(crate) fn known(has_consumers: bool) -> Self {
        if has_consumers { Self::Present } else { Self::Absent }
    }

    /// For a broker whose only trace of a consumer is a lease that has not ended.
    #[cfg_attr(not(any(feature = "postgres", feature = "sqlite")), allow(dead_code))]
    pub(crate) fn by_leases(stats: &QueueStats) -> Self {
        if stats.in_flight > Some(0) { Self::Present } else { Self::Silent }
    }
}

impl Broker {
    /// Asks the connection. On RabbitMQ, [add](Survey::with_report) the report of the management API.
    pub(crate) async fn survey(&self, queue: &str, options: &SourceOptions) -> Result<Survey> {
        let view = self.view(queue, options)?;
        self.call("stats", |backend| backend.survey(view)).await
    }
}
