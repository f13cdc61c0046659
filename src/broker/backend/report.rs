//! The facts about a queue that only RabbitMQ's management API has, and how they complete a [`Survey`] from the connection.

use std::time::Duration;

use futures::future::BoxFuture;

use super::hazard::Hazards;
use super::survey::{Estimates, Presence, Purpose, Survey, Totals};
use crate::broker::{ListedQueue, QueueStats};
use crate::error::Result;

/// Lists queues through the management API, each with its [`Report`].
pub(crate) type Catalog = Box<dyn Fn() -> BoxFuture<'static, Result<Vec<ListedQueue>>> + Send + Sync>;

/// The facts that a [`Catalog`] has about a queue. Its numbers can be 10 s old.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Report {
    /// Without the wait queues. `None` for a new queue, and if the broker collects no statistics.
    pub(crate) stats: Option<QueueStats>,
    /// The age of the oldest message, if the broker reports it.
    pub(crate) oldest: Option<Duration>,
    pub(crate) has_consumers: Option<bool>,
    pub(crate) totals: Option<Totals>,
    /// The last minutes, newest first. Empty if the broker keeps no history.
    pub(crate) steps: Vec<Step>,
    /// True if a consumer has recently retried all its messages for 20 s.
    pub(crate) is_marked_failing: bool,
    pub(crate) purpose: Purpose,
    /// The longest delay first.
    pub(crate) wait_queues: Vec<WaitQueue>,
    /// True if the broker moves dead letters to a place that its name does not show.
    pub(crate) has_dead_letter_exchange: bool,
    /// The one queue in which that exchange parks them.
    pub(crate) behind_exchange: Option<String>,
    /// True if the queue has the arguments of `create_queue`.
    pub(crate) is_own: bool,
    pub(crate) hazards: Hazards,
}

/// The traffic of a queue between two samples of RabbitMQ. The newest step ends now, so it is shorter than the others.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Step {
    /// Includes the acks that follow the copy for a retry or a dead letter.
    pub(crate) acked: u64,
    pub(crate) delivered: u64,
    pub(crate) published: u64,
    /// The publishes to the wait queues: retries, and messages with a delay.
    pub(crate) delayed: u64,
    /// The messages that were ready or in flight at the start of the step.
    pub(crate) backlog: u64,
}

impl Step {
    /// The default interval of RabbitMQ's statistics.
    pub(crate) const LENGTH: Duration = Duration::from_secs(5);
}

/// A queue in which windlass delays the messages of another one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WaitQueue {
    pub(crate) name: String,
    pub(crate) messages: u64,
}

impl Survey {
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
