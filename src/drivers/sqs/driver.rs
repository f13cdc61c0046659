//! The driver of one queue.

use std::sync::Arc;
use std::time::Duration;

use super::deliveries::{BATCH, Deliveries, Token};
use super::errors::is_brief;
use super::long_poll::LongPoll;
use super::order::Sorted;
use super::queue::Policy;
use super::receiver::SHORT_WAIT;
use crate::clock::LONGEST_WAIT;
use crate::engine::{Action, Check, Driver, Fetch, Findings, SourceFacts};
use crate::error::Result;
use crate::message::Message;
use crate::source::{Capabilities, Destination, KeyFacts, RetryLimits};

/// The number of receives that run at once. Each one needs an HTTP connection.
const RECEIVES: usize = 64;

pub(super) struct SqsDriver {
    deliveries: Arc<Deliveries>,
    intake: Intake,
}

/// The way in which a source receives.
enum Intake {
    ShortPolls,
    LongPolls(LongPoll),
    /// The dead letters of a FIFO queue.
    Sorted(Sorted),
}

impl SqsDriver {
    pub(super) fn new(deliveries: Deliveries, polls_long: bool, is_tool: bool) -> Self {
        let deliveries = Arc::new(deliveries);
        let intake = match (is_tool, polls_long) {
            (true, _) if deliveries.queue.name().is_fifo() => Intake::Sorted(Sorted::default()),
            // A long poll would outlive a redrive, and hide the messages that the redrive has left.
            (true, _) | (_, false) => Intake::ShortPolls,
            (false, true) => Intake::LongPolls(LongPoll::new(&deliveries)),
        };
        Self { deliveries, intake }
    }

    /// Requeues the messages that the engine has not fetched.
    async fn stop_receiving(&self) -> Result<()> {
        match &self.intake {
            Intake::ShortPolls => Ok(()),
            Intake::LongPolls(long_poll) => long_poll.stop().await,
            Intake::Sorted(sorted) => sorted.requeue(&self.deliveries).await,
        }
    }
}

impl Driver for SqsDriver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        &self.deliveries.queue.text
    }

    fn dead_letter_destination(&self, _: &Message) -> Destination {
        self.deliveries.checks.dead_letter_destination()
    }

    fn facts(&self) -> SourceFacts {
        let Deliveries { queue, checks, receiver, .. } = &*self.deliveries;
        let capabilities = Capabilities::new()
            .with_lease(Some(receiver.lease))
            .with_exact_attempts(false)
            .with_retries_overtake(true);
        let (is_fifo, is_sorted) = (queue.name().is_fifo(), matches!(self.intake, Intake::Sorted(_)));
        let settings = &checks.known().settings;
        let max_receives = match settings.policy {
            Policy::Moves { receives, .. } => Some(receives),
            Policy::None | Policy::Unknown => None,
        };
        SourceFacts {
            retry_limits: RetryLimits { max_receives, retention: settings.retention, ..RetryLimits::NONE },
            has_costly_requests: true,
            // A larger reply of a FIFO queue could have several messages of one group.
            largest_fetch: if is_fifo && !is_sorted { 1 } else { BATCH },
            concurrent_fetches: if is_sorted { 1 } else { RECEIVES },
            // A standard queue promises no order, but keeps it roughly, and servers for tests keep it exactly.
            fetches_keep_order: is_fifo,
            keys: KeyFacts::of_broker(is_fifo.then_some(1), false),
            is_worth_repeating: is_brief,
            poll_interval: LONGEST_WAIT,
            prefetch_time: match settings.policy {
                // Each stop or crash would use up a receive of all prefetched messages.
                Policy::Moves { .. } => Duration::ZERO,
                // Longer than the default, because a request to a distant region takes longer.
                Policy::None | Policy::Unknown => Duration::from_millis(500),
            },
            needs_checks: true,
            lost_connections: queue.connection.lost_connections(),
            ..SourceFacts::new("aws_sqs", capabilities)
        }
    }

    async fn fetch(&self, Fetch { max, .. }: Fetch) -> Result<Vec<(Message, Token)>> {
        if let Intake::LongPolls(long_poll) = &self.intake
            && let Some(messages) = long_poll.take(max)
        {
            return Ok(messages);
        }
        let fetched = match &self.intake {
            Intake::Sorted(sorted) => Box::pin(sorted.take(&self.deliveries, max)).await,
            _ => Box::pin(self.deliveries.receive(max, SHORT_WAIT)).await,
        };
        // All errors are transient here. SQS refuses new credentials for some seconds, for example.
        fetched.map_err(|error| error.with_transient(true))
    }

    async fn check(&self, request: Check) -> Result<Findings> {
        Box::pin(self.deliveries.checks.check(&self.deliveries.queue, request)).await
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        self.deliveries.settle(batch).await
    }

    /// Without long polls, there is no pause, because each fetch waits for messages.
    async fn wait(&self) {
        if let Intake::LongPolls(long_poll) = &self.intake {
            long_poll.wait().await;
        }
    }

    async fn flush(&self) -> Result<()> {
        self.stop_receiving().await
    }

    async fn close(&self) -> Result<()> {
        self.stop_receiving().await
    }
}
