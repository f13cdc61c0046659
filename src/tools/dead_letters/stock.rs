//! Counts the dead letters of a queue, including those that another run holds.

use super::{DeadLetters, Location, Summary};
use crate::broker::backend::{Count, Presence, Report};
use crate::error::Result;

/// The content of a dead-letter queue.
#[derive(Clone, Copy, Default)]
pub(in crate::tools) struct Stock {
    /// The dead letters of which the broker knows.
    pub(super) known: u64,
    /// The same number, unless further dead letters may exist.
    pub(in crate::tools) count: Count,
    /// True if the count can lack dead letters that are ready, so that it must not end a run.
    pub(super) lags: bool,
    /// True if another consumer may hold dead letters that the connection cannot count.
    has_rival: bool,
}

impl Stock {
    fn new(known: u64, lags: bool) -> Self {
        Self { known, count: Count::new(known, lags), lags, has_rival: false }
    }

    pub(super) fn summary(&self) -> Summary {
        Summary { total: self.known, counted: self.count, ..Summary::default() }
    }
}

impl DeadLetters {
    /// Asks the management API only about another consumer. Otherwise, it may still report the previous command.
    pub(super) async fn count_in(&self, location: &Location) -> Result<Stock> {
        let stock = self.count_with(location, None).await?;
        if stock.has_rival
            && let Some(report) = self.broker.report(&location.queue).await?
        {
            return self.count_with(location, Some(&report)).await;
        }
        Ok(stock)
    }

    pub(in crate::tools) async fn count_with(
        &self,
        location: &Location,
        report: Option<&Report>,
    ) -> Result<Stock> {
        let Location { queue, options, .. } = location;
        if !self.broker.live_facts().has_partial_stats {
            let stats = self.broker.stats_with(queue, options).await?;
            return Ok(Stock::new(stats.ready + stats.in_flight.unwrap_or(0), false));
        }
        let survey = self.broker.survey(queue, options).await?;
        let ready = survey.stats.ready;
        if let Some(in_flight) = survey.stats.in_flight {
            return Ok(Stock::new(ready + in_flight, survey.estimates.ready));
        }
        let has_rival = survey.presence == Presence::Present;
        let stats = report.and_then(|report| report.stats);
        let held = stats.and_then(|stats| stats.in_flight).unwrap_or(0);
        if !has_rival && held == 0 {
            return Ok(Stock::new(ready, false));
        }
        // Taking a dead letter does not change this sum, so it holds even if the report is older than the other run.
        let reported = stats.map(|stats| stats.ready + held).filter(|total| *total >= ready.max(1));
        Ok(Stock {
            known: reported.unwrap_or(ready),
            count: Count::new(reported, true),
            lags: false,
            has_rival,
        })
    }

    /// Completes the summary of a command that has seen all that it could get, and has left `remaining` in the queue.
    pub(super) async fn conclude(
        &self,
        location: &Location,
        start: Stock,
        mut summary: Summary,
        remaining: u64,
    ) -> Result<Summary> {
        if start.has_rival {
            let now = self.count_with(location, None).await?;
            if now.has_rival || now.known > remaining {
                let counted = if summary.seen() < summary.total { summary.counted } else { Count::Unknown };
                return Ok(Summary { ended_early: true, counted, ..summary });
            }
            summary.total = summary.seen();
        }
        if summary.seen() < summary.total {
            return Ok(Summary { ended_early: true, ..summary });
        }
        Ok(Summary { counted: Count::Exact(summary.total), ..summary })
    }
}
