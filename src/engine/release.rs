//! Returns messages to their queue: on a *release*, and when the source is closed or dropped.
//!
//! A release requeues the prefetched messages, and stops the fetching until the next `receive`. A close also requeues the
//! messages in flight, and is final. Both stop the fetching before they wait for the requeues, or the source would get the
//! same messages again.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;

use super::driver::{Action, CALL_TIMEOUT, Driver, LATE_CALL_TIMEOUT};
use super::reply::{Reply, Results, first_error};
use super::shared::{LOG, Locked, Shared};
use super::state::{Phase, State};
use crate::clock::{after, tracked};
use crate::error::{Chain, Escaped, Result};
use crate::source::{DropGuard, Receipt};

/// The timeout for completing all settlements during a close.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout for the whole close, including that of the driver.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(7);

/// The longest time for which dropping a source blocks its thread.
const DROP_TIMEOUT: Duration = Duration::from_secs(2);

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
        self.with_timeout("release", CALL_TIMEOUT * 2, released.map(first_error))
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
        let flushed =
            self.with_timeout("release", LATE_CALL_TIMEOUT, self.call("release", || self.driver.flush()));
        requeued.and(self.closing.run_until_cancelled(flushed).await.unwrap_or(Ok(())))
    }

    /// Waits until `is_done`, or until the source is no longer released. The awaited tasks have timeouts.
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

    ///
    /// The first two steps must come before the phase changes: afterwards, the buffer is empty, and the marker is no
    /// longer written. The driver closes last, because the requeues need it.
    async fn close_once(self: &Arc<Self>) -> Result<()> {
        let end = after(self.clock.now(), CLOSE_TIMEOUT);
        self.settle_last_delivery();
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
        let flushed = self.with_timeout("close", FLUSH_TIMEOUT, self.tasks.wait().map(Ok)).await;
        let left = end.saturating_duration_since(self.clock.now());
        let closed = self.with_timeout("close", left, self.call("close", || self.driver.close())).await;
        let settled = self.with(|state| match &state.phase {
            Phase::Closing { error: Some(error) } => Err(error.clone()),
            _ => Ok(()),
        });
        flushed.and(settled).and(closed)
    }
}

/// Closes a source that the program has dropped without closing it, in a task.
///
/// When `main` returns, its runtime drops that task, and prefetched messages stay hidden until their lease ends. So this
/// call waits for the task, unless it runs in a task itself.
///
/// The task of a stream's loop waits, too, because `main` may only be waiting for its end. Some brokers get the last acks
/// when the source closes, and without the last settlement, a broker would count a crash. The queue of a subscriber ends
/// anyway.
pub(super) fn close_dropped<D: Driver>(shared: &Arc<Shared<D>>) {
    let Some(runtime) = shared.runtime().filter(|_| !shared.closed.initialized()) else { return };
    let (messages, has_served_stream) =
        shared.with(|state| (state.buffer.len() + state.batches.settling(), state.has_served_stream));
    let closing = tracked(&*shared.clock, Closing { shared: Arc::clone(shared), messages }.run());
    let has_received = shared.runtime.get().is_some();
    let may_end_main =
        tokio::task::try_id().is_none() || has_served_stream && !shared.driver.facts().is_subscriber;
    if has_received && may_end_main {
        let last_steps = Arc::clone(&shared.watched.borrow().last_steps);
        last_steps.run_and_wait(&runtime, DROP_TIMEOUT, closing);
    } else {
        runtime.spawn(closing);
    }
}

/// The task that closes a dropped source. It logs a warning if the runtime drops it too early.
struct Closing<D: Driver> {
    shared: Arc<Shared<D>>,
    /// The number of messages that the source held when it was dropped.
    messages: usize,
}

impl<D: Driver> Closing<D> {
    async fn run(self) {
        if let Err(error) = self.shared.close().await {
            let queue = self.shared.driver.queue_name();
            tracing::warn!(
                target: LOG, queue, error = %Escaped(Chain(&error)),
                "could not close a dropped source, so its unsettled messages may be redelivered late"
            );
        }
    }
}

impl<D: Driver> Drop for Closing<D> {
    fn drop(&mut self) {
        if self.messages > 0 && !self.shared.closed.initialized() {
            tracing::warn!(
                target: LOG, queue = self.shared.driver.queue_name(), messages = self.messages,
                "the tokio runtime shut down before the source was closed, so its messages may be \
                 redelivered late; await `close` on the source or its broker before the program exits"
            );
        }
    }
}
