//! Lets a `Drop` block until its *last step* has ended, such as closing a source or confirming the last acks of a stream.
//!
//! When `main` returns, its runtime drops all tasks, with the settlements that they have not sent. A `Drop` cannot tell
//! whether `main` is about to return, and it cannot await. So it blocks its thread, while other threads do the work.

use std::sync::mpsc::{self, Receiver};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustc_hash::FxHashMap;
use tokio::runtime::{Handle, RuntimeFlavor, worker_index};
use tokio::task::{self, block_in_place};

use crate::clock::{Clock, SystemClock, after};

/// The longest time for which the drops of one task wait together. It includes an engine's last try to connect.
pub(crate) const LONGEST_WAIT: Duration = Duration::from_secs(10);

/// The number of workers that wait at once. Each takes a thread of tokio's blocking pool, and a runtime that has none left
/// would stand still.
const MAX_WAITING_WORKERS: usize = 64;

static WAITING_WORKERS: Mutex<WaitingWorkers> = Mutex::new(WaitingWorkers { count: 0, further: Vec::new() });

/// Returns true if the tasks of this runtime go on while a thread waits for one of them.
pub(crate) fn can_wait_for(runtime: &Handle) -> bool {
    runtime.runtime_flavor() == RuntimeFlavor::MultiThread
}

/// The waits for one broker. A task drops its streams one after the other, so their limits must not add up.
#[derive(Default)]
pub(crate) struct LastSteps {
    /// The time that each task, or `main`, has waited recently.
    waited: Mutex<FxHashMap<Option<task::Id>, Waited>>,
}

struct Waited {
    time: Duration,
    until: Instant,
}

impl Waited {
    /// Returns the time that still counts. Each moment without a wait makes up for one with a wait.
    fn at(&self, now: Instant) -> Duration {
        self.time.saturating_sub(now.saturating_duration_since(self.until))
    }
}

impl LastSteps {
    /// Runs `step` in a task, and blocks this thread until it has ended, for at most `limit`. Does not block if it
    /// [cannot](can_wait_for), or if the runtime is shutting down.
    pub(crate) fn run_and_wait(
        &self,
        runtime: &Handle,
        limit: Duration,
        step: impl Future<Output = ()> + Send + 'static,
    ) {
        let (sender, end) = mpsc::sync_channel(0);
        runtime.spawn(async move {
            step.await;
            drop(sender);
        });
        if !can_wait_for(runtime) {
            return;
        }
        // A blocked thread needs the real time, whatever the clock of the source.
        let (task, began) = (task::try_id(), SystemClock.now());
        let before = self.waited.lock().get(&task).map_or(Duration::ZERO, |waited| waited.at(began));
        let wait = Wait { end, deadline: after(began, limit.min(LONGEST_WAIT.saturating_sub(before))) };
        let is_on_worker =
            worker_index().is_some() && Handle::try_current().is_ok_and(|own| can_wait_for(&own));
        if is_on_worker {
            wait_on_worker(wait);
        } else {
            wait.block(wait.deadline);
        }
        let (mut waited, now) = (self.waited.lock(), SystemClock.now());
        waited.retain(|_, waited| !waited.at(now).is_zero());
        waited.insert(task, Waited { time: before + (now - began), until: now });
    }
}

/// The wait for one step. Nothing is sent, and the step ends when its task drops the sender.
struct Wait {
    end: Receiver<()>,
    deadline: Instant,
}

impl Wait {
    fn block(&self, at_most_until: Instant) {
        _ = self
            .end
            .recv_timeout(self.deadline.min(at_most_until).saturating_duration_since(SystemClock.now()));
    }
}

struct WaitingWorkers {
    count: usize,
    /// The waits for which there was no room. The workers that are blocked anyway take them over.
    further: Vec<Wait>,
}

fn wait_on_worker(wait: Wait) {
    {
        let mut workers = WAITING_WORKERS.lock();
        if workers.count == MAX_WAITING_WORKERS {
            return workers.further.push(wait);
        }
        workers.count += 1;
    }
    block_in_place(|| {
        let (deadline, mut next) = (wait.deadline, Some(wait));
        while let Some(wait) = next {
            wait.block(deadline);
            let mut workers = WAITING_WORKERS.lock();
            next = workers.further.pop();
            workers.count -= usize::from(next.is_none());
        }
    });
}
