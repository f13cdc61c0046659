//! Returns messages that are not received to their queue, on request and when the source closes.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use super::driver::{Action, CALL_LIMIT, Driver, LATE_LIMIT};
use super::reply::{Reply, Results, first_error};
use super::shared::{Locked, Shared};
use super::state::{Phase, State};
use crate::clock::after;
use crate::error::Result;
use crate::source::{DropGuard, Receipt};

/// The time limits for completing all settlements, and for that together with closing the driver.
const FLUSH_LIMIT: Duration = Duration::from_secs(4);
const CLOSE_LIMIT: Duration = Duration::from_secs(7);

impl<D: Driver> Shared<D> {
    /// Stops the fetching, and requeues the messages of `receipts` and the buffer, unless a `receive` starts. The future
    /// only waits for that, and may be dropped.
    pub(super) fn release(self: &Arc<Self>, receipts: Vec<Receipt>) -> impl Future<Output = Result<()>> {
        let released = self.with(|state| {
            for receipt in &receipts {
                DropGuard::disarm(receipt);
                let receipt = self.restored(state, receipt);
                state.buffer.restore(receipt);
            }
            self.start_release(state)
        });
        self.limit("release", CALL_LIMIT * 2, released.map(first_error))
    }

    pub(super) fn start_release(
        self: &Arc<Self>,
        state: &mut Locked<'_, D>,
    ) -> impl Future<Output = Results> + use<D> {
        if !state.is_closing() {
            state.phase = Phase::Released;
        }
        state.releases += 1;
        state.marker.note_pause();
        self.start_fetching(state); // only stops the deliveries
        self.interrupt.notify_waiters();
        self.driver.interrupt_fetch();
        let (shared, (replies, released)) = (Arc::clone(self), Reply::for_call(1));
        state.spawn(async move {
            let result = shared.return_messages().await;
            shared.with(|state| state.releases -= 1);
            // If other tasks still wait for messages, they start the fetching again.
            shared.arrived.notify_waiters();
            replies.for_each(|reply| shared.reply(reply, result.clone(), &mut Results::new()));
        });
        released
    }

    /// Returns messages oldest first, because some brokers deliver them again in the order of their return.
    async fn return_messages(self: &Arc<Self>) -> Result<()> {
        self.released_until(State::has_stopped_fetching).await;
        let requeued = self.with(|state| {
            let mut claims = if state.is_released() { state.buffer.take_ready() } else { Vec::new() };
            claims.retain(self.ownership());
            let (replies, requeued) = Reply::for_call(claims.len());
            for (claim, reply) in claims.into_iter().zip(replies) {
                self.start_with_reply(state, claim, Action::Requeue, reply);
            }
            requeued
        });
        let requeued = first_error(requeued.await);
        self.released_until(|state| state.batches.is_idle()).await;
        if !self.with(|state| state.is_released()) {
            return requeued;
        }
        let flushed = self.limit("release", LATE_LIMIT, self.call("release", || self.driver.flush()));
        requeued.and(self.closing.run_until_cancelled(flushed).await.unwrap_or(Ok(())))
    }

    /// Waits until `is_done`, or until the source is no longer released. The awaited tasks have time limits.
    async fn released_until(&self, is_done: impl Fn(&State<D::Token>) -> bool) {
        loop {
            let progressed = self.progressed.notified();
            if self.with(|state| !state.is_released() || is_done(state)) {
                return;
            }
            progressed.await;
        }
    }

    /// Requeues all messages that are not settled, waits for all tasks, and closes the driver.
    pub(super) async fn close(self: &Arc<Self>) -> Result<()> {
        self.closed.get_or_init(|| self.close_once()).await.clone()
    }

    async fn close_once(self: &Arc<Self>) -> Result<()> {
        let end = after(self.clock.now(), CLOSE_LIMIT);
        self.end_loop();
        self.flush_marker().await;
        self.with(|state| {
            if !state.is_closing() {
                state.phase = Phase::Closing { error: None };
            }
            for claim in state.buffer.take_all().into_iter().filter(self.ownership()) {
                self.start(state, claim, Action::Requeue);
            }
        });
        self.closing.cancel();
        self.driver.interrupt_fetch();
        for waiting in [&self.arrived, &self.interrupt, &self.progressed] {
            waiting.notify_waiters();
        }
        self.tasks.close();
        let flushed = self.limit("close", FLUSH_LIMIT, self.tasks.wait().map(Ok)).await;
        let left = end.saturating_duration_since(self.clock.now());
        let closed = self.limit("close", left, self.call("close", || self.driver.close())).await;
        let settled = self.with(|state| match &state.phase {
            Phase::Closing { error: Some(error) } => Err(error.clone()),
            _ => Ok(()),
        });
        flushed.and(settled).and(closed)
    }
}
