//! Owns the tasks of a consumer: starts them, watches them, and ends them in a graceful shutdown.
//!
//! A worker that panics starts again. Any other task that dies ends the consumer with an error, and a guard sets the report
//! even if the supervisor itself is dropped.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};

use super::call::Caller;
use super::control::{Control, LOG, View};
use super::idle;
use super::keys::KeyOf;
use super::losses;
use super::neighbours;
use super::progress::StallReason;
use super::release;
use super::report;
use super::scheduler::Order;
use super::settle::Settler;
use super::shared_limits;
use super::status::{ShutdownReport, Stats, Status};
use super::watcher;
use super::worker::Workers;
use crate::broker::SharedLimit;
use crate::clock::{after, tracked, within};
use crate::error::warnings::limited_error;
use crate::error::{Chain, Error, ErrorKind, Escaped, Result, catch_async};

/// The pause before a worker that has panicked begins again. The same panic could otherwise repeat without end.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

/// The timeout for each last step: cancelled handlers end, remaining ones are dropped, and results are reported.
const GRACE: Duration = Duration::from_secs(1);

/// The timeout for closing the source. The engine needs at most this long.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(7);

/// Returns the task that runs a consumer from its start to its report.
pub(super) fn run(
    caller: Caller,
    key_of: Option<KeyOf>,
    shared_limits: Vec<SharedLimit>,
    schedules: Vec<Box<dyn Send + Sync>>,
    drain_timeout: Duration,
) -> impl Future<Output = ()> {
    // Outside of the task, because a runtime that ends can drop the task before its first step.
    let guard = ReportGuard(Arc::clone(&caller.control));
    async move {
        let control = &guard.0;
        let clock = &*control.clock;
        let (settling, started) = mpsc::unbounded_channel();
        let mut tasks = Tasks {
            workers: JoinSet::new(),
            reporting: JoinSet::from_iter([tracked(clock, report::run(Arc::clone(control), started))]),
            releasing: JoinSet::from_iter([tracked(clock, release::run(Arc::clone(control)))]),
            renewing: JoinSet::from_iter([tracked(clock, losses::run(Arc::clone(control)))]),
            reserving: JoinSet::new(),
        };
        if !shared_limits.is_empty() {
            tasks.reserving.spawn(tracked(clock, shared_limits::run(Arc::clone(control), shared_limits)));
        }
        let workers =
            Arc::new(Workers { caller, key_of, settler: Settler { control: Arc::clone(control), settling } });
        // In this order, no worker starts while another consumer runs a prime suspect.
        let running = async {
            tokio::select! {
                biased;
                _ = neighbours::run(control) => {}
                () = watcher::run(control) => {}
                () = supervise(workers, &mut tasks) => {}
                () = idle::run(control) => {}
            }
        };
        if let Err(panic) = catch_async("run consumer", running).await {
            control.fail(panic);
        }
        drop(schedules);
        drain(control, tasks, drain_timeout).await;
        drop(guard);
    }
}

/// Sets the report if the task of the supervisor ends without one, so that no call of `stop` waits forever.
struct ReportGuard(Arc<Control>);

impl Drop for ReportGuard {
    fn drop(&mut self) {
        if self.0.read(|state| state.report.is_some()) {
            return;
        }
        let text = "the consumer ended without a graceful shutdown, because its tokio runtime shut down or \
            its task panicked; await `ConsumerHandle::stop` before the program exits";
        tracing::warn!(target: LOG, queue = &*self.0.queue, "{}", Escaped(text));
        self.0.update(|state, _| {
            let ended = || Error::new(ErrorKind::Closed, "run consumer").with_message(text);
            let (error, abandoned) =
                (state.failure.get_or_insert_with(ended), state.scheduler.in_flight() as u64);
            let error = Some(error.clone());
            state.report =
                Some(ShutdownReport { abandoned, stats: state.stats, error, ..ShutdownReport::default() });
        });
    }
}

/// Keeps the workers running until the consumer must stop.
async fn supervise(workers: Arc<Workers>, tasks: &mut Tasks) {
    let control = &*workers.caller.control;
    let mut concurrency = control.rules.concurrency;
    loop {
        let view = control.read(|state| state.view);
        if view.status == Status::Stopping {
            return;
        }
        if view.concurrency != concurrency {
            concurrency = view.concurrency;
            control.read(|state| control.source.set_prefetch(state.scheduler.prefetch()));
        }
        // Workers beyond a lowered limit stay, and are idle.
        while tasks.workers.len() < view.worker_tasks {
            tasks.workers.spawn(tracked(&*control.clock, Arc::clone(&workers).run(Duration::ZERO)));
        }
        let has_changed = |later: View| {
            later.status == Status::Stopping
                || (later.concurrency, later.worker_tasks) != (concurrency, view.worker_tasks)
        };
        tokio::select! {
            biased;
            () = control.until(has_changed) => {}
            Some(ended) = tasks.workers.join_next() => match ended {
                Ok(Ok(())) => {}
                Ok(Err(failed)) => control.fail(failed),
                Err(panic) => {
                    note_panic(control, &panic);
                    tasks.workers.spawn(tracked(&*control.clock, Arc::clone(&workers).run(RESTART_PAUSE)));
                }
            },
            Some(ended) = tasks.reporting.join_next() => control.fail(died("report results", ended)),
            Some(ended) = tasks.releasing.join_next() => control.fail(died("return messages", ended)),
            Some(ended) = tasks.renewing.join_next() => control.fail(died("renew leases", ended)),
            // This task ends by itself when the shutdown begins.
            Some(ended @ Err(_)) = tasks.reserving.join_next() => control.fail(died("reserve permits", ended)),
        }
    }
}

