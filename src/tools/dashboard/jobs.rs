//! Owns the tasks that read dead letters or change a queue, and remembers the changes.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use uuid::Uuid;

use super::editor::Preview;
use super::selection::Selection;
use crate::clock::{Clock, after};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::tools::dead_letters::{Action, Breakdown, DeadLetters, Plan, Summary};
use crate::tools::live::{self, Scope};
use crate::tools::overview::{Count, QueueStatus};

/// The number of jobs that are remembered, besides those that run.
const MAX_JOBS: usize = 16;

/// The time within which a job must be confirmed.
const CONFIRMATION_LIMIT: Duration = Duration::from_secs(15 * 60);

pub(super) struct Jobs {
    clock: Arc<dyn Clock>,
    tasks: TaskTracker,
    stopping: CancellationToken,
    /// A lock for each dead-letter queue. On RabbitMQ and SQS, two readers would each see only a part.
    turns: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// Oldest first.
    jobs: Mutex<VecDeque<Arc<Job>>>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Task {
    Redrive,
    /// Redrives one dead letter with changes.
    Edit,
    Purge,
    RunNow,
    Delete,
    Empty,
    DeleteQueue,
}

/// A task, from its question to its result.
pub(super) struct Job {
    /// Random, so that no other site can confirm the job.
    id: String,
    pub(super) task: Task,
    pub(super) selection: Selection,
    pub(super) planned: Summary,
    /// Only for dead letters.
    pub(super) breakdown: Option<Breakdown>,
    pub(super) caveats: Vec<String>,
    pub(super) scope: Scope,
    /// The changes of an edit.
    pub(super) preview: Option<Preview>,
    pub(super) progress: watch::Receiver<Summary>,
    pub(super) stop: CancellationToken,
    status: QueueStatus,
    planned_at: Instant,
    stage: Mutex<Stage>,
}

pub(super) enum Stage {
    Planned(Work),
    Running,
    Ended(Result<Summary>),
}

pub(super) enum Work {
    Letters(Box<Plan>),
    Live(Box<live::Plan>),
}

fn place(status: &QueueStatus) -> &str {
    status.dead_letter_queue.as_ref().unwrap_or(&status.queue)
}

impl Jobs {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            tasks: TaskTracker::new(),
            stopping: CancellationToken::new(),
            turns: Mutex::default(),
            jobs: Mutex::default(),
        }
    }

    /// Returns a new signal, which the end of the dashboard triggers, too.
    pub(super) fn stop_signal(&self) -> CancellationToken {
        self.stopping.child_token()
    }

    pub(super) fn stopping(&self) -> impl Future<Output = ()> + use<> {
        self.stopping.clone().cancelled_owned()
    }

    /// Asks all tasks to stop, and waits for them.
    pub(super) async fn stop(&self) {
        self.stopping.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Runs `work` while nothing else uses the dead letters of the queue. Dropping the future triggers `stop`.
    ///
    /// The work is a task, so that it can still return its messages when the browser has left.
    pub(super) async fn in_turn<T: Send + 'static>(
        &self,
        status: &QueueStatus,
        stop: CancellationToken,
        work: impl Future<Output = Result<T>> + Send + 'static,
    ) -> Result<T> {
        let guard = stop.clone().drop_guard();
        let result = self.spawn(status, stop, work, |result| result).await;
        guard.disarm();
        result
            .unwrap_or_else(|error| Err(Error::new(ErrorKind::Other, "read dead letters").with_source(error)))
    }

    fn spawn<T: 'static, R: Send + 'static>(
        &self,
        status: &QueueStatus,
        stop: CancellationToken,
        work: impl Future<Output = Result<T>> + Send + 'static,
        finish: impl FnOnce(Result<T>) -> R + Send + 'static,
    ) -> JoinHandle<R> {
        let turn = Arc::clone(self.turns.lock().entry(place(status).to_owned()).or_default());
        self.tasks.spawn(async move {
            match stop.run_until_cancelled(turn.lock()).await {
                Some(_turn) => finish(work.await),
                None => finish(Err(Error::new(ErrorKind::Refused, "wait for dead letters").with_message(
                    "the dashboard action was stopped before it started, so nothing was changed",
                ))),
            }
        })
    }

    /// Finds the dead letters of a new job.
    pub(super) async fn plan_letters(
        &self,
        task: Task,
        status: QueueStatus,
        selection: Selection,
        letters: DeadLetters,
        preview: Option<Preview>,
    ) -> Result<Arc<Job>> {
        let action = if task == Task::Purge { Action::Delete } else { Action::Redrive };
        let (job, progress) = self.new_job(task, status, selection);
        let reporter = progress.clone();
        let letters = letters
            .until(job.stop.clone().cancelled_owned())
            .on_progress(move |summary| _ = reporter.send_replace(*summary));
        let plan =
            self.in_turn(&job.status, job.stop.clone(), async move { letters.plan(action).await }).await?;
        progress.send_replace(Summary::default());
        let (breakdown, caveats) = (plan.breakdown().clone(), plan.caveats());
        let job = Job { scope: plan.scope().clone(), ..job };
        let job = Job { planned: breakdown.summary, breakdown: Some(breakdown), caveats, preview, ..job };
        Ok(self.add(job, Work::Letters(Box::new(plan))))
    }

    pub(super) fn add_repair(
        &self,
        task: Task,
        status: QueueStatus,
        selection: Selection,
        repair: live::Plan,
    ) -> Arc<Job> {
        let (job, progress) = self.new_job(task, status, selection);
        let planned = Summary {
            total: repair.count(),
            done: repair.count(),
            counted: repair.total(),
            ..Summary::default()
        };
        let job = Job { planned, caveats: repair.caveats(), scope: repair.scope().clone(), ..job };
        let repair = repair
            .until(job.stop.clone().cancelled_owned())
            .on_progress(move |done| _ = progress.send_replace(Summary { done, ..planned }));
        self.add(job, Work::Live(Box::new(repair)))
    }

    /// Returns a job that has found nothing yet, and the sender of its progress.
    fn new_job(
        &self,
        task: Task,
        status: QueueStatus,
        selection: Selection,
    ) -> (Job, watch::Sender<Summary>) {
        let (reporter, progress) = watch::channel(Summary::default());
        let job = Job {
            id: Uuid::new_v4().to_string(),
            task,
            selection,
            planned: Summary::default(),
            breakdown: None,
            caveats: Vec::new(),
            scope: Scope::default(),
            preview: None,
            progress,
            stop: self.stop_signal(),
            status,
            planned_at: self.clock.now(),
            stage: Mutex::new(Stage::Running),
        };
        (job, reporter)
    }

    fn add(&self, job: Job, work: Work) -> Arc<Job> {
        let job =
            Arc::new(Job { planned_at: self.clock.now(), stage: Mutex::new(Stage::Planned(work)), ..job });
        let mut jobs = self.jobs.lock();
        if let Some(oldest) = jobs.iter().position(|job| !job.is_running()).filter(|_| jobs.len() >= MAX_JOBS)
        {
            jobs.remove(oldest);
        }
        jobs.push_back(Arc::clone(&job));
        job
    }

    /// Returns a job, unless it is forgotten or was not confirmed in time.
    pub(super) fn find(&self, id: &str) -> Option<Arc<Job>> {
        let (mut jobs, now) = (self.jobs.lock(), self.clock.now());
        jobs.retain(|job| {
            now < after(job.planned_at, CONFIRMATION_LIMIT) || !matches!(*job.stage(), Stage::Planned(_))
        });
        jobs.iter().find(|job| job.id == id).cloned()
    }

    pub(super) fn running_on(&self, status: &QueueStatus) -> Option<Arc<Job>> {
        self.jobs.lock().iter().find(|job| place(&job.status) == place(status) && job.is_running()).cloned()
    }

    /// Starts a job. Does nothing if it was started before, as by a double click.
    pub(super) fn run(&self, job: &Arc<Job>, rate: Option<u32>) {
        let mut stage = job.stage();
        let work = match std::mem::replace(&mut *stage, Stage::Running) {
            Stage::Planned(work) => work,
            started => return *stage = started,
        };
        let planned = job.planned;
        let run = async move {
            match work {
                Work::Letters(plan) => rate.into_iter().fold(*plan, Plan::rate).run().await,
                Work::Live(repair) => {
                    let is_estimate = repair.reports_estimate();
                    let done = repair.run().await?;
                    Ok(Summary { done, counted: Count::new(done, is_estimate), ..planned })
                }
            }
        };
        let shared = Arc::clone(job);
        let finish = move |result: Result<Summary>| {
            let (queue, action) = (&shared.selection.name, shared.task);
            match &result {
                Ok(Summary { done, .. }) => {
                    tracing::info!(target: "windlass::dashboard", queue, ?action, done, "a dashboard action finished")
                }
                Err(error) => {
                    tracing::warn!(
                        target: "windlass::dashboard", queue, ?action, error = %Escaped(Chain(error)),
                        "a dashboard action failed, and may be only partly done; fix the cause, then repeat \
                         the action in the dashboard"
                    )
                }
            }
            *shared.stage() = Stage::Ended(result);
        };
        drop(self.spawn(&job.status, job.stop.clone(), run, finish));
    }
}

impl Drop for Jobs {
    fn drop(&mut self) {
        self.stopping.cancel();
    }
}

impl Job {
    pub(super) fn stage(&self) -> MutexGuard<'_, Stage> {
        self.stage.lock()
    }

    fn is_running(&self) -> bool {
        matches!(*self.stage(), Stage::Running)
    }

    pub(super) fn url(&self, page: &str) -> String {
        format!("{page}?id={}", self.id)
    }
}
