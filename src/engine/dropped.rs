//! Closes a source that the program has dropped without closing it.

use std::sync::Arc;
use std::time::Duration;

use super::driver::Driver;
use super::shared::{LOG, Shared};
use crate::clock::tracked;
use crate::error::{Chain, Escaped};

/// The longest time for which dropping a source blocks its thread.
const BLOCKING_LIMIT: Duration = Duration::from_secs(2);

/// Closes the source in a task.
///
/// When `main` returns, its runtime drops that task, and prefetched messages stay hidden until their lease ends. So this
/// call waits for the task, unless it runs in a task itself.
///
/// The task of a loop waits, too, because `main` may only be waiting for its end. Some brokers get the last acks when the
/// source closes, and without the last settlement, a broker would count a crash. The queue of a subscriber ends anyway.
pub(super) fn close<D: Driver>(shared: &Arc<Shared<D>>) {
    let Some(runtime) = shared.runtime().filter(|_| !shared.closed.initialized()) else { return };
    let (messages, has_served_loop) =
        shared.with(|state| (state.buffer.len() + state.batches.settling(), state.has_served_loop));
    let closing = tracked(&*shared.clock, Closing { shared: Arc::clone(shared), messages }.run());
    let has_received = shared.runtime.get().is_some();
    let may_end_main =
        tokio::task::try_id().is_none() || has_served_loop && !shared.driver.facts().is_subscriber;
    if has_received && may_end_main {
        let last_steps = Arc::clone(&shared.watched.borrow().last_steps);
        last_steps.run_and_wait(&runtime, BLOCKING_LIMIT, closing);
    } else {
        runtime.spawn(closing);
    }
}

/// The state of the task. It logs a warning if the runtime drops it too early.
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
