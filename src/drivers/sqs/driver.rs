//! Implements [`Driver`] for one SQS queue, and decides how it waits for messages.
//!
//! `deliveries` sends the requests. A fetch waits only briefly, so that a source can close quickly. While the queue is
//! empty, a [`LongPoll`] waits in the background instead, with fewer requests.

use std::mem::take;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::watch;

use super::connection::{BATCH, CALL_TIMEOUT};
use super::deliveries::{Deliveries, SHORT_WAIT, Token};
use super::errors::is_retryable;
use super::fifo_dead_letters::Sorted;
use super::queue::Policy;
use crate::clock::{LONGEST_WAIT, SystemClock, within};
use crate::engine::{Action, Check, Driver, Fetch, Findings, SourceFacts};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;
use crate::source::{Capabilities, Destination, KeyFacts, RetryLimits};

/// The number of receives that run at once. Each one needs an HTTP connection.
const RECEIVES: usize = 64;

/// The longest wait that SQS allows.
const WAIT: Duration = Duration::from_secs(20);

pub(super) struct SqsDriver {
    deliveries: Arc<Deliveries>,
    mode: ReceiveMode,
}

/// How a source receives.
enum ReceiveMode {
    /// Each fetch sends its own request.
    ShortPolls,
    /// Like `ShortPolls`, but a long poll waits between fetches that find nothing.
    LongPolls(LongPoll),
    /// The dead letters of a FIFO queue.
    Sorted(Sorted),
}

impl SqsDriver {
    /// `is_tool` is true for the short-lived source of a redrive or a purge.
    pub(super) fn new(deliveries: Deliveries, polls_long: bool, is_tool: bool) -> Self {
        let deliveries = Arc::new(deliveries);
        let mode = match (is_tool, polls_long) {
            (true, _) if deliveries.queue.name().is_fifo() => ReceiveMode::Sorted(Sorted::default()),
            // A long poll would outlive a redrive, and hide the messages that the redrive has left.
            (true, _) | (_, false) => ReceiveMode::ShortPolls,
            (false, true) => ReceiveMode::LongPolls(LongPoll::new(&deliveries)),
        };
        Self { deliveries, mode }
    }