fn note_panic(control: &Control, panic: &JoinError) {
    limited_error!(
        control.warnings.worker_panics, control.clock.now(), target: LOG, queue = &*control.queue,
        panic = %Escaped(panic), "a worker panicked; restarting it"
    );
    control.update(|state, now| {
        state.stalls.note_setback(StallReason::Source, panic.to_string(), RESTART_PAUSE, now)
    });
}

/// Returns the error for a task that must not end before the shutdown.
fn died(operation: &'static str, ended: Result<(), JoinError>) -> Error {
    let text = ended.map_or_else(
        |panic| panic.to_string(),
        |()| {
            "a background task ended unexpectedly, so the consumer cannot continue; start a new consumer, or \
             restart the process"
                .to_owned()
        },
    );
    Error::new(ErrorKind::Other, operation).with_message(text)
}

/// The tasks of a consumer: the workers, and those of `report.rs`, `release.rs`, `losses.rs` and `shared_limits.rs`.
struct Tasks {
    workers: JoinSet<Result<()>>,
    reporting: JoinSet<()>,
    releasing: JoinSet<()>,
    renewing: JoinSet<()>,
    reserving: JoinSet<()>,
}

/// Ends the tasks of a consumer that is stopping, closes its source, and sets its report.
///
/// Each step has a timeout. The source is closed only after the workers have ended, because closing requeues all that is
/// unsettled.
async fn drain(control: &Control, mut tasks: Tasks, timeout: Duration) {
    let Control { clock, queue, .. } = control;
    let order = control.read(|state| state.scheduler.rules().order);
    let (began, before, in_flight) =
        control.update(|state, now| (now, state.stats, state.scheduler.in_flight()));
    // With retries in place, a running message may fail, and must then return ahead of the others of its key.
    if order != Order::ByKeyThroughRetries {
        control.update(|state, _| state.scheduler.release_all());
    }
    end_workers(control, &mut tasks, timeout).await;
    if order != Order::None {
        // Closing would return the messages, too, but not in order.
        let left = after(began, timeout.saturating_add(GRACE * 2)).saturating_duration_since(clock.now());
        control.update(|state, _| state.scheduler.release_all());
        within(&**clock, left, control.released()).await;
    }
    let closed =
        within(&**clock, CLOSE_TIMEOUT, catch_async("close", async { control.source.close().await })).await;
    let closed = closed.map_or_else(|| Err(Error::new(ErrorKind::Timeout, "close")), Result::flatten);
    if let Err(error) = &closed {
        tracing::warn!(
            target: LOG, queue = &**queue, error = %Escaped(Chain(error)),
            "could not close the source during the shutdown, so unsettled messages may be redelivered late"
        );
    }
    let reported =
        async { tokio::join!(join(&mut tasks.reporting), join(&mut tasks.reserving), control.released()) };
    within(&**clock, GRACE, reported).await;
    drop(tasks);

    let (stats, error) = control.read(|state| (state.stats, state.failure.clone()));
    let settled = |stats: Stats| stats.acked + stats.retried + stats.dead_lettered;
    let (finished, requeued) = (settled(stats) - settled(before), stats.requeued - before.requeued);
    let (abandoned, took) = ((in_flight as u64).saturating_sub(finished + requeued), clock.now() - began);
    tracing::info!(
        target: LOG, queue = &**queue, total_acked = stats.acked, total_dead_lettered = stats.dead_lettered,
        finished, requeued, abandoned, ?took, "the consumer has stopped"
    );
    let (remaining, error) = (idle::remaining(control).await, error.or(closed.err()));
    let report = ShutdownReport { finished, requeued, abandoned, stats, remaining, took, error };
    control.update(|state, _| state.report = Some(report));
}

/// Waits for the handlers, then cancels them, and then drops them.
async fn end_workers(control: &Control, tasks: &mut Tasks, timeout: Duration) {
    let Control { clock, queue, shutdown, interrupt, .. } = control;
    for (limit, next_step) in [(timeout, shutdown), (GRACE, interrupt)] {
        if within(&**clock, limit, join(&mut tasks.workers)).await.is_some() {
            return;
        }
        if let Some(call) = control.calls().first().filter(|_| !shutdown.is_cancelled()) {
            tracing::warn!(
                target: LOG, queue = &**queue, handler = &*call.handler, id = call.message.id(),
                "a handler is still running after `drain_timeout`, and is being cancelled so that the \
                 consumer can stop; to give handlers more time to finish, raise `drain_timeout`"
            );
        }
        next_step.cancel();
    }
    if within(&**clock, GRACE, join(&mut tasks.workers)).await.is_none() {
        tracing::error!(
            target: LOG, queue = &**queue,
            "a handler is blocking its thread and cannot be stopped, so the shutdown continues without it; \
             move its blocking code into `spawn_blocking`"
        );
        tasks.workers.abort_all();
    }
}

async fn join<R: 'static>(tasks: &mut JoinSet<R>) {
    while tasks.join_next().await.is_some() {}
}
