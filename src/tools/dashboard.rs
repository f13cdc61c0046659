//! Queues in a browser: live counts, waiting messages, dead letters by cause, and repairs with a confirmation.
//!
//! The command `windlass dashboard` serves it. In your own service, it is a router for axum 0.8:
//!
//! ```no_run
//! # async fn serve(broker: windlass::Broker, token: String) -> Result<(), Box<dyn std::error::Error>> {
//! use windlass::dashboard::Dashboard;
//! use windlass::overview::Overview;
//!
//! let dashboard = Dashboard::new(Overview::new(&broker).queues(["orders", "parcels"])).token(token);
//! let service = axum::Router::new().nest("/queues", dashboard.router()?);
//! axum::serve(tokio::net::TcpListener::bind("0.0.0.0:3000").await?, service).await?;
//! # Ok(())
//! # }
//! ```
//!
//! It shows only the queues of its [`Overview`], and needs no other server. `cargo run --example dashboard --features
//! dashboard` shows it without a broker.
//!
//! # Access
//!
//! The dashboard shows payloads and can delete messages, so it does not start without one of these settings:
//!
//! | setting | a request is accepted if |
//! |---|---|
//! | [`token`](Dashboard::token) | it has the token, as the password of any user or after `Bearer`, or the browser has opened a page with `?token=…` |
//! | [`behind_own_login`](Dashboard::behind_own_login) | your middleware has passed it on |
//!
//! Requests that another site has caused are always refused, except for following a link. The dashboard does not encrypt,
//! so put a proxy with TLS in front of a token.
//!
//! # Load on the broker
//!
//! While a page is open, the dashboard counts the queues every 2 s, or less often if counting would take more than a
//! fifth of the time. Its charts show up to 15 minutes of that time. It reads dead letters only when you open a queue
//! or a dead letter, because reading adds to their attempts on SQS, and can change their order on RabbitMQ.
//!
//! The route `/metrics` has the [gauges](crate::overview::QueueMetrics) of the same counts. It needs the token, too,
//! unless you set [`public_metrics`](Dashboard::public_metrics).

mod access;
mod editor;
mod groups;
mod jobs;
mod letters;
mod marks;
mod message;
mod queues;
mod selection;
mod text;
mod waiting;

use std::fmt;
use std::net::SocketAddr;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{Duration, Instant};

use askama::Template;
use axum::Router;
use axum::extract::{OriginalUri, State};
use axum::http::StatusCode;
use axum::http::header::CONTENT_TYPE;
use axum::response::{Html, IntoResponse, Redirect, Response};
use axum::routing::{get, post};
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use self::access::Access;
use self::jobs::{Jobs, Task};
use self::message::Records;
use self::selection::{List, Selection};
use super::dead_letters::DeadLetters;
use super::overview::monitor::{Fault, Freshness, Monitor, Snapshot};
use super::overview::{Overview, QueueMetrics, QueueStatus};
use crate::broker::backend::{Emptying, RetryPlace};
use crate::clock::within;
#[cfg(feature = "confluent-avro")]
use crate::codec::RecordViewer;
use crate::error::{Chain, Error, ErrorKind, Result};
use crate::message::Message;
use crate::precompiled::Precompiled;

/// The length of the shortest token.
const MIN_TOKEN: usize = 16;

/// The time for which the end of a dashboard waits for its requests and its runs.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

/// A page starts a count whenever the monitor allows one, and waits only a moment for it.
const FRESHNESS: Freshness = Freshness { max_age: Duration::ZERO, timeout: Duration::from_millis(500) };

/// The settings of a dashboard.
#[derive(Clone)]
#[must_use = "this only describes a dashboard; call `serve` or `router`"]
pub struct Dashboard {
    overview: Overview,
    access: Option<Access>,
    has_public_metrics: bool,
    is_read_only: bool,
    records: Records,
}

impl Dashboard {
    /// Describes a dashboard for these queues. It needs a [`token`](Self::token), or your [own login](Self::behind_own_login).
    pub fn new(overview: Overview) -> Self {
        Self {
            overview,
            access: None,
            has_public_metrics: false,
            is_read_only: false,
            records: Records::default(),
        }
    }

