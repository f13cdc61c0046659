//! Starts the tasks of a consumer, and watches them, the time and the readiness until the consumer stops.

use std::future::pending;
use std::mem::replace;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::announcer::Announcer;
use super::call::Caller;
use super::callee::Callee;
use super::control::prefetch;
use super::drain::{LOG, Tasks, drain};
use super::recall;
use super::reporter::{MAX_SETTLING, Reporter};
use super::scheduler::{Mode, Rules};
use super::status::Status;
use super::worker::{KeyOf, Workers};
use crate::clock::Clock;
use crate::error::{Chain, Error, Result};

/// Runs a consumer from its start to its report.
pub(super) async fn run<H: Callee<T>, T: Send + 'static>(
    caller: Caller<H, T>,
    key_of: Option<KeyOf>,
    reporter: Reporter,
    drain_timeout: Duration,
) {
    let control = Arc::clone(&caller.control);
    let reporter = Arc::new(reporter);
    let (settling, reports) = mpsc::channel(MAX_SETTLING);
    let mut tasks = Tasks {
        workers: JoinSet::new(),
        reporting: JoinSet::from_iter([Arc::clone(&reporter).run(reports)]),
        recalling: JoinSet::from_iter([recall::run(Arc::clone(&control), Arc::clone(&reporter))]),
        cancellation: caller.cancellation.clone(),
        interrupt: caller.interrupt.clone(),
    };
    let workers = Workers { control: Arc::clone(&control), caller, key_of, reporter, settling };
    let error = supervise(Arc::new(workers), &mut tasks.workers).await;
    drain(&control, tasks, drain_timeout, error).await;
}

/// Keeps the workers running until the consumer must stop. Returns the error that has ended it.
async fn supervise<H: Callee<T>, T: Send + 'static>(
    workers: Arc<Workers<H, T>>,
    tasks: &mut JoinSet<Result<()>>,
) -> Option<Error> {
    let (control, queue) = (&workers.control, &workers.control.queue);
    let mut concurrency = control.rules.concurrency;
    let (mut announcer, mut ready, mut error) =
        (Announcer::new(Arc::clone(queue)), control.readiness.clone(), None);
    loop {
        let view = control.view();
        announcer.announce(view.status, control.clock.now());
        if view.status == Status::Stopping {
            return error;
        }
        if replace(&mut concurrency, view.concurrency) != concurrency {
            control.source.set_prefetch(prefetch(Rules { concurrency, ..control.rules }));
        }
        // Workers beyond a lowered limit stay, and get no duty.
        while tasks.len() < concurrency {
            tasks.spawn(Arc::clone(&workers).run());
        }
        tokio::select! {
            biased;
            () = control.until(|later| later != view) => {}
            Some(ended) = tasks.join_next() => match ended {
                Ok(Ok(())) => {}
                Ok(Err(failed)) => {
                    tracing::error!(target: LOG, %queue, error = %Chain(&failed), "the consumer ends");
                    error = Some(failed);
                    control.set_mode(Mode::Stopping);
                }
                Err(panic) => {
                    tracing::error!(target: LOG, %queue, %panic, "a worker panicked, and is started again");
                }
            },
            () = changed(&mut ready) => {}
            () = reached(&*control.clock, view.deadline) => {}
        }
    }
}

/// Waits until the value changes or its sender is dropped.
async fn changed(ready: &mut Option<watch::Receiver<bool>>) {
    let Some(receiver) = ready else { return pending().await };
    if receiver.changed().await.is_err() {
        *ready = None;
    }
}

async fn reached(clock: &dyn Clock, deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => clock.sleep_until(deadline).await,
        None => pending().await,
    }
}
