//! The parts that all pages share: rendering, the page for errors, and the static files.

use askama::Template;
use axum::extract::OriginalUri;
use axum::http::{StatusCode, header};
use axum::response::{Html, IntoResponse, Redirect, Response};

use super::App;
use crate::error::{Chain, Error, ErrorKind};

/// The content of the bar at the top of a page.
pub(super) struct Frame {
    pub(super) system: &'static str,
    pub(super) is_read_only: bool,
}

impl App {
    pub(super) fn frame(&self) -> Frame {
        Frame { system: self.overview.broker.system(), is_read_only: self.is_read_only }
    }

    pub(super) fn failure(&self, error: &Error) -> Failure {
        let status =
            if error.kind() == ErrorKind::NotFound { StatusCode::NOT_FOUND } else { StatusCode::BAD_GATEWAY };
        self.problem(status, "The request has failed", Chain(error).to_string())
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
    status: StatusCode,
    title: &'static str,
    text: String,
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

/// Leads to the first page. The path of a nested router does not end with a slash.
pub(super) async fn start(OriginalUri(uri): OriginalUri) -> Redirect {
    Redirect::to(&match uri.path().rsplit('/').next().unwrap_or_default() {
        "" => "overview".to_owned(),
        last => format!("./{last}/overview"),
    })
}

pub(super) async fn style() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/css; charset=utf-8")], include_str!("style.css"))
}

pub(super) async fn script() -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/javascript; charset=utf-8")], include_str!("script.js"))
}
