//! The dashboard's changes to a queue, and their pages: the confirmation, the progress and the result.
//!
//! A POST to a `plan-…` route finds the messages, and stores a [`Job`] that has changed nothing yet. A POST to `run`
//! confirms it, and starts a tokio task, which goes on if the browser leaves. Jobs exist only in memory, so a restart
//! forgets them.
//!
//! A `Task` is the kind of a job, and has nothing to do with tokio's tasks. A *repair* is a `live::Plan`: a change of
//! waiting messages or of a whole queue, and not of dead letters.

use std::cmp::Ordering;
use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use askama::Template;
use axum::extract::{Form, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodRouter, post};
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use uuid::Uuid;

use super::groups::Groups;
use super::selection::Selection;
use super::text::{self, Body};
use super::{App, Failure, Frame, Page, render};
use crate::clock::{Clock, after};
use crate::error::{Chain, Error, ErrorKind, Escaped, Result};
use crate::tools::dead_letters::{Action, Breakdown, DeadLetters, Plan, Summary};
use crate::tools::live::{self, Scope};
use crate::tools::overview::{Count, QueueStatus};
use crate::tools::partial_failure::is_refusal;

/// The number of jobs that are remembered, besides those that run.
const MAX_JOBS: usize = 16;

/// The time within which a job must be confirmed.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Remembers the jobs, and owns the tasks that read dead letters or change a queue. Dropping it asks those to stop.
pub(super) struct Jobs {
    clock: Arc<dyn Clock>,
    tasks: TaskTracker,
    stopping: CancellationToken,
    /// A lock for each dead-letter queue. On RabbitMQ and SQS, two readers would each see only a part.
    queue_locks: Mutex<HashMap<String, Arc<tokio::sync::Mutex<()>>>>,
    /// Oldest first. Take this lock before that of a job's stage.
    jobs: Mutex<VecDeque<Arc<Job>>>,
}

