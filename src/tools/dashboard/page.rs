//! The parts that all pages share: the counts, rendering, the page for errors, and the static files.

use std::time::{Duration, Instant};

use askama::Template;
use axum::extract::OriginalUri;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Redirect, Response};

use super::App;
use super::selection::{List, Selection};
use crate::broker::backend::{Emptying, RetryPlace};
use crate::error::{Chain, Error, ErrorKind};
use crate::tools::overview::QueueStatus;
use crate::tools::overview::monitor::{Board, Fault, Patience};

/// A page takes each count that is due, and waits only a moment for it.
const PATIENCE: Patience = Patience { pause: Duration::ZERO, wait: Duration::from_millis(500) };

/// The content of the bar at the top of a page, and the buttons that a page may have.
pub(super) struct Frame {
    pub(super) system: &'static str,
    pub(super) location: Option<Box<str>>,
    /// The lists of messages that the broker can show.
    pub(super) lists: &'static [List],
    pub(super) is_read_only: bool,
    pub(super) can_change: bool,
    pub(super) can_empty: bool,
    /// True if delayed messages can only run all at once.
    pub(super) can_run_all: bool,
    /// True if the messages in flight include those that wait for a retry.
    pub(super) has_retries_in_flight: bool,
}

impl App {
    pub(super) fn frame(&self) -> Frame {
        let (broker, facts) = (&self.overview.broker, self.overview.broker.live_facts());
        Frame {
            system: broker.system(),
            location: broker.location().map(Into::into),
            lists: match facts.no_listing {
                Some(_) => &[],
                None if facts.lists_in_flight => &[List::Ready, List::Delayed, List::InFlight],
                None => &[List::Ready, List::Delayed],
            },
            can_run_all: facts.retries == RetryPlace::WaitQueues && broker.has_catalog(),
            has_retries_in_flight: facts.retries == RetryPlace::InFlight,
            is_read_only: self.is_read_only,
            can_change: facts.no_changes.is_none(),
            can_empty: !matches!(facts.emptying, Emptying::Never(_)),
        }
    }

    pub(super) async fn board<T>(&self, read: impl FnOnce(&Board, Instant) -> T) -> T {
        self.monitor.read(PATIENCE, read).await
    }

    /// Like [`board`](Self::board), for a page that has waited for its count already.
    pub(super) async fn last_board<T>(&self, read: impl FnOnce(&Board, Instant) -> T) -> T {
        self.monitor.read(Patience { wait: Duration::ZERO, ..PATIENCE }, read).await
    }

    /// Returns the status of the selected queue. No other queues than those of the overview may be read.
    pub(super) async fn status(&self, selection: &Selection) -> Result<QueueStatus, Failure> {
        if let Some(mistake) = selection.mistake() {
            return Err(self.problem(StatusCode::BAD_REQUEST, "The selection is invalid", mistake));
        }
        let find = |board: &Board, now| {
            board.find(&selection.name, selection.group()).cloned().ok_or(board.fault(now))
        };
        self.board(find).await.map_err(|fault| match fault {
            Some(Fault { title, text }) => self.problem(StatusCode::BAD_GATEWAY, title, text),
            None => self.problem(
                StatusCode::NOT_FOUND,
                "No such queue",
                format!("This dashboard has no queue {:?}.", selection.name),
            ),
        })
    }

    /// Like [`status`](Self::status), for a queue on which no job may be running.
    pub(super) async fn idle_status(&self, selection: &Selection) -> Result<QueueStatus, Failure> {
        let status = self.status(selection).await?;
        if self.jobs.running_on(&status).is_some() {
            let text =
                "An action is running on this queue or its dead letters. Try again when it has finished.";
            return Err(self.problem(StatusCode::CONFLICT, "Another action is in progress", text));
        }
        Ok(status)
    }

    pub(super) fn failure(&self, error: &Error) -> Failure {
        let status = match error.kind() {
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::Unsupported => StatusCode::NOT_IMPLEMENTED,
            _ => StatusCode::BAD_GATEWAY,
        };
        self.problem(status, "The request failed", Chain(error).to_string())
    }

    pub(super) fn problem(
        &self,
        status: StatusCode,
        title: &'static str,
        text: impl Into<String>,
    ) -> Failure {
        Failure { frame: self.frame(), status, title, text: text.into() }
    }
}

/// A page in place of the requested one.
#[derive(Template)]
#[template(path = "failure.html")]
pub(super) struct Failure {
    frame: Frame,
    pub(super) status: StatusCode,
    pub(super) title: &'static str,
    pub(super) text: String,
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.status, render(&self)).into_response()
    }
}

pub(super) type Page = Result<Response, Failure>;

pub(super) fn render(template: &impl Template) -> Response {
    match template.render() {
        Ok(html) => Html(html).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

/// Leads to the first page, with the token in the query. The path of a nested router does not end with a slash.
pub(super) async fn start(OriginalUri(uri): OriginalUri) -> Redirect {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    Redirect::to(&match uri.path().rsplit('/').next().unwrap_or_default() {
        "" => format!("overview{query}"),
        last => format!("./{last}/overview{query}"),
    })
}

pub(super) async fn style() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/css; charset=utf-8")], include_str!("style.css"))
}

pub(super) async fn script() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/javascript; charset=utf-8")], include_str!("script.js"))
}
