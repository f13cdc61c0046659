//! Counts the settlements of a source, for a database that has no counter for each queue.
//!
//! An ack only changes a number in this process. A task adds the numbers to the database once a second, so no ack waits for
//! that row. An idle source writes nothing. The last second before a stop is lost, which only blurs a rate.

use std::mem::take;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio_util::task::AbortOnDropHandle;

use crate::clock::{Clock, SystemClock};
use crate::engine::Action;
use crate::error::{Chain, Escaped, Result};

const INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a write has failed or found an old schema.
const LONG_PAUSE: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Default)]
pub(super) struct Settlements {
    /// Acks, retries and dead letters.
    pub(super) settled: i64,
    pub(super) retried: i64,
    pub(super) dead_lettered: i64,
}

/// Adds settlements to the database. Returns false if the schema has no place for them.
type Write = dyn Fn(Settlements) -> BoxFuture<'static, Result<bool>> + Send + Sync;

pub(super) struct ProgressWriter {
    write: Arc<Write>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    unwritten: Option<Settlements>,
    /// Runs while there is something to write.
    task: Option<AbortOnDropHandle<()>>,
    has_delivered: bool,
    is_closed: bool,
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

impl ProgressWriter {
    pub(super) fn new<F: Future<Output = Result<bool>> + Send + 'static>(
        write: impl Fn(Settlements) -> F + Send + Sync + 'static,
    ) -> Self {
        Self { write: Arc::new(move |settlements| write(settlements).boxed()), state: Arc::default() }
    }

    /// The first delivery creates the row, so that handlers that hang from the start have a counter, too.
    pub(super) fn note_fetch(&self, messages: usize) {
        if messages > 0 && !std::mem::replace(&mut lock(&self.state).has_delivered, true) {
            self.add(Settlements::default());
        }
    }

    pub(super) fn note_batch<T>(&self, batch: &[(T, Action)], results: &[Result<()>]) {
        let mut new = Settlements::default();
        for ((_, action), _) in batch.iter().zip(results).filter(|(_, result)| result.is_ok()) {
            new.settled += i64::from(!matches!(action, Action::Extend | Action::Requeue));
            new.retried += i64::from(matches!(action, Action::Retry { .. }));
            new.dead_lettered += i64::from(matches!(action, Action::DeadLetter(_)));
        }
        if new.settled > 0 {
            self.add(new);
        }
    }

    fn add(&self, new: Settlements) {
        let mut state = lock(&self.state);
        let sum = state.unwritten.get_or_insert_default();
        sum.settled += new.settled;
        sum.retried += new.retried;
        sum.dead_lettered += new.dead_lettered;
        if !state.is_closed && state.task.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            let task = tokio::spawn(write_until_idle(Arc::clone(&self.state), Arc::clone(&self.write)));
            state.task = Some(AbortOnDropHandle::new(task));
        }
    }

    /// Ends the task, and starts no other.
    pub(super) fn close(&self) {
        let mut state = lock(&self.state);
        state.is_closed = true;
        state.task = None;
    }
}

impl Drop for ProgressWriter {
    fn drop(&mut self) {
        self.close();
    }
}

async fn write_until_idle(state: Arc<Mutex<State>>, write: Arc<Write>) {
    SystemClock.sleep(INTERVAL).await;
    while let Some(settlements) = take_or_end(&state) {
        let is_written = write(settlements).await.unwrap_or_else(|error| {
            // The source reports an outage by itself.
            tracing::debug!(target: "windlass::source", error = %Escaped(Chain(&error)), "some settlements are not counted");
            false
        });
        SystemClock.sleep(if is_written { INTERVAL } else { LONG_PAUSE }).await;
    }
}

fn take_or_end(state: &Mutex<State>) -> Option<Settlements> {
    let mut state = lock(state);
    if state.unwritten.is_none() {
        state.task = None;
    }
    take(&mut state.unwritten)
}