    /// Accepts each request that has this token, and no other. A browser asks for it as a password, unless the address
    /// ends with `?token=…`.
    pub fn token(mut self, token: impl Into<String>) -> Self {
        self.access = Some(Access::Token(token.into().into()));
        self
    }

    /// Accepts all clients, because your service checks their login before the router.
    pub fn behind_own_login(mut self) -> Self {
        self.access = Some(Access::Delegated);
        self
    }

    /// Serves `/metrics` without the token. They have the names and the counts of the queues, and no payload. Default: false.
    pub fn public_metrics(mut self, are_public: bool) -> Self {
        self.has_public_metrics = are_public;
        self
    }

    /// Turns off all changes: redrives, purges, edits, and those of waiting messages and of queues. Default: false.
    pub fn read_only(mut self, is_read_only: bool) -> Self {
        self.is_read_only = is_read_only;
        self
    }

    /// Shows bodies and keys as JSON if their schemas are in the registry of `viewer`. Needs the feature `confluent-avro`.
    /// Default: only their schema ids and their bytes.
    #[cfg(feature = "confluent-avro")]
    pub fn record_viewer(mut self, viewer: RecordViewer) -> Self {
        self.records.viewer = Some(viewer);
        self
    }

    /// Returns the routes, which can be nested at any path. Dropping them stops the repairs that run.
    ///
    /// # Errors
    ///
    /// `Invalid` without a token or your own login, and for a token of fewer than 16 bytes.
    pub fn router<S>(self) -> Result<Router<S>> {
        self.build().map(|(router, _)| router)
    }

    /// Serves the dashboard until `stop` completes. Then stops the repairs that run.
    ///
    /// # Errors
    ///
    /// Like [`router`](Self::router). `Invalid` for a listener on another address than loopback without a token.
    pub async fn serve(self, listener: TcpListener, stop: impl Future<Output = ()>) -> Result<()> {
        let token = CancellationToken::new();
        let mut serving = self.serve_boxed(listener, token.clone());
        tokio::select! {
            biased;
            served = &mut serving => return served,
            () = stop => token.cancel(),
        }
        serving.await
    }

