//! The user's control of a running consumer, and the validation of the limits that it can change.
//!
//! Each method only reads or changes the shared state of `control.rs`. The tasks of `supervisor.rs` react to that.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::select;
use tokio::task;

use super::control::{Control, LOG};
use super::controlled_clock;
use super::progress::Progress;
use super::scheduler::{Mode, RateLimit};
use super::status::{ShutdownReport, Stats, Status};
use crate::error::{Error, ErrorKind, Escaped, Result};
use crate::source::Health;

/// The highest `max_concurrent`. Each needs a task.
const MOST_WORKERS: usize = 65_536;

/// Controls a running consumer. Clones control the same consumer, which shuts down when the last handle is dropped.
#[derive(Clone)]
#[must_use = "the consumer stops when its last handle is dropped"]
pub struct ConsumerHandle(Arc<StopOnDrop>);

/// Begins the shutdown when the last handle is gone. The tasks of the consumer hold only the `Control`.
struct StopOnDrop(Arc<Control>);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        self.0.set_mode(Mode::Stopping);
    }
}

impl ConsumerHandle {
    pub(super) fn new(control: Arc<Control>) -> Self {
        Self(Arc::new(StopOnDrop(control)))
    }

    /// Runs the consumer until `shutdown` ends, or until it ends by itself.
    pub(super) async fn run(self, shutdown: impl Future<Output = ()>) -> Result<ShutdownReport> {
        let report = tokio::select! {
            biased;
            report = self.wait() => report,
            () = shutdown => self.stop().await,
        };
        report.error.clone().map_or(Ok(report), Err)
    }

    /// Shuts the consumer down: returns prefetched messages, waits for handlers, settles, and closes the source.
    ///
    /// Takes at most 20 s by default, see [`drain_timeout`](super::QueueConsumer::drain_timeout). Dropping the future
    /// does not stop the shutdown.
    ///
    /// In a handler, use [`Context::stop_consumer`](crate::Context::stop_consumer). This call would wait for its own caller
    /// there, so it only begins the shutdown, warns, and returns a report with an error.
    #[doc(alias("shutdown"))]
    pub async fn stop(&self) -> ShutdownReport {
        self.0.0.set_mode(Mode::Stopping);
        let is_in_handler =
            task::try_id().is_some_and(|id| self.0.0.read(|state| state.worker_tasks.contains(&id)));
        if is_in_handler { self.refuse_to_wait() } else { self.wait().await }
    }

    fn refuse_to_wait(&self) -> ShutdownReport {
        let text = "a handler cannot call `stop` on its own consumer, because `stop` waits for all handlers to \
             finish; use `Context::stop_consumer` instead";
        tracing::warn!(target: LOG, queue = &*self.0.0.queue, "{}", Escaped(text));
        let error = Error::new(ErrorKind::Invalid, "stop consumer").with_message(text);
        ShutdownReport { stats: self.stats(), error: Some(error), ..ShutdownReport::default() }
    }

    /// Waits until the consumer has ended. Cancel safe.
    #[doc(alias("join"))]
    #[must_use = "the report has the error that ended the consumer; `windlass::run` returns it as a `Result`"]
    pub async fn wait(&self) -> ShutdownReport {
        select(
            pin!(self.0.0.until(|view| view.status == Status::Stopped)),
            controlled_clock::watch_shutdown(&self.0.0),
        )
        .await;
        self.0.0.read(|state| state.report.clone()).unwrap_or_default()
    }

    /// Waits until the consumer has ended. Returns true if `stop_when_idle` was the reason, and there was no error.
    pub(super) async fn ends_when_idle(&self) -> bool {
        self.wait().await.error.is_none() && self.0.0.read(|state| state.has_stopped_when_idle)
    }

    /// Stops receiving messages, and returns waiting and prefetched ones to the queue. Running handlers continue.
    pub async fn pause(&self) {
        self.0.0.set_mode(Mode::Paused);
        self.0.0.released().await;
    }

    /// Receives messages again after a [`pause`](Self::pause).
    pub fn resume(&self) {
        self.0.0.set_mode(Mode::Running);
    }

    /// Changes [`max_concurrent`](super::QueueConsumer::max_concurrent) at once. Running handlers continue.
    ///
    /// # Errors
    ///
    /// `Invalid` if `max` is 0 or over 65,536. Then the limit stays as it is.
    pub fn set_max_concurrent(&self, max: usize) -> Result<()> {
        check_concurrency("set max_concurrent", max)?;
        self.0.0.update(|state, _| state.scheduler.set_concurrency(max));
        Ok(())
    }

