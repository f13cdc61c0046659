//! Owns the tasks of a consumer. Watches them until it stops.
//!
//! A worker that panics starts again. Any other task that dies ends the consumer with an error, and a guard sets the report
//! even if the supervisor itself is dropped.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};

use super::call::Caller;
use super::control::{Control, LOG, View};
use super::drain::{Tasks, drain};
use super::keys::KeyOf;
use super::progress::StallReason;
use super::settle::Settler;
use super::status::{ShutdownReport, Status};
use super::worker::Workers;
use super::{idle, losses, neighbours, release, report, reserver, watcher};
use crate::broker::SharedLimit;
use crate::clock::tracked;
use crate::error::warnings::limited_error;
use crate::error::{Error, ErrorKind, Escaped, catch_async};

/// The pause before a worker that has panicked begins again. The same panic could otherwise repeat without end.
const RESTART_PAUSE: Duration = Duration::from_secs(1);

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
            sweeping: JoinSet::from_iter([tracked(clock, losses::run(Arc::clone(control)))]),
            reserving: JoinSet::new(),
        };
        if !shared_limits.is_empty() {
            tasks.reserving.spawn(tracked(clock, reserver::run(Arc::clone(control), shared_limits)));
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
            Some(ended) = tasks.sweeping.join_next() => control.fail(died("renew leases", ended)),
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
