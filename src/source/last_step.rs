//! Lets a `Drop` wait for the broker.
//!
//! When `main` returns, its runtime drops all tasks, with the settlements that they have not sent. A `Drop` cannot tell
//! whether `main` is about to return, and it cannot await. So it blocks its thread, while other threads do the work.

use std::sync::mpsc;
use std::time::Duration;

use tokio::runtime::{Handle, RuntimeFlavor, worker_index};
use tokio::sync::Semaphore;
use tokio::task::block_in_place;

/// Limits the workers that wait at once. Each takes a thread of tokio's blocking pool, and a runtime that has none left
/// would stand still.
static WAITING_WORKERS: Semaphore = Semaphore::const_new(64);

/// Returns true if the tasks of this runtime go on while a thread waits for one of them.
pub(crate) fn can_wait_for(runtime: &Handle) -> bool {
    runtime.runtime_flavor() == RuntimeFlavor::MultiThread
}

/// Runs `step` in a task, and blocks this thread until it has ended, for at most `limit`. Does not block if it
/// [cannot](can_wait_for), or if the runtime is shutting down.
pub(crate) fn run_and_wait(
    runtime: &Handle,
    limit: Duration,
    step: impl Future<Output = ()> + Send + 'static,
) {
    // Nothing is sent. The wait ends when the task drops the sender.
    let (ended, has_ended) = mpsc::sync_channel::<()>(0);
    runtime.spawn(async move {
        step.await;
        drop(ended);
    });
    if !can_wait_for(runtime) {
        return;
    }
    let wait = || _ = has_ended.recv_timeout(limit);
    let is_on_worker = worker_index().is_some() && Handle::try_current().is_ok_and(|own| can_wait_for(&own));
    if !is_on_worker {
        wait();
    } else if let Ok(_waiting) = WAITING_WORKERS.try_acquire() {
        block_in_place(wait);
    }
}
