//! Counts the settlements of a source, for a database that has no counter for each queue.
//!
//! An ack only changes a number in this process. A task adds the numbers to the database once a second, so no ack waits for
//! that row. An idle source writes nothing. The last second before a stop is lost, which only blurs a rate.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use crate::clock::{Clock, SystemClock};
use crate::engine::Action;
use crate::error::{Chain, Error, Escaped, Result};

const INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a write has failed or was not possible.
const LONG_PAUSE: Duration = Duration::from_secs(15);

/// The number of failed writes in a row that gets a warning.
///
/// An outage, which the source reports by itself, causes at most two: it also stops the settlements that need a write.
const FAILURES_TO_WARN: u32 = 3;

#[derive(Clone, Copy, Default)]
pub(in crate::drivers) struct Settlements {
    /// Acks, retries and dead letters.
    pub(in crate::drivers) settled: i64,
    pub(in crate::drivers) retried: i64,
    pub(in crate::drivers) dead_lettered: i64,
}

/// Adds settlements to the database. Returns false if it has no place for them, or the user may not write there.
type Write = dyn Fn(Settlements) -> BoxFuture<'static, Result<bool>> + Send + Sync;

pub(in crate::drivers) struct ProgressWriter {
    queue: Arc<str>,
    write: Arc<Write>,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    unwritten: Option<Settlements>,
    /// Runs while there is something to write.
    task: Option<AbortOnDropHandle<()>>,
    /// The number of failed writes in a row.
    failures: u32,
    has_delivered: bool,
    is_closed: bool,
}

impl ProgressWriter {
    pub(in crate::drivers) fn new<F: Future<Output = Result<bool>> + Send + 'static>(
        queue: &str,
        write: impl Fn(Settlements) -> F + Send + Sync + 'static,
    ) -> Self {
        Self {
            queue: queue.into(),
            write: Arc::new(move |settlements| write(settlements).boxed()),
            state: Arc::default(),
        }
    }

    /// The first delivery creates the row, so that handlers that hang from the start have a counter, too.
    pub(in crate::drivers) fn note_fetch(&self, messages: usize) {
        if messages > 0 && !std::mem::replace(&mut self.state.lock().has_delivered, true) {
            self.add(Settlements::default());
        }
    }

    pub(in crate::drivers) fn note_batch<T>(&self, batch: &[(T, Action)], results: &[Result<()>]) {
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
        let mut state = self.state.lock();
        let sum = state.unwritten.get_or_insert_default();
        sum.settled += new.settled;
        sum.retried += new.retried;
        sum.dead_lettered += new.dead_lettered;
        if !state.is_closed && state.task.as_ref().is_none_or(AbortOnDropHandle::is_finished) {
            let writing =
                write_until_idle(Arc::clone(&self.queue), Arc::clone(&self.state), Arc::clone(&self.write));
            state.task = Some(AbortOnDropHandle::new(tokio::spawn(writing)));
        }
    }

    /// Ends the task, and starts no other.
    pub(in crate::drivers) fn close(&self) {
        let mut state = self.state.lock();
        state.is_closed = true;
        state.task = None;
    }
}

impl Drop for ProgressWriter {
    fn drop(&mut self) {
        self.close();
    }
}

/// Repeats no failed write: it may have been applied, and late settlements would look like present progress.
async fn write_until_idle(queue: Arc<str>, state: Arc<Mutex<State>>, write: Arc<Write>) {
    SystemClock.sleep(INTERVAL).await;
    while let Some(settlements) = take_or_end(&state) {
        let result = write(settlements).await;
        match &result {
            Ok(_) => state.lock().failures = 0,
            Err(error) => report_failure(&queue, &state, error),
        }
        SystemClock.sleep(if matches!(result, Ok(true)) { INTERVAL } else { LONG_PAUSE }).await;
    }
}

fn report_failure(queue: &str, state: &Mutex<State>, error: &Error) {
    let failures = {
        let mut state = state.lock();
        state.failures = state.failures.saturating_add(1);
        state.failures
    };
    if failures == FAILURES_TO_WARN {
        tracing::warn!(
            target: "windlass::source", queue = %Escaped(queue), error = %Escaped(Chain(error)),
            "failed to save this consumer's statistics for `windlass status` and the metrics; messages are \
             not affected; check for locks or missing permissions on the table `windlass.progress` (SQLite: \
             `windlass_progress`)"
        );
    } else {
        tracing::debug!(
            target: "windlass::source", queue = %Escaped(queue), error = %Escaped(Chain(error)),
            "some settlements are not counted"
        );
    }
}

fn take_or_end(state: &Mutex<State>) -> Option<Settlements> {
    let mut state = state.lock();
    if state.unwritten.is_none() {
        state.task = None;
    }
    take(&mut state.unwritten)
}

#[cfg(test)]
#[path = "../../../tests/support/logs.rs"]
#[allow(unreachable_pub)]
mod logs;

#[cfg(test)]
mod tests {
    use std::future::ready;
    use std::sync::Mutex;

    use super::logs::{Logs, log_to};
    use super::{Action, Clock, Error, LONG_PAUSE, ProgressWriter, SystemClock};
    use crate::error::ErrorKind;

    /// Returns the logs of a source that acks one message for each write, and is idle in between.
    async fn logs_of(successes: &'static [bool]) -> Logs {
        let logs = Logs::default();
        let _logging = log_to(logs.clone());
        let remaining = Mutex::new(successes.iter());
        let writer = ProgressWriter::new("orders", move |_| {
            ready(match remaining.lock().unwrap().next().unwrap() {
                true => Ok(true),
                false => Err(Error::new(ErrorKind::Timeout, "count").with_message("the table is locked")),
            })
        });
        for _ in successes {
            writer.note_batch(&[((), Action::Remove)], &[Ok(())]);
            SystemClock.sleep(LONG_PAUSE * 2).await;
        }
        logs
    }

    #[tokio::test(start_paused = true)]
    async fn writes_that_keep_failing_get_one_warning_with_the_queue_and_the_cause() {
        let logs = logs_of(&[false; 7]).await.text();
        let warnings = Vec::from_iter(logs.lines().filter(|line| line.starts_with("WARN")));
        let [warning] = warnings[..] else { panic!("{logs}") };
        assert!(warning.contains("orders") && warning.contains("the table is locked"), "{warning}");
    }

    #[tokio::test(start_paused = true)]
    async fn outages_get_no_warning_about_progress() {
        assert_eq!(logs_of(&[false, false, true, false, false]).await.count("WARN"), 0);
    }
}
