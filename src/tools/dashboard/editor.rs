//! The form that edits a dead letter for its redrive. Submitting it plans a job, which the user then confirms.
//! A job is an action of the dashboard: see `jobs.rs`.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::sync::Arc;

use askama::Template;
use axum::extract::{Form, Query, State};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde::Deserialize;

use super::jobs::{self, Preview, Task};
use super::selection::Selection;
use super::text::{self, Body, start};
use super::{App, Failure, Frame, Page, render};
use crate::codec::charset::readable_body;
use crate::error::text::deceptive;
use crate::error::{Error, ErrorKind};
use crate::message::Message;
use crate::tools::dead_letters::Edit;

/// The length of the longest header in a confirmation.
const MAX_HEADER: usize = 1_100;

/// The size of the longest text. The server accepts forms of 2 MiB, in which a line break takes six bytes.
const MAX_DRAFT_BYTES: usize = 256 << 10;

/// The start of a mark such as `⟨U+202E⟩`.
const MARK: &str = "⟨U+";

/// The fields of the form.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Fields {
    /// `None` if a form cannot hold the body.
    body: Option<String>,
    /// `name=value`.
    set_header: String,
    remove_header: String,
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
        // The confirmation warns if the dead letter has expired.
        let letters = selection.letters(&app.overview).limit(1).edit(edit).include_expired();
        app.jobs
            .plan_letters(Task::Edit, status, selection.clone(), letters, Some(preview))
            .await
            .map_err(fail)
    };
    match planned.await {
        Ok(job) => Ok(jobs::show(&job)),
        Err(failure) => {
            let status = failure.status;
            let page =
                EditorPage { frame: app.frame(), selection, fields, obstacle: None, error: Some(failure) };
            Ok((status, render(&page)).into_response())
        }
    }
}

fn invalid(text: &'static str) -> Error {
    Error::new(ErrorKind::Invalid, "edit").with_message(text)
}

/// A body as the text of a form. Turning it back changes only what the user has changed.
///
/// A browser sends each line break as CRLF, and shows or keeps some characters badly. So those become marks such as
/// `⟨U+202E⟩`, and line breaks get back the form that they had.
struct Draft {
    /// Has LF for each line break.
    pub(super) text: String,
    /// True if all lines of the body end with CRLF. Otherwise, each CR is a mark.
    has_crlf: bool,
}

impl Draft {
    /// Returns the draft, or the reason why a form cannot hold the body.
    pub(super) fn of(message: &Message) -> Result<Self, &'static str> {
        const TOO_LARGE: &str = "The body is too large to edit here.";
        let body = readable_body(message, MAX_DRAFT_BYTES)
            .map_err(|_| "The body is too large to edit here, or cannot be decompressed.")?;
        if body.len() > MAX_DRAFT_BYTES {
            return Err(TOO_LARGE);
        }
        let body = str::from_utf8(&body).map_err(|_| "The body is binary, so it cannot be edited here.")?;
        let has_crlf = body.contains('\n') && body.matches("\r\n").count() == body.matches('\n').count();
        let text = with_marks(&if has_crlf { body.replace("\r\n", "\n") } else { body.to_owned() });
        if text.len() > MAX_DRAFT_BYTES { Err(TOO_LARGE) } else { Ok(Self { text, has_crlf }) }
    }

    /// Returns the body for the text that the form has sent, unless that is unchanged.
    fn body_for(&self, sent: &str) -> Option<String> {
        let text = sent.replace("\r\n", "\n");
        (text != self.text)
            .then(|| without_marks(&if self.has_crlf { text.replace('\n', "\r\n") } else { text }))
    }
}

/// Replaces each CR and each deceptive character with a mark. Also marks the first character of anything that looks like
/// a mark.
fn with_marks(body: &str) -> String {
    let (hidden, mut text) =
        (HashSet::<_>::from_iter(deceptive(body).map(|(index, _)| index)), String::new());
    for (index, character) in body.char_indices() {
        if character == '\r' || hidden.contains(&index) || body[index..].starts_with(MARK) {
            let _ = write!(text, "{MARK}{:04X}⟩", u32::from(character)); // writing to a string cannot fail
        } else {
            text.push(character);
        }
    }
    text
}

fn without_marks(text: &str) -> String {
    let mut parts = text.split(MARK);
    let mut body = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let decoded = part
            .split_once('⟩')
            .and_then(|(code, rest)| Some((char::from_u32(u32::from_str_radix(code, 16).ok()?)?, rest)));
        match decoded {
            Some((character, rest)) => {
                body.push(character);
                body += rest;
            }
            None => body.extend([MARK, part]),
        }
    }
    body
}
