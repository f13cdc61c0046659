//! The driver of one queue.

use std::sync::Arc;
use std::time::Duration;

use super::deliveries::{BATCH, Deliveries, Token};
use super::errors::is_brief;
use super::long_poll::LongPoll;
use super::queue::Policy;
use super::receiver::SHORT_WAIT;
use crate::clock::LONGEST_WAIT;
use crate::drivers::common::driver::{BuiltinDriver, Fetch, SourceFacts};
use crate::engine::Action;
use crate::error::Result;
use crate::message::Message;
use crate::source::Capabilities;

/// The number of receives that run at once. Each one needs an HTTP connection.
const RECEIVES: usize = 64;

pub(super) struct SqsDriver {
    deliveries: Arc<Deliveries>,
    long_poll: Option<LongPoll>,
}

impl SqsDriver {
    pub(super) fn new(deliveries: Deliveries, polls_long: bool) -> Self {
        let deliveries = Arc::new(deliveries);
        // SQS would move a message that a long poll has received after the end of its process.
        let polls_long = polls_long && !matches!(deliveries.policy, Policy::Moves { receives: ..=1, .. });
        Self { long_poll: polls_long.then(|| LongPoll::new(&deliveries)), deliveries }
    }

    async fn stop_polling(&self) -> Result<()> {
        match &self.long_poll {
            Some(long_poll) => long_poll.stop().await,
            None => Ok(()),
        }
    }
}

impl BuiltinDriver for SqsDriver {
    type Token = Token;

    fn queue_name(&self) -> &str {
        &self.deliveries.queue.text
    }

    fn facts(&self) -> SourceFacts {
        let Deliveries { queue, policy, receiver, .. } = &*self.deliveries;
        let capabilities = Capabilities::new()
            .with_lease(Some(receiver.lease))
            .with_exact_attempts(false)
            .with_retries_overtake(true);
        let is_fifo = queue.name().is_fifo();
        SourceFacts {
            // A larger reply of a FIFO queue could have several messages of one group.
            largest_fetch: if is_fifo { 1 } else { BATCH },
            concurrent_fetches: RECEIVES,
            // A standard queue promises no order, but keeps it roughly, and servers for tests keep it exactly.
            fetches_keep_order: is_fifo,
            is_worth_repeating: is_brief,
            poll_interval: LONGEST_WAIT,
            prefetch_time: match policy {
                // Each stop or crash would use up a receive of all prefetched messages.
                Policy::Moves { .. } => Duration::ZERO,
                // Longer than the default, because a request to a distant region takes longer.
                Policy::None | Policy::Unknown => Duration::from_millis(500),
            },
            ..SourceFacts::new("aws_sqs", capabilities)
        }
    }

    async fn fetch(&self, Fetch { max, .. }: Fetch) -> Result<Vec<(Message, Token)>> {
        if let Some(messages) = self.long_poll.as_ref().and_then(|long_poll| long_poll.take(max)) {
            return Ok(messages);
        }
        // All errors are transient here. SQS refuses new credentials for some seconds, for example.
        Box::pin(self.deliveries.receive(max, SHORT_WAIT)).await.map_err(|error| error.with_transient(true))
    }

    async fn settle(&self, batch: &[(Token, Action)]) -> Result<Vec<Result<()>>> {
        self.deliveries.settle(batch).await
    }

    /// Without long polls, there is no pause, because each fetch waits for messages.
    async fn wait(&self) {
        if let Some(long_poll) = &self.long_poll {
            long_poll.wait().await;
        }
    }

    async fn flush(&self) -> Result<()> {
        self.stop_polling().await
    }

    async fn close(&self) -> Result<()> {
        self.stop_polling().await
    }
}