    #[inline(never)]
    fn serve_boxed(self, listener: TcpListener, stop: CancellationToken) -> Precompiled<'static, Result<()>> {
        Box::pin(async move {
            let failed = |error| Error::new(ErrorKind::Other, "serve dashboard").with_source(error);
            self.check(listener.local_addr().map_err(failed)?)?;
            let (router, app) = self.build()?;
            let serving = axum::serve(listener, router).with_graceful_shutdown(app.jobs.stopping());
            let mut serving = std::pin::pin!(serving.into_future());
            tokio::select! {
                served = &mut serving => return served.map_err(failed),
                () = stop.cancelled() => {}
            }
            let stopped = async { tokio::join!(app.jobs.stop(), serving).1 };
            within(&*app.overview.broker.clock(), STOP_TIMEOUT, stopped)
                .await
                .unwrap_or(Ok(()))
                .map_err(failed)
        })
    }

    /// Returns the error that [`serve`](Self::serve) would return for a listener on this address.
    ///
    /// # Errors
    ///
    /// Like `serve`.
    pub fn check(&self, address: SocketAddr) -> Result<()> {
        if matches!(self.access, Some(Access::Token(_))) || address.ip().to_canonical().is_loopback() {
            return self.access().map(drop);
        }
        Err(invalid(format!(
            "{address} is reachable from other machines, so authentication is required; set a token, or listen on 127.0.0.1"
        )))
    }

    fn access(&self) -> Result<Access> {
        match &self.access {
            None => Err(invalid(
                "the dashboard has no login, so anyone who reaches it could read and delete messages; set \
                 `Dashboard::token`, or `Dashboard::behind_own_login` if your service checks logins"
                    .into(),
            )),
            Some(Access::Token(token)) if token.len() < MIN_TOKEN => Err(invalid(format!(
                "the dashboard token is too short; use at least {MIN_TOKEN} random characters"
            ))),
            Some(access) => Ok(access.clone()),
        }
    }

    fn build<S>(self) -> Result<(Router<S>, Arc<App>)> {
        let access = self.access()?;
        let Self { overview, has_public_metrics, is_read_only, records, .. } = self;
        let (monitor, jobs) = (Arc::new(Monitor::new(overview.clone())), Jobs::new(overview.broker.clock()));
        let app = Arc::new(App { overview, is_read_only, records, monitor, jobs });
        let guard = axum::middleware::from_fn_with_state((access, is_read_only), access::guard);
        let metrics = if has_public_metrics { get(metrics) } else { get(metrics).route_layer(guard.clone()) };
        // All pages are side by side, so that relative links work behind any prefix.
        let router = Router::new()
            .route("/style.css", get(style))
            .route("/script.js", get(script))
            .route("/overview", get(queues::overview))
            .route("/overview-live", get(queues::overview_live))
            .route("/queue", get(letters::queue))
            .route("/queue-live", get(queues::queue_live))
            .route("/letter", get(letters::letter))
            .route("/messages", get(waiting::list))
            .route("/message", get(waiting::one))
            .route("/edit", get(editor::form))
            .route("/plan-edit", post(editor::plan))
            .route("/plan-redrive", jobs::plan(Task::Redrive))
            .route("/plan-purge", jobs::plan(Task::Purge))
            .route("/plan-run-now", jobs::plan(Task::RunNow))
            .route("/plan-delete", jobs::plan(Task::Delete))
            .route("/plan-empty", jobs::plan(Task::Empty))
            .route("/plan-delete-queue", jobs::plan(Task::DeleteQueue))
            .route("/job", get(jobs::job))
            .route("/job-live", get(jobs::job_live))
            .route("/run", post(jobs::run))
            .route("/stop", post(jobs::stop))
            .route_layer(guard)
            // The guard does not cover the routes after it.
            .route("/metrics", metrics)
            .route("/", get(start));
        Ok((router.with_state(Arc::clone(&app)), app))
    }
}

impl fmt::Debug for Dashboard {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dashboard")
            .field("overview", &self.overview)
            .field("is_read_only", &self.is_read_only)
            .finish_non_exhaustive()
    }
}

fn invalid(text: String) -> Error {
    Error::new(ErrorKind::Invalid, "serve dashboard").with_message(text)
}

/// The state that all requests share. Each page is a child module, with an askama template in `dashboard/templates` that
/// names the fields of its struct.
struct App {
    overview: Overview,
    is_read_only: bool,
    records: Records,
    monitor: Arc<Monitor>,
    jobs: Jobs,
}

