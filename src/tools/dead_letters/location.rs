//! Finds the dead-letter queue of a queue, and counts its dead letters, including those that another run holds.
//!
//! The driver names the dead-letter queue. If that is `<queue>.dlq` on RabbitMQ and does not exist, it is the queue
//! behind the dead-letter exchange, which only the management API shows.

use std::collections::HashMap;

use super::{DeadLetters, Summary};
use crate::broker::ListedQueue;
use crate::broker::backend::{Count, Presence, Report};
use crate::codec::queue::dead_letter_queue;
use crate::error::{Error, ErrorKind, Fix, Result};
use crate::source::SourceOptions;

/// A dead-letter queue, and the options for reading it.
pub(in crate::tools) struct Location {
    pub(in crate::tools) queue: String,
    pub(super) options: SourceOptions,
    /// True if other queues may have their dead letters there, too.
    pub(super) may_be_shared: bool,
    /// True if only the management API has shown the queue.
    pub(in crate::tools) is_behind_exchange: bool,
}

/// The number of dead letters in a queue, and how far a command can rely on it.
#[derive(Clone, Copy, Default)]
pub(in crate::tools) struct Depth {
    /// The dead letters of which the broker knows.
    pub(super) known: u64,
    /// The same number with its accuracy. Not exact if further dead letters may exist.
    pub(in crate::tools) count: Count,
    /// True if the count can lack dead letters that are ready, so that it must not end a run.
    pub(super) lags: bool,
    /// True if another consumer may hold dead letters that the connection cannot count.
    has_other_consumer: bool,
}

impl Depth {
    fn new(known: u64, lags: bool) -> Self {
        Self { known, count: Count::new(known, lags), lags, has_other_consumer: false }
    }

    pub(super) fn summary(&self) -> Summary {
        Summary { total: self.known, counted: self.count, ..Summary::default() }
    }
}

impl DeadLetters {
    /// Returns the dead-letter queue. Fails with `NotFound` if the default one is missing on RabbitMQ, and no other is
    /// known.
    pub(super) async fn find(&self) -> Result<Location> {
        let named = self.named_by_driver().await?;
        if !self.broker.live_facts().has_dead_letter_exchanges || !self.is_default(&named) {
            return Ok(named);
        }
        // Any other error is left to the command, which may need no permission to count.
        if !self.broker.stats(&named.queue).await.is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Ok(named);
        }
        let listed = self.broker.catalog().await;
        let origin = listed.iter().find(|listed| listed.name == self.queue);
        origin.and_then(|origin| self.behind_exchange(origin)).ok_or_else(|| self.not_found(&named))
    }

    /// Like [`find`](Self::find), for a caller that has listed the queues. The result need not exist.
    pub(in crate::tools) async fn find_among(
        &self,
        listed: &HashMap<&str, &ListedQueue>,
    ) -> Result<Location> {
        let named = self.named_by_driver().await?;
        let origin = listed
            .get(&*self.queue)
            .filter(|_| self.is_default(&named) && !listed.contains_key(&*named.queue));
        Ok(origin.and_then(|origin| self.behind_exchange(origin)).unwrap_or(named))
    }

    async fn named_by_driver(&self) -> Result<Location> {
        self.options.check(&self.queue)?;
        let view = self.broker.view(&self.queue, &self.options)?;
        Ok(self.location(
            self.broker.call("find queue", |backend| backend.tools().dead_letter_queue(view)).await?,
        ))
    }

    /// Returns true if the location is `<queue>.dlq`, and the options did not name it.
    fn is_default(&self, location: &Location) -> bool {
        !location.may_be_shared && self.options.dead_letter_queue.is_none()
    }

    fn behind_exchange(&self, origin: &ListedQueue) -> Option<Location> {
        let queue = origin.report.as_ref()?.behind_exchange.clone()?;
        Some(Location { is_behind_exchange: true, ..self.location(queue) })
    }

    fn location(&self, queue: String) -> Location {
        let options =
            SourceOptions::default().with_dead_letter_queue(&queue).with_body(self.options.body.clone());
        let may_be_shared = queue != dead_letter_queue(&self.queue);
        Location { queue, options, may_be_shared, is_behind_exchange: false }
    }

    fn not_found(&self, Location { queue, .. }: &Location) -> Error {
        let fix = if self.broker.has_catalog() { Fix::NameDeadLetterQueue } else { Fix::FindDeadLetterQueue };
        let cause =
            format!("queue \"{queue}\" does not exist, but a dead-letter exchange may lead to another queue");
        Error::new(ErrorKind::NotFound, "find queue").with_fix(cause, fix)
    }

    /// Counts the dead letters. Asks the management API only if the queue has another consumer, because its statistics
    /// lag, and may still show the previous command.
    pub(super) async fn count_in(&self, location: &Location) -> Result<Depth> {
        let depth = self.count_with(location, None).await?;
        if depth.has_other_consumer
            && let Some(report) = self.broker.report(&location.queue).await?
        {
            return self.count_with(location, Some(&report)).await;
        }
        Ok(depth)
    }

    /// Counts the dead letters. `report` is that of the management API, which also knows those in flight.
    pub(in crate::tools) async fn count_with(
        &self,
        location: &Location,
        report: Option<&Report>,
    ) -> Result<Depth> {
        let Location { queue, options, .. } = location;
        if !self.broker.live_facts().has_partial_stats {
            let stats = self.broker.stats_with(queue, options).await?;
            return Ok(Depth::new(stats.ready + stats.in_flight.unwrap_or(0), false));
        }
        let survey = self.broker.survey(queue, options).await?;
        let ready = survey.stats.ready;
        if let Some(in_flight) = survey.stats.in_flight {
            return Ok(Depth::new(ready + in_flight, survey.estimates.ready));
        }
        // The connection cannot count the dead letters in flight, as on RabbitMQ. Only the report can add them.
        let has_other_consumer = survey.presence == Presence::Present;
        let stats = report.and_then(|report| report.stats);
        let held = stats.and_then(|stats| stats.in_flight).unwrap_or(0);
        if !has_other_consumer && held == 0 {
            return Ok(Depth::new(ready, false));
        }
        // Taking a dead letter does not change this sum, so it holds even if the report is older than the other run.
        let reported = stats.map(|stats| stats.ready + held).filter(|total| *total >= ready.max(1));
        Ok(Depth {
            known: reported.unwrap_or(ready),
            count: Count::new(reported, true),
            lags: false,
            has_other_consumer,
        })
    }

    /// Completes the summary of a command that has seen all that it could get, and has left `remaining` in the queue.
    /// `start` is the count from its start. The command has ended early if it cannot have seen all of those dead letters.
    pub(super) async fn conclude(
        &self,
        location: &Location,
        start: Depth,
        mut summary: Summary,
        remaining: u64,
    ) -> Result<Summary> {
        // The first count may have missed dead letters that the other consumer held. So the command is complete only if
        // that consumer has gone, and has returned none.
        if start.has_other_consumer {
            let now = self.count_with(location, None).await?;
            if now.has_other_consumer || now.known > remaining {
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
