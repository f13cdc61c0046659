//! Closes a source that the program has dropped without closing it.

use std::sync::{Arc, mpsc};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::{self, Handle, RuntimeFlavor};

use super::driver::Driver;
use super::shared::{LOG, Shared};
use crate::clock::tracked;
use crate::error::{Chain, Escaped};

/// The longest time for which dropping a source blocks its thread.
const BLOCKING_LIMIT: Duration = Duration::from_secs(2);

/// Closes the source in a task.
///
/// When `main` returns, its runtime drops that task, and prefetched messages stay hidden until their lease ends. So
/// this call waits for the task if that holds up no other task: outside of a task, while other threads run them.
///
/// A task waits, too, if its loop has dropped a delivery. Its error may be about to end `main`, and without the last
/// settlement, the broker would count a crash.
pub(super) fn close<D: Driver>(shared: &Arc<Shared<D>>) {
    let Some(runtime) = shared.runtime().filter(|_| !shared.closed.initialized()) else { return };
    let (ended, has_ended) = mpsc::sync_channel(0);
    let messages = shared.with(|state| state.buffer.len() + state.batches.settling());
    runtime.spawn(tracked(
        &*shared.clock,
        Closing { shared: Arc::clone(shared), messages, _ended: ended }.run(),
    ));
    let has_received = shared.runtime.get().is_some();
    if !has_received || runtime.runtime_flavor() != RuntimeFlavor::MultiThread {
        return;
    }
    // Nothing is sent. Each wait ends when the task drops the sender.
    if tokio::task::try_id().is_none() {
        let _ = has_ended.recv_timeout(BLOCKING_LIMIT);
    } else if shared.with(|state| state.has_dropped_delivery)
        && runtime.metrics().num_workers() > 1
        && let Some(_blocking) = BlockedWorker::begin(&runtime)
    {
        // No other thread can take the task that was spawned last, so that must be an empty one.
        runtime.spawn(async {});
        let _ = has_ended.recv_timeout(BLOCKING_LIMIT);
    }
}

/// The runtimes in which a worker waits for a source to close. A second one must not, because the closing needs a worker.
static BLOCKED: Mutex<Vec<runtime::Id>> = Mutex::new(Vec::new());

struct BlockedWorker(runtime::Id);

impl BlockedWorker {
    fn begin(runtime: &Handle) -> Option<Self> {
        let mut blocked = BLOCKED.lock();
        if blocked.contains(&runtime.id()) {
            return None;
        }
        blocked.push(runtime.id());
        Some(Self(runtime.id()))
    }
}

impl Drop for BlockedWorker {
    fn drop(&mut self) {
        BLOCKED.lock().retain(|id| *id != self.0);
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
