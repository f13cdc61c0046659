//! The form that edits a dead letter for its redrive.

use std::sync::Arc;

use askama::Template;
use axum::extract::{Form, Query, State};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde::Deserialize;

use super::draft::Draft;
use super::jobs::Task;
use super::page::{Failure, Frame, Page, render};
use super::selection::Selection;
use super::text::{self, Body, start};
use super::{App, actions};
use crate::error::{Error, ErrorKind};
use crate::message::Message;
use crate::tools::dead_letters::Edit;

/// The length of the longest header in a confirmation.
const MAX_HEADER: usize = 1_100;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Fields {
    /// `None` if a form cannot hold the body.
    body: Option<String>,
    /// `name=value`.
    set_header: String,
    remove_header: String,
}

#[derive(Template)]
#[template(path = "editor.html")]
struct EditorPage {
    frame: Frame,
    selection: Selection,
    fields: Fields,
    /// The reason why the form has no body.
    obstacle: Option<&'static str>,
    error: Option<Failure>,
}

/// The changes of an edit, for its confirmation.
#[derive(Template)]
#[template(path = "preview.html")]
pub(super) struct Preview {
    /// The name of each header, and its value before and after.
    headers: Vec<(String, [Option<String>; 2])>,
    /// `None` if the body stays as it is.
    body: Option<Body>,
}

pub(super) async fn form(State(app): State<Arc<App>>, Query(selection): Query<Selection>) -> Page {
    let message = app.dead_letter(&selection).await?;
    let draft = Draft::of(&message);
    Ok(render(&EditorPage {
        frame: app.frame(),
        selection: selection.all().only(&message),
        obstacle: draft.as_ref().err().copied(),
        fields: Fields { body: draft.ok().map(|draft| draft.text), ..Fields::default() },
        error: None,
    }))
}

/// Asks for a confirmation, or shows the form again with the reason, so that no typed text is lost.
pub(super) async fn plan(
    State(app): State<Arc<App>>,
    Query(selection): Query<Selection>,
    Form(fields): Form<Fields>,
) -> Page {
    let fail = |error: Error| match (error.kind(), error.message()) {
        (ErrorKind::Invalid, Some(text)) => app.problem(StatusCode::BAD_REQUEST, "The edit is invalid", text),
        _ => app.failure(&error),
    };
    let planned = async {
        let status = app.idle_status(&selection).await?;
        let (edit, preview) = fields.edit(&app.dead_letter(&selection).await?).map_err(fail)?;
        // The question warns if the dead letter has expired.
        let letters = selection.letters(&app.overview).limit(1).edit(edit).include_expired();
        app.jobs
            .plan_letters(Task::Edit, status, selection.clone(), letters, Some(preview))
            .await
            .map_err(fail)
    };
    match planned.await {
        Ok(job) => Ok(actions::show(&job)),
        Err(failure) => {
            let status = failure.status;
            let page =
                EditorPage { frame: app.frame(), selection, fields, obstacle: None, error: Some(failure) };
            Ok((status, render(&page)).into_response())
        }
    }
}

impl Fields {
    fn edit(&self, message: &Message) -> Result<(Edit, Preview), Error> {
        let body = match (&self.body, Draft::of(message)) {
            (None, _) => None,
            (Some(sent), Ok(draft)) => draft.body_for(sent),
            (Some(_), Err(obstacle)) => return Err(invalid(obstacle)),
        };
        let mut preview =
            Preview { headers: Vec::new(), body: body.as_ref().map(|body| Body::whole(body.as_bytes())) };
        let mut edit = body.into_iter().fold(Edit::default(), Edit::with_body);
        for (name, value) in self.headers(message)? {
            let values = [message.headers().get(name).map(text::header), value.map(String::from)];
            preview
                .headers
                .push((start(name, MAX_HEADER), values.map(|value| Some(start(&value?, MAX_HEADER)))));
            edit = match value {
                Some(value) => edit.with_header(name, value),
                None => edit.without_header(name),
            };
        }
        Ok((edit, preview))
    }

    /// Returns the headers to change, with `None` for a removal. Spaces around a name or a value are no part of it.
    fn headers(&self, message: &Message) -> Result<Vec<(&str, Option<&str>)>, Error> {
        let mut headers = Vec::new();
        let names = [&*self.remove_header, self.remove_header.trim()];
        match names.into_iter().find(|name| !name.is_empty() && message.headers().get(name).is_some()) {
            Some(name) => headers.push((name, None)),
            None if self.remove_header.trim().is_empty() => {}
            None => return Err(invalid("The message does not have the header that you want to remove.")),
        }
        match self.set_header.split_once('=').map(|(name, value)| (name.trim(), value.trim())) {
            Some((name, value)) if !name.is_empty() => headers.push((name, Some(value))),
            _ if self.set_header.trim().is_empty() => {}
            _ => return Err(invalid("The header must have the form name=value.")),
        }
        Ok(headers)
    }
}

fn invalid(text: &'static str) -> Error {
    Error::new(ErrorKind::Invalid, "edit").with_message(text)
}
