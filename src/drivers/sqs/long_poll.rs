//! Waits for the messages of an empty queue with few requests.
//!
//! SQS can wait only by taking messages, and goes on with a request that its client has dropped. So each long poll ends
//! in a separate task, which outlives the source. It requeues the messages that the source does not take.

use std::mem::take;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::watch;

use super::connection::LIMIT;
use super::deliveries::{Deliveries, Token};
use crate::clock::{SystemClock, within};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::message::Message;

/// The longest wait that SQS allows.
const WAIT: Duration = Duration::from_secs(20);

type Messages = Vec<(Message, Token)>;

#[derive(Clone)]
pub(super) struct LongPoll {
    deliveries: Arc<Deliveries>,
    state: watch::Sender<State>,
}

#[derive(Default)]
struct State {
    is_running: bool,
    /// False after the source was released or closed.
    is_wanted: bool,
    /// True until the next fetch, which finds out if the fault lasts.
    has_failed: bool,
    /// The number of messages for which the last fetch had room.
    room: usize,
    arrived: Messages,
}

impl LongPoll {
    pub(super) fn new(deliveries: &Arc<Deliveries>) -> Self {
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
    pub(super) fn take(&self, room: usize) -> Option<Messages> {
        self.change(|state| {
            (state.room, state.is_wanted, state.has_failed) = (room, true, false);
            (state.is_running || !state.arrived.is_empty()).then(|| take(&mut state.arrived))
        })
    }

    /// Polls until messages have arrived, a request has failed, or the redrive policy forbids it. Cancel safe.
    pub(super) async fn wait(&self) {
        loop {
            // SQS would move a message that a long poll has received after the end of its process.
            let is_forbidden = self.deliveries.checks.known().settings.policy.moves_after(1);
            let (has_news, room) = self.change(|state| {
                let has_news =
                    state.has_failed || !state.arrived.is_empty() || is_forbidden && !state.is_running;
                let starts = !has_news && !state.is_running;
                state.is_running |= starts;
                (has_news, starts.then_some(state.room))
            });
            if has_news {
                return;
            }
            if let Some(room) = room {
                tokio::spawn(self.clone().poll(room));
            }
            self.until(|state| !state.is_running).await;
        }
    }

    /// Requeues the messages that have arrived, without waiting for the running request.
    pub(super) async fn stop(&self) -> Result<()> {
        let arrived = self.change(|state| {
            state.is_wanted = false;
            take(&mut state.arrived)
        });
        self.deliveries.requeue(arrived.into_iter().map(|(_, token)| token)).await
    }

    async fn poll(self, room: usize) {
        let queue = &self.deliveries.queue.text;
        let receiving = AssertUnwindSafe(Box::pin(self.deliveries.receive(room, WAIT))).catch_unwind();
        let received = match within(&SystemClock, WAIT + LIMIT, receiving).await {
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
        let requeued = within(&SystemClock, LIMIT, Box::pin(self.deliveries.requeue(left))).await;
        if let Err(error) = requeued.unwrap_or_else(|| Err(Error::new(ErrorKind::Timeout, "settle"))) {
            let error = Chain(&error);
            tracing::warn!(
                target: "windlass::sqs", queue, error = %Escaped(&error),
                "failed to requeue messages; they will be redelivered when their visibility timeout expires"
            );
        }
    }
}
