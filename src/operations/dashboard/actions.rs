//! The pages of a redrive or a purge: its question, its progress and its result.

use std::sync::Arc;

use askama::Template;
use axum::extract::{Form, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Redirect};
use serde::Deserialize;

use super::App;
use super::jobs::{Job, Stage};
use super::letters::Groups;
use super::page::{Failure, Frame, Page, render};
use super::selection::Selection;
use super::text;
use crate::dead_letters::{Action, Summary};
use crate::error::Chain;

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
    groups: Groups,
    state: JobState,
}

#[derive(Template)]
#[template(path = "job_state.html")]
struct JobState {
    job: Arc<Job>,
    is_purge: bool,
    planned: Summary,
    step: Step,
}

enum Step {
    Question,
    Running(Summary),
    Done(Summary),
    /// Has the last progress.
    Failed(Summary, String),
}

impl JobState {
    fn new(job: &Arc<Job>) -> Self {
        let progress = *job.progress.borrow();
        let step = match &*job.stage() {
            Stage::Planned(_) => Step::Question,
            Stage::Running => Step::Running(progress),
            Stage::Ended(Ok(summary)) => Step::Done(*summary),
            Stage::Ended(Err(error)) => Step::Failed(progress, Chain(error).to_string()),
        };
        Self {
            job: Arc::clone(job),
            is_purge: job.action == Action::Delete,
            planned: job.breakdown.summary,
            step,
        }
    }

    fn verb(&self) -> &'static str {
        if self.is_purge { "Delete" } else { "Redrive" }
    }

    fn participle(&self) -> &'static str {
        if self.is_purge { "deleted" } else { "redriven" }
    }
}

pub(super) async fn plan_redrive(State(app): State<Arc<App>>, Query(selection): Query<Selection>) -> Page {
    plan(&app, Action::Redrive, selection).await
}

pub(super) async fn plan_purge(State(app): State<Arc<App>>, Query(selection): Query<Selection>) -> Page {
    plan(&app, Action::Delete, selection).await
}

async fn plan(app: &App, action: Action, selection: Selection) -> Page {
    let (status, letters) = (app.status(&selection).await?, selection.letters(&app.overview));
    if app.jobs.running_on(&status).is_some() {
        let text = "A redrive or a purge is using these dead letters. Try again when it has ended.";
        return Err(app.problem(StatusCode::CONFLICT, "Another run is in progress", text));
    }
    let job = app.jobs.plan(action, status, selection, letters).await.map_err(|error| app.failure(&error))?;
    Ok(Redirect::to(&job.url("job")).into_response())
}

fn find(app: &App, JobId { id }: &JobId) -> Result<Arc<Job>, Failure> {
    let text =
        "It was not confirmed in time, or the dashboard has forgotten it. Select the dead letters again.";
    app.jobs.find(id).ok_or_else(|| app.problem(StatusCode::NOT_FOUND, "No such redrive or purge", text))
}

pub(super) async fn job(State(app): State<Arc<App>>, Query(id): Query<JobId>) -> Page {
    let job = find(&app, &id)?;
    let groups = Groups::new(&job.breakdown, None, app.monitor.clock.wall());
    Ok(render(&JobPage { frame: app.frame(), state: JobState::new(&job), groups, job }))
}

pub(super) async fn job_live(State(app): State<Arc<App>>, Query(id): Query<JobId>) -> Page {
    Ok(render(&JobState::new(&find(&app, &id)?)))
}

pub(super) async fn run(
    State(app): State<Arc<App>>,
    Query(id): Query<JobId>,
    Form(form): Form<Confirmation>,
) -> Page {
    let job = find(&app, &id)?;
    let rate = (!form.rate.is_empty()).then(|| form.rate.parse()).transpose().map_err(|_| {
        app.problem(StatusCode::BAD_REQUEST, "The rate is invalid", "Enter a whole number, or nothing.")
    })?;
    app.jobs.run(&job, rate);
    Ok(Redirect::to(&job.url("job")).into_response())
}

pub(super) async fn stop(State(app): State<Arc<App>>, Query(id): Query<JobId>) -> Page {
    let job = find(&app, &id)?;
    job.stop.cancel();
    Ok(Redirect::to(&job.url("job")).into_response())
}
