//! Closes a source that the program has dropped without closing it.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::runtime::RuntimeFlavor;

use super::driver::Driver;
use super::shared::{LOG, Shared};
use crate::clock::tracked;
use crate::error::{Chain, Escaped};

/// The longest time for which dropping a source blocks the thread of `main`.
const BLOCKING_LIMIT: Duration = Duration::from_secs(2);

/// Closes the source in a task.
///
/// When `main` returns, its runtime drops that task, and prefetched messages stay hidden until their lease ends. So
/// this call waits for the task if that holds up no other task: outside of a task, while other threads run them.
pub(super) fn close<D: Driver>(shared: &Arc<Shared<D>>) {
    let Some(runtime) = shared.runtime().filter(|_| !shared.closed.initialized()) else { return };
    let (ended, has_ended) = mpsc::sync_channel(0);
    let messages = shared.with(|state| state.buffer.len() + state.batches.settling());
    runtime.spawn(tracked(
        &*shared.clock,
        Closing { shared: Arc::clone(shared), messages, _ended: ended }.run(),
    ));
    let has_received = shared.runtime.get().is_some();
    if has_received
        && runtime.runtime_flavor() == RuntimeFlavor::MultiThread
        && tokio::task::try_id().is_none()
    {
        // Nothing is sent. The wait ends when the task drops the sender.
        let _ = has_ended.recv_timeout(BLOCKING_LIMIT);
    }
}

/// The state of the task. It logs a warning if the runtime drops it too early.
struct Closing<D: Driver> {
    shared: Arc<Shared<D>>,
    /// The number of messages that the source held when it was dropped.
    messages: usize,
    _ended: mpsc::SyncSender<()>,
}

impl<D: Driver> Closing<D> {
    async fn run(self) {
        if let Err(error) = self.shared.close().await {
            let queue = self.shared.driver.queue_name();
            tracing::warn!(target: LOG, queue, error = %Escaped(Chain(&error)), "could not close a dropped source");
        }
    }
}

impl<D: Driver> Drop for Closing<D> {
    fn drop(&mut self) {
        if self.messages > 0 && !self.shared.closed.initialized() {
            tracing::warn!(
                target: LOG, queue = self.shared.driver.queue_name(), messages = self.messages,
                "the runtime has ended before a source was closed, so its messages can return late; \
                 await `close` on the source or on its broker"
            );
        }
    }
}