    /// Sets or changes the [`rate_limit`](super::QueueConsumer::rate_limit) at once. Only the last call before a change
    /// counts toward the new limit.
    ///
    /// # Errors
    ///
    /// `Invalid` if `calls` or `period` is 0. Then the limit stays as it is.
    pub fn set_rate_limit(&self, calls: u32, period: Duration) -> Result<()> {
        let limit = RateLimit { calls, period };
        check_rate_limit("set rate_limit", limit)?;
        self.0.0.update(|state, _| state.scheduler.rates.set_own(Some(limit)));
        Ok(())
    }

    /// Removes the rate limit at once.
    pub fn remove_rate_limit(&self) {
        self.0.0.update(|state, _| state.scheduler.rates.set_own(None));
    }

    /// Returns the state of the consumer.
    #[doc(alias("is_running"))]
    pub fn status(&self) -> Status {
        self.0.0.view().status
    }

    /// Returns whether the consumer makes progress, and the reason if it [stalls](crate::guide::reference::outages#stalls).
    ///
    /// A restart ends few stalls, so use [`liveness`](Self::liveness) for a probe.
    pub fn progress(&self) -> Progress {
        self.0.0.progress()
    }

    /// Checks whether the process needs a restart, for a liveness probe.
    ///
    /// Pass a `busy_limit` above the time of your longest job, or `None`. Pauses, circuit breakers, outages and a
    /// broker that is away never fail this check, because a restart would not end them.
    ///
    /// ```
    /// use std::time::Duration;
    ///
    /// fn probe(consumer: &windlass::ConsumerHandle) -> (u16, String) {
    ///     match consumer.liveness(Duration::from_mins(10)) {
    ///         Ok(()) => (200, "ok".into()),
    ///         Err(error) => (500, error.to_string()),
    ///     }
    /// }
    /// ```
    ///
    /// # Errors
    ///
    /// The error that has ended the consumer, as when one of its tasks has died. `Timeout` if the current call of each
    /// worker has run for longer than `busy_limit`.
    pub fn liveness(&self, busy_limit: impl Into<Option<Duration>>) -> Result<()> {
        let control = &self.0.0;
        let (failure, workers) = control.read(|state| (state.failure.clone(), state.scheduler.concurrency()));
        failure.map_or(Ok(()), Err)?;
        let Some(limit) = busy_limit.into() else { return Ok(()) };
        let (calls, now) = (control.calls(), control.clock.now());
        if calls.iter().filter(|call| now.saturating_duration_since(call.since) > limit).count() < workers {
            return Ok(());
        }
        let text =
            format!("all workers have been busy for longer than {limit:?}; {}", calls[0].describe(now));
        Err(Error::new(ErrorKind::Timeout, "check liveness")
            .with_message(text)
            .with_context("queue", &*control.queue))
    }

    /// Returns the number of messages that wait for their turn, or are being handled or settled.
    pub fn in_flight(&self) -> usize {
        self.0.0.read(|state| state.scheduler.in_flight())
    }

    /// Returns the numbers of messages since the start.
    pub fn stats(&self) -> Stats {
        self.0.0.read(|state| state.stats)
    }

    /// Returns the health of the source. Failing handlers do not change it; they show in the [`progress`](Self::progress).
    pub fn health(&self) -> Health {
        self.0.0.source.health()
    }
}

impl fmt::Debug for ConsumerHandle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ConsumerHandle").field("status", &self.status()).finish_non_exhaustive()
    }
}

pub(super) fn check_concurrency(operation: &'static str, max: usize) -> Result<()> {
    match max {
        1..=MOST_WORKERS => Ok(()),
        _ => Err(invalid(operation, format!("`max_concurrent` is {max}; use 1 to {MOST_WORKERS}"))),
    }
}

pub(super) fn check_rate_limit(
    operation: &'static str,
    RateLimit { calls, period }: RateLimit,
) -> Result<()> {
    let fix = match calls {
        0 => "allow at least 1 call, or pause the consumer",
        _ if period.is_zero() => "use a longer period, such as 1 s",
        _ => return Ok(()),
    };
    Err(invalid(operation, format!("`rate_limit` is {calls} calls in {period:?}; {fix}")))
}

pub(super) fn invalid(operation: &'static str, text: String) -> Error {
    Error::new(ErrorKind::Invalid, operation).with_message(text)
}