    /// Requeues the messages that the engine has not fetched.
    async fn stop_receiving(&self) -> Result<()> {
        match &self.mode {
            ReceiveMode::ShortPolls => Ok(()),
            ReceiveMode::LongPolls(long_poll) => long_poll.stop().await,
            ReceiveMode::Sorted(sorted) => sorted.requeue(&self.deliveries).await,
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
        let (is_fifo, is_sorted) = (queue.name().is_fifo(), matches!(self.mode, ReceiveMode::Sorted(_)));
        let settings = &checks.snapshot().settings;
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
            is_worth_repeating: is_retryable,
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
        if let ReceiveMode::LongPolls(long_poll) = &self.mode
            && let Some(messages) = long_poll.take(max)
        {
            return Ok(messages);
        }
        let fetched = match &self.mode {
            ReceiveMode::Sorted(sorted) => Box::pin(sorted.take(&self.deliveries, max)).await,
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
        if let ReceiveMode::LongPolls(long_poll) = &self.mode {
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

type Messages = Vec<(Message, Token)>;

/// Waits for the messages of an empty queue with few requests.
///
/// SQS can wait only by taking messages, and goes on with a request that its client has dropped. So each long poll runs
/// in a separate task, which outlives the source. It requeues the messages that the source does not take.
#[derive(Clone)]
struct LongPoll {
    deliveries: Arc<Deliveries>,
    state: watch::Sender<State>,
}

/// The state that a source shares with its long poll. At most one request runs at a time.
///
/// - Idle: `is_running` is false, and `arrived` is empty. A fetch sends its own request, and `wait` starts a long poll.
/// - Running: a fetch returns nothing at once, and `wait` waits for the reply.
/// - Arrived: the request has ended with messages. The next fetch takes them. They are requeued if the source stops, or
///   if no fetch comes within a quarter of the lease. Either way, the state is idle again.
///
/// After a failed request, the state is idle, but `has_failed` keeps `wait` from starting another before the next fetch.
#[derive(Default)]
struct State {
    is_running: bool,
    /// False after the source was released or closed.
    is_wanted: bool,
    /// True until the next fetch, which finds out if the fault lasts.
    has_failed: bool,
    /// The number of messages for which the last fetch had room.
    max_messages: usize,
    /// The messages of the last long poll, until a fetch takes them or they are requeued.
    arrived: Messages,
}

impl LongPoll {
    fn new(deliveries: &Arc<Deliveries>) -> Self {
        Self { deliveries: Arc::clone(deliveries), state: watch::Sender::default() }
    }

    fn change<R: Default>(&self, change: impl FnOnce(&mut State) -> R) -> R {
        let mut result = R::default();
        self.state.send_modify(|state| result = change(state));
        result
    }

    async fn until(&self, condition: impl FnMut(&State) -> bool) {
        // `self` keeps the channel open.
        drop(self.state.subscribe().wait_for(condition).await);
    }

    /// Returns the reply for a fetch, unless the fetch needs its own request.
    fn take(&self, max_messages: usize) -> Option<Messages> {
        self.change(|state| {
            (state.max_messages, state.is_wanted, state.has_failed) = (max_messages, true, false);
            (state.is_running || !state.arrived.is_empty()).then(|| take(&mut state.arrived))
        })
    }

    /// Polls until messages have arrived, a request has failed, or the redrive policy forbids it. Cancel safe.
    async fn wait(&self) {
        loop {
            // SQS would move a message that a long poll has received after the end of its process.
            let is_forbidden = self.deliveries.checks.snapshot().settings.policy.moves_after(1);
            let (has_news, max_messages) = self.change(|state| {
                let has_news =
                    state.has_failed || !state.arrived.is_empty() || is_forbidden && !state.is_running;
                let starts = !has_news && !state.is_running;
                state.is_running |= starts;
                (has_news, starts.then_some(state.max_messages))
            });
            if has_news {
                return;
            }
            if let Some(max_messages) = max_messages {
                tokio::spawn(self.clone().poll(max_messages));
            }
            self.until(|state| !state.is_running).await;
        }
    }

    /// Requeues the messages that have arrived, without waiting for the running request.
    async fn stop(&self) -> Result<()> {
        let arrived = self.change(|state| {
            state.is_wanted = false;
            take(&mut state.arrived)
        });
        self.deliveries.requeue(arrived.into_iter().map(|(_, token)| token)).await
    }

    async fn poll(self, max_messages: usize) {
        let queue = &self.deliveries.queue.text;
        let receiving =
            AssertUnwindSafe(Box::pin(self.deliveries.receive(max_messages, WAIT))).catch_unwind();
        let received = match within(&SystemClock, WAIT + CALL_TIMEOUT, receiving).await {
            Some(Ok(received)) => received,
            Some(Err(_)) => {
                Err(Error::new(ErrorKind::Other, "receive").with_message("the AWS SDK client panicked"))
            }
            None => Err(Error::new(ErrorKind::Timeout, "receive")),
        };
        if let Err(error) = &received {
            tracing::debug!(target: "windlass::sqs", queue, error = %Escaped(Chain(error)), "a long poll failed");
        }
        self.change(|state| {
            (state.is_running, state.has_failed) = (false, received.is_err());
            state.arrived = received.unwrap_or_default();
        });
        // The engine counts a lease from its fetch, so the messages must not be much older.
        let taken = self.until(|state| state.arrived.is_empty() || !state.is_wanted);
        within(&SystemClock, self.deliveries.receiver.lease / 4, taken).await;
        let left = self.change(|state| take(&mut state.arrived)).into_iter().map(|(_, token)| token);
        let requeued = within(&SystemClock, CALL_TIMEOUT, Box::pin(self.deliveries.requeue(left))).await;
        if let Err(error) = requeued.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "settle"))) {
            let error = Chain(&error);
            tracing::warn!(
                target: "windlass::sqs", queue, error = %Escaped(&error),
                "failed to requeue messages; they will be redelivered when their visibility timeout expires"
            );
        }
    }
}