impl App {
    fn frame(&self) -> Frame {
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

    /// Passes the latest counts and the time to `read`, after a short wait for new ones.
    async fn snapshot<T>(&self, read: impl FnOnce(&Snapshot, Instant) -> T) -> T {
        self.monitor.read(FRESHNESS, read).await
    }

    /// Like [`snapshot`](Self::snapshot), for a page that has waited for its count already.
    async fn last_snapshot<T>(&self, read: impl FnOnce(&Snapshot, Instant) -> T) -> T {
        self.monitor.read(Freshness { timeout: Duration::ZERO, ..FRESHNESS }, read).await
    }

    /// Returns the status of the selected queue. No other queues than those of the overview may be read.
    async fn status(&self, selection: &Selection) -> Result<QueueStatus, Failure> {
        if let Some(mistake) = selection.mistake() {
            return Err(self.problem(StatusCode::BAD_REQUEST, "The selection is invalid", mistake));
        }
        let find = |snapshot: &Snapshot, now| {
            snapshot.find(&selection.name, selection.group()).cloned().ok_or(snapshot.fault(now))
        };
        self.snapshot(find).await.map_err(|fault| match fault {
            Some(Fault { title, text }) => self.problem(StatusCode::BAD_GATEWAY, title, text),
            None => self.problem(
                StatusCode::NOT_FOUND,
                "No such queue",
                format!("This dashboard has no queue {:?}.", selection.name),
            ),
        })
    }

    /// Like [`status`](Self::status), for a queue on which no job may be running.
    async fn idle_status(&self, selection: &Selection) -> Result<QueueStatus, Failure> {
        let status = self.status(selection).await?;
        if self.jobs.running_on(&status).is_some() {
            let text =
                "An action is running on this queue or its dead letters. Try again when it has finished.";
            return Err(self.problem(StatusCode::CONFLICT, "Another action is in progress", text));
        }
        Ok(status)
    }

    /// Returns the page for an error of the broker.
    fn failure(&self, error: &Error) -> Failure {
        let status = match error.kind() {
            ErrorKind::NotFound => StatusCode::NOT_FOUND,
            ErrorKind::Unsupported => StatusCode::NOT_IMPLEMENTED,
            _ => StatusCode::BAD_GATEWAY,
        };
        self.problem(status, "The request failed", Chain(error).to_string())
    }

    fn problem(&self, status: StatusCode, title: &'static str, text: impl Into<String>) -> Failure {
        Failure { frame: self.frame(), status, title, text: text.into() }
    }

    /// Returns the first selected dead letter.
    async fn dead_letter(&self, selection: &Selection) -> Result<Message, Failure> {
        let read = |letters: DeadLetters| async move {
            let mut first = None;
            let keep = |message| {
                first = Some(message);
                ControlFlow::Break(())
            };
            letters.scan(keep).await.map(|_| first)
        };
        let message = self.read_letters(&self.idle_status(selection).await?, selection, read).await;
        message.map_err(|error| self.failure(&error))?.ok_or_else(|| {
            let text = "It was redriven or deleted, or another consumer is holding it.";
            self.problem(StatusCode::NOT_FOUND, "No such dead letter", text)
        })
    }

    /// Runs `read` on the selected dead letters, while nothing else uses them. It stops when the request ends.
    async fn read_letters<T: Send + 'static, F: Future<Output = Result<T>> + Send + 'static>(
        &self,
        status: &QueueStatus,
        selection: &Selection,
        read: impl FnOnce(DeadLetters) -> F,
    ) -> Result<T> {
        let stop: CancellationToken = self.jobs.stop_signal();
        let work = read(selection.letters(&self.overview).until(stop.clone().cancelled_owned()));
        self.jobs.run_exclusive(status, stop, work).await
    }
}

/// The content of the bar at the top of a page, and the buttons that a page may have.
struct Frame {
    system: &'static str,
    location: Option<Box<str>>,
    /// The lists of messages that the broker can show.
    lists: &'static [List],
    is_read_only: bool,
    can_change: bool,
    can_empty: bool,
    /// True if delayed messages can only run all at once.
    can_run_all: bool,
    /// True if the messages in flight include those that wait for a retry.
    has_retries_in_flight: bool,
}

/// A page in place of the requested one.
#[derive(Template)]
#[template(path = "failure.html")]
struct Failure {
    frame: Frame,
    status: StatusCode,
    title: &'static str,
    text: String,
}

impl IntoResponse for Failure {
    fn into_response(self) -> Response {
        (self.status, render(&self)).into_response()
    }
}

/// The result of a request.
type Page = Result<Response, Failure>;

fn render(template: &impl Template) -> Response {
    match template.render() {
        Ok(html) => Html(html).into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn metrics(State(app): State<Arc<App>>) -> impl IntoResponse {
    ([(CONTENT_TYPE, QueueMetrics::CONTENT_TYPE)], QueueMetrics(Arc::clone(&app.monitor)).render().await)
}

/// Leads to the first page, with the token in the query. The path of a nested router does not end with a slash.
async fn start(OriginalUri(uri): OriginalUri) -> Redirect {
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    Redirect::to(&match uri.path().rsplit('/').next().unwrap_or_default() {
        "" => format!("overview{query}"),
        last => format!("./{last}/overview{query}"),
    })
}

async fn style() -> impl IntoResponse {
    ([(CONTENT_TYPE, "text/css; charset=utf-8")], include_str!("dashboard/style.css"))
}

async fn script() -> impl IntoResponse {
    ([(CONTENT_TYPE, "text/javascript; charset=utf-8")], include_str!("dashboard/script.js"))
}