impl Jobs {
    pub(super) fn new(clock: Arc<dyn Clock>) -> Self {
        Self {
            clock,
            tasks: TaskTracker::new(),
            stopping: CancellationToken::new(),
            queue_locks: Mutex::default(),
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
    pub(super) async fn run_exclusive<T: Send + 'static>(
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

    /// Spawns a task that takes the lock of the queue, runs `work`, and passes the result to `finish` before it unlocks.
    fn spawn<T: 'static, R: Send + 'static>(
        &self,
        status: &QueueStatus,
        stop: CancellationToken,
        work: impl Future<Output = Result<T>> + Send + 'static,
        finish: impl FnOnce(Result<T>) -> R + Send + 'static,
    ) -> JoinHandle<R> {
        let queue_lock = Arc::clone(self.queue_locks.lock().entry(lock_name(status).to_owned()).or_default());
        self.tasks.spawn(async move {
            match stop.run_until_cancelled(queue_lock.lock()).await {
                Some(_guard) => finish(work.await),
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
        let plan = self
            .run_exclusive(&job.status, job.stop.clone(), async move { letters.plan(action).await })
            .await?;
        // The search has reported its own progress, but the run starts at 0.
        progress.send_replace(Summary::default());
        let (breakdown, caveats) = (plan.breakdown().clone(), plan.caveats());
        let job = Job { scope: plan.scope().clone(), ..job };
        let job = Job { planned: breakdown.summary, breakdown: Some(breakdown), caveats, preview, ..job };
        Ok(self.add(job, Work::Letters(Box::new(plan))))
    }

    /// Stores a new job for a planned change of waiting messages, or of a whole queue.
    fn add_repair(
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

    /// Returns a job that has found nothing yet, and the sender of its progress. Its stage is only a placeholder, which
    /// `add` replaces with `Planned`.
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

    /// Stores a planned job. If there are too many, forgets the oldest one that is not running.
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
    fn find(&self, id: &str) -> Option<Arc<Job>> {
        let (mut jobs, now) = (self.jobs.lock(), self.clock.now());
        jobs.retain(|job| {
            now < after(job.planned_at, CONFIRMATION_TIMEOUT) || !matches!(*job.stage(), Stage::Planned(_))
        });
        jobs.iter().find(|job| job.id == id).cloned()
    }

    pub(super) fn running_on(&self, status: &QueueStatus) -> Option<Arc<Job>> {
        self.jobs
            .lock()
            .iter()
            .find(|job| lock_name(&job.status) == lock_name(status) && job.is_running())
            .cloned()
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

/// The kind of a job. `Redrive`, `Edit` and `Purge` change dead letters, and the others the queue itself.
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

/// One change, from its confirmation to its result.
pub(super) struct Job {
    /// Random, so that no other site can confirm the job.
    id: String,
    pub(super) task: Task,
    pub(super) selection: Selection,
    /// The numbers that the user confirms.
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

impl Job {
    fn stage(&self) -> MutexGuard<'_, Stage> {
        self.stage.lock()
    }

    fn is_running(&self) -> bool {
        matches!(*self.stage(), Stage::Running)
    }

    pub(super) fn url(&self, page: &str) -> String {
        format!("{page}?id={}", self.id)
    }
}

/// The changes of an edit, for its confirmation.
#[derive(Template)]
#[template(path = "preview.html")]
pub(super) struct Preview {
    /// The name of each header, and its value before and after.
    pub(super) headers: Vec<(String, [Option<String>; 2])>,
    /// `None` if the body stays as it is.
    pub(super) body: Option<Body>,
}

/// A job goes through these in order, and runs at most once.
enum Stage {
    Planned(Work),
    Running,
    Ended(Result<Summary>),
}

/// The plan that a job runs.
enum Work {
    Letters(Box<Plan>),
    Live(Box<live::Plan>),
}

/// Returns the name under which the tasks for a queue exclude each other. Queues that share a dead-letter queue share it.
fn lock_name(status: &QueueStatus) -> &str {
    status.dead_letter_queue.as_ref().unwrap_or(&status.queue)
}

#[derive(Deserialize)]
pub(super) struct JobId {
    id: String,
}

#[derive(Deserialize)]
pub(super) struct Confirmation {
    /// Empty for no limit.
    #[serde(default)]
    rate: String,
}

#[derive(Template)]
#[template(path = "job.html")]
struct JobPage {
    frame: Frame,
    job: Arc<Job>,
    groups: Option<Groups>,
    state: JobState,
}

#[derive(Template)]
#[template(path = "job_state.html")]
struct JobState {
    job: Arc<Job>,
    words: Labels,
    planned: Summary,
    step: Step,
}

/// Takes the place of the state of a job that the dashboard does not know.
#[derive(Template)]
#[template(path = "job_lost.html")]
struct LostJob;

/// The texts of a task.
struct Labels {
    verb: &'static str,
    participle: &'static str,
    thing: &'static str,
    effect: &'static str,
    deletes: bool,
}

impl Labels {
    fn of(task: Task) -> Self {
        let (verb, participle) = match task {
            Task::Redrive | Task::Edit => ("Redrive", "redriven"),
            Task::RunNow => ("Run", "made ready"),
            Task::Purge | Task::Delete | Task::Empty | Task::DeleteQueue => ("Delete", "deleted"),
        };
        let (thing, effect) = match task {
            Task::Redrive => (
                "dead letter",
                "They will return to their queue with their attempts reset. Dead letters that arrive from now on are not affected.",
            ),
            Task::Edit => {
                ("dead letter", "It will return to its queue with your changes and with its attempts reset.")
            }
            Task::Purge => (
                "dead letter",
                "Deleted messages cannot be restored. Dead letters that arrive from now on are not affected.",
            ),
            Task::RunNow => {
                ("delayed message", "They will become ready immediately. Their attempt counts do not change.")
            }
            Task::Delete => (
                "waiting message",
                "Deleted messages cannot be restored. Messages that arrive from now on are not affected.",
            ),
            Task::Empty => (
                "message",
                "Deleted messages cannot be restored. The queue and its dead-letter queue are kept.",
            ),
            Task::DeleteQueue => (
                "message",
                "Deleted messages cannot be restored, and publishing to this queue will fail. Its dead-letter queue is kept.",
            ),
        };
        Self { verb, participle, thing, effect, deletes: verb == "Delete" }
    }
}

/// The stage of a job, as its page shows it.
enum Step {
    /// The job waits for its confirmation.
    Question,
    Running(Summary),
    Done(Summary),
    /// The broker has turned a request down. Has the last progress.
    Refused(Summary, String),
    /// The broker may have done more than it has confirmed.
    Interrupted(String),
}

impl JobState {
    fn new(job: &Arc<Job>) -> Self {
        let progress = *job.progress.borrow();
        let step = match &*job.stage() {
            Stage::Planned(_) => Step::Question,
            Stage::Running => Step::Running(progress),
            Stage::Ended(Ok(summary)) => Step::Done(*summary),
            Stage::Ended(Err(error)) if is_refusal(error) => {
                Step::Refused(progress, Chain(error).to_string())
            }
            Stage::Ended(Err(error)) => Step::Interrupted(Chain(error).to_string()),
        };
        Self { job: Arc::clone(job), words: Labels::of(job.task), planned: job.planned, step }
    }

    fn things(&self, count: u64) -> String {
        text::several(count, self.words.thing)
    }

    /// Returns the `done` of a plan or a run. Each dead letter was seen, but a whole queue may only have been counted.
    fn count(&self, summary: &Summary) -> Count {
        if self.job.breakdown.is_some() {
            Count::Exact(summary.done)
        } else {
            summary.counted.with_value(summary.done)
        }
    }

    fn affected(&self, summary: &Summary) -> String {
        text::counted(self.count(summary), self.words.thing)
    }

    /// Returns true if the job would change nothing.
    fn is_useless(&self) -> bool {
        self.count(&self.planned) == Count::Exact(0) && self.job.task != Task::DeleteQueue
    }

    /// Explains a result that differs from the confirmed number.
    fn difference(&self, result: &Summary) -> Option<String> {
        let Count::Exact(planned) = self.count(&self.planned) else { return None };
        let things = self.things(planned.abs_diff(result.done));
        match result.done.cmp(&planned) {
            Ordering::Less => Some(format!(
                "Not processed: {things}. The action was stopped, or another consumer took them first."
            )),
            Ordering::Equal => None,
            Ordering::Greater => Some(format!(
                "That is {things} more than you confirmed, because this broker also deletes those that arrive \
                 after the count."
            )),
        }
    }

    /// Returns the page on which the task was chosen, with its filters.
    fn origin(&self) -> String {
        let selection = &self.job.selection;
        match (selection.letter, selection.list) {
            (Some(_), None) => selection.url("letter"),
            (Some(_), Some(_)) => selection.url("message"),
            (None, _) => selection.list_url(),
        }
    }

    /// Returns the command that the user confirms, such as "Delete 3 dead letters".
    fn order(&self) -> String {
        let things = self.affected(&self.planned);
        match self.job.task {
            Task::RunNow => format!("Run {things} now"),
            Task::DeleteQueue => format!("Delete the queue with {things}"),
            _ => format!("{} {things}", self.words.verb),
        }
    }
}

/// Returns the route that finds the messages of a task, and leads to its confirmation.
pub(super) fn plan(task: Task) -> MethodRouter<Arc<App>> {
    post(move |State(app): State<Arc<App>>, Query(selection): Query<Selection>| async move {
        let is_for_letters = matches!(task, Task::Redrive | Task::Purge);
        // A task that ignored a filter would take more messages than the user has selected.
        let has_unsupported_filter = match task {
            Task::Empty | Task::DeleteQueue => selection.has_filter(),
            _ if is_for_letters => selection.list.is_some() || selection.place.is_some(),
            _ => selection.has_filter_for_letters(),
        };
        if has_unsupported_filter {
            return Err(app.problem(
                StatusCode::BAD_REQUEST,
                "The selection is invalid",
                "This action does not support these filters. Use the buttons on the queue's page.",
            ));
        }
        let status = app.idle_status(&selection).await?;
        add_job(&app, task, status, selection)
            .await
            .map(|job| show(&job))
            .map_err(|error| app.failure(&error))
    })
}

async fn add_job(
    app: &App,
    task: Task,
    status: QueueStatus,
    selection: Selection,
) -> Result<Arc<Job>, Error> {
    let (overview, options) = (&app.overview, &app.overview.options_for(selection.group()));
    // The confirmation shows the filters and the count, so a selection without a filter is no accident.
    let repair = match task {
        Task::Redrive | Task::Edit | Task::Purge => {
            let letters = selection.letters(overview).all();
            return app.jobs.plan_letters(task, status, selection, letters, None).await;
        }
        // The menu of a queue offers this on each of its lists.
        Task::RunNow => selection.waiting(overview).delayed().plan_run_now().await,
        Task::Delete => selection.waiting(overview).all().plan_delete().await,
        Task::Empty => live::Plan::empty_queue(&overview.broker, &selection.name, options).await,
        Task::DeleteQueue => live::Plan::delete_queue(&overview.broker, &selection.name, options).await,
    };
    Ok(app.jobs.add_repair(task, status, selection, repair?))
}

/// Redirects to the page of a job.
pub(super) fn show(job: &Job) -> Response {
    Redirect::to(&job.url("job")).into_response()
}

fn find(app: &App, JobId { id }: &JobId) -> Result<Arc<Job>, Failure> {
    let text = "This action has expired, or the dashboard was restarted. If the action was running, it may be only \
                partly done. Check the queue, and select the messages again.";
    app.jobs.find(id).ok_or_else(|| app.problem(StatusCode::NOT_FOUND, "Action not found", text))
}

pub(super) async fn job(State(app): State<Arc<App>>, Query(id): Query<JobId>) -> Page {
    let job = find(&app, &id)?;
    let groups =
        job.breakdown.as_ref().map(|breakdown| Groups::new(breakdown, None, app.monitor.clock.wall()));
    Ok(render(&JobPage { frame: app.frame(), state: JobState::new(&job), groups, job }))
}

/// Renders the part of the page that refreshes itself. Also succeeds for an unknown job, because after an error the page
/// would go on showing its progress.
pub(super) async fn job_live(State(app): State<Arc<App>>, Query(JobId { id }): Query<JobId>) -> Response {
    app.jobs.find(&id).map_or_else(|| render(&LostJob), |job| render(&JobState::new(&job)))
}

pub(super) async fn run(
    State(app): State<Arc<App>>,
    Query(id): Query<JobId>,
    Form(form): Form<Confirmation>,
) -> Page {
    let job = find(&app, &id)?;
    let rate = (!form.rate.is_empty()).then(|| form.rate.parse()).transpose().map_err(|_| {
        app.problem(
            StatusCode::BAD_REQUEST,
            "The rate is invalid",
            "Enter a whole number, or leave the field empty for no limit.",
        )
    })?;
    app.jobs.run(&job, rate);
    Ok(show(&job))
}

pub(super) async fn stop(State(app): State<Arc<App>>, Query(id): Query<JobId>) -> Page {
    let job = find(&app, &id)?;
    job.stop.cancel();
    Ok(show(&job))
}
