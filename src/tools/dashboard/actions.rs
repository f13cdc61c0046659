//! The pages of a job: its question, its progress and its result.

use std::cmp::Ordering;
use std::sync::Arc;

use askama::Template;
use axum::extract::{Form, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect, Response};
use axum::routing::{MethodRouter, post};
use serde::Deserialize;

use super::jobs::{Job, Stage, Task};
use super::letters::Groups;
use super::page::{Failure, Frame, Page, render};
use super::selection::Selection;
use super::{App, text};
use crate::error::{Chain, Error};
use crate::tools::dead_letters::Summary;
use crate::tools::failure::is_refusal;
use crate::tools::live;
use crate::tools::overview::{Count, QueueStatus};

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
    words: Words,
    planned: Summary,
    step: Step,
}

/// Takes the place of the state of a job that the dashboard does not know.
#[derive(Template)]
#[template(path = "job_lost.html")]
struct LostJob;

/// The texts of a task.
struct Words {
    verb: &'static str,
    participle: &'static str,
    thing: &'static str,
    effect: &'static str,
    deletes: bool,
}

impl Words {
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

enum Step {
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
        Self { job: Arc::clone(job), words: Words::of(job.task), planned: job.planned, step }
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

    fn order(&self) -> String {
        let things = self.affected(&self.planned);
        match self.job.task {
            Task::RunNow => format!("Run {things} now"),
            Task::DeleteQueue => format!("Delete the queue with {things}"),
            _ => format!("{} {things}", self.words.verb),
        }
    }
}

/// Returns the route that finds the messages of a task, and leads to its question.
pub(super) fn plan(task: Task) -> MethodRouter<Arc<App>> {
    post(move |State(app): State<Arc<App>>, Query(selection): Query<Selection>| async move {
        let is_for_letters = matches!(task, Task::Redrive | Task::Purge);
        // A condition that a task would ignore must not select all.
        let is_foreign = match task {
            Task::Empty | Task::DeleteQueue => selection.has_filter(),
            _ if is_for_letters => selection.list.is_some() || selection.place.is_some(),
            _ => selection.has_filter_for_letters(),
        };
        if is_foreign {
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
    // The question shows the filters and the count, so a selection without a filter is no accident.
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

/// Also answers for an unknown job, because after an error the page would go on showing its progress.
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
