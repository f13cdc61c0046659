//! Counts the messages that a repair of a whole queue would affect.

use super::WaitingMessages;
use crate::broker::backend::{Count, Presence, RetryPlace, Survey, WaitQueue};
use crate::error::Result;

pub(super) struct Content {
    pub(super) survey: Survey,
    pub(super) wait_queues: Vec<WaitQueue>,
    /// True if the queue may have wait queues that the user may not see.
    pub(super) lacks_wait_queues: bool,
    /// The messages that RabbitMQ delays within the queue.
    pub(super) delayed_in_place: u64,
    has_report: bool,
    has_partial_stats: bool,
    has_wait_queues: bool,
}

impl Content {
    pub(super) async fn of(WaitingMessages { broker, queue, options, .. }: &WaitingMessages) -> Result<Self> {
        let mut survey = broker.survey(queue, options).await?;
        let report = broker.report(queue).await?;
        let wait_queues = broker.wait_queues(queue, report.as_ref()).await?;
        let facts = broker.live_facts();
        let has_wait_queues = facts.retries == RetryPlace::WaitQueues;
        if let Some(report) = &report {
            survey = survey.with_report(report);
            // The report can be older than the deliveries, and "about 0" invites a quick confirmation.
            survey.stats.in_flight.take_if(|count| *count == 0 && survey.presence != Presence::Absent);
        }
        Ok(Self {
            survey,
            lacks_wait_queues: has_wait_queues && wait_queues.is_none(),
            delayed_in_place: report.as_ref().and_then(|report| report.stats?.delayed).unwrap_or(0),
            wait_queues: wait_queues.unwrap_or_default(),
            has_report: report.is_some(),
            has_partial_stats: facts.has_partial_stats,
            has_wait_queues,
        })
    }

    pub(super) fn has_consumer(&self) -> bool {
        self.survey.presence == Presence::Present
    }

    fn in_wait_queues(&self) -> u64 {
        self.wait_queues.iter().map(|queue| queue.messages).sum()
    }

    /// Returns the sum of the known numbers. Wait queues can be counted before the broker has statistics.
    pub(super) fn known(&self) -> u64 {
        self.survey.known() + if self.survey.stats.delayed.is_none() { self.in_wait_queues() } else { 0 }
    }

    /// Like [`known`](Self::known), without the messages in flight that a report still has after their consumer has left.
    pub(super) fn current(&self) -> u64 {
        let outdated = self.survey.stats.in_flight.filter(|_| self.has_report && !self.has_consumer());
        self.known() - outdated.unwrap_or(0)
    }

    /// Returns the number of settlements so far, unless it is unknown or lags.
    pub(super) fn settled(&self) -> Option<u64> {
        self.survey.totals.filter(|_| !self.has_partial_stats).map(|totals| totals.settled)
    }

    /// Returns the wait queues that the management API has listed.
    pub(super) fn reported_wait_queues(&self) -> &[WaitQueue] {
        if self.has_report { &self.wait_queues } else { &[] }
    }

    pub(super) fn all(&self) -> Count {
        let survey = &self.survey;
        match self.has_partial_stats {
            true => survey.ready() + survey.delayed() + survey.in_flight(),
            // Elsewhere, a missing number is a part of another one.
            false => survey.ready().with_value(survey.known()),
        }
    }

    /// Returns the messages that a purge of the queue and its wait queues deletes.
    pub(super) fn purgeable(&self) -> Count {
        let is_all_apart = self.has_wait_queues && self.delayed_in_place == 0;
        self.survey.ready()
            + if is_all_apart { Count::Exact(self.in_wait_queues()) } else { self.survey.delayed() }
    }

    /// Names the parts of a total that is not exact.
    pub(super) fn breakdown(&self) -> Option<String> {
        let survey = &self.survey;
        let [ready, delayed, in_flight] =
            [survey.ready(), survey.delayed(), survey.in_flight()].map(in_words);
        (!self.all().is_exact()).then(|| {
            format!(
                "the message count is not exact (ready: {ready}, delayed: {delayed}, in flight: {in_flight})"
            )
        })
    }

    pub(super) fn in_flight_caveat(&self) -> Option<String> {
        match self.survey.in_flight() {
            Count::Exact(count @ 1..) => Some(format!("messages in flight ({count}) will not be deleted")),
            Count::Approximate(count @ 1..) => {
                Some(format!("messages in flight (about {count}) will not be deleted"))
            }
            Count::Unknown if self.has_consumer() => {
                Some("any messages in flight will not be deleted".to_owned())
            }
            _ => None,
        }
    }

    pub(super) fn wait_queue_caveat(&self) -> Option<String> {
        const HIDDEN: &str = "delayed messages will not be deleted, because the user may not see the wait queues; to \
            delete them too, grant it the configure and read permissions on `<queue>.wait.*`";
        const OLDER: &str = "messages that windlass 0.1 has delayed will not be deleted, because only RabbitMQ's \
            management API finds them; if there are any, use `--admin-url` or `Connector::management_api`";
        let text = if self.lacks_wait_queues { HIDDEN } else { OLDER };
        (self.has_wait_queues && !self.has_report).then(|| text.to_owned())
    }
}

fn in_words(count: Count) -> String {
    match count {
        Count::Exact(count) => count.to_string(),
        Count::Approximate(count) => format!("about {count}"),
        Count::Unknown => "unknown".to_owned(),
    }
}
