//! The form that edits a dead letter for its redrive.

use std::sync::Arc;

use askama::Template;
use axum::extract::{Form, Query, State};
use axum::http::StatusCode;
use axum::response::IntoResponse;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::jobs::Task;
use super::page::{Frame, Page, render};
use super::selection::Selection;
use super::text::{self, Body};
use super::{App, actions};
use crate::codec::charset::readable_body;
use crate::dead_letters::Edit;
use crate::error::{Error, ErrorKind};
use crate::message::Message;
use crate::text::deceptive;

/// The size of the largest body in a form.
const MAX_BYTES: usize = 64 << 10;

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
    error: Option<String>,
}

pub(super) async fn form(State(app): State<Arc<App>>, Query(selection): Query<Selection>) -> Page {
    let message = app.dead_letter(&selection).await?;
    let fields = Fields { body: editable(&message), ..Fields::default() };
    Ok(render(&EditorPage {
        frame: app.frame(),
        selection: selection.all().only(&message),
        fields,
        error: None,
    }))
}

/// Returns the body as a text that a form shows truly, and sends back unchanged.
fn editable(message: &Message) -> Option<String> {
    let body = readable_body(message, MAX_BYTES).ok().filter(|body| body.len() <= MAX_BYTES)?;
    let mut text = String::from_utf8(body.into_owned()).ok()?;
    if serde_json::from_str::<IgnoredAny>(&text).is_err() {
        return (!text.contains('\r') && deceptive(&text).next().is_none()).then_some(text);
    }
    // In JSON, a raw CR is only white space, and all other such characters are in strings.
    text.retain(|character| character != '\r');
    for (index, character) in Vec::from_iter(deceptive(&text)).into_iter().rev() {
        let escaped: String =
            character.encode_utf16(&mut [0; 2]).iter().map(|unit| format!("\\u{unit:04x}")).collect();
        text.replace_range(index..index + character.len_utf8(), &escaped);
    }
    Some(text)
}

/// Asks for a confirmation, or shows the form again with its mistake.
pub(super) async fn plan(
    State(app): State<Arc<App>>,
    Query(selection): Query<Selection>,
    Form(fields): Form<Fields>,
) -> Page {
    // A browser sends each line break as CRLF.
    let fields = Fields { body: fields.body.map(|body| body.replace("\r\n", "\n")), ..fields };
    let status = app.idle_status(&selection).await?;
    let planned = async {
        let letters = selection.letters(&app.overview).limit(1).edit(fields.edit()?);
        let preview = fields.body.as_ref().map(|body| Body::new(body.as_bytes()));
        app.jobs.plan_letters(Task::Edit, status, selection.clone(), letters, preview).await
    };
    match planned.await {
        Ok(job) => Ok(actions::show(&job)),
        Err(error) if error.kind() == ErrorKind::Invalid => {
            let page =
                EditorPage { frame: app.frame(), selection, fields, error: error.message().map(Into::into) };
            Ok((StatusCode::BAD_REQUEST, render(&page)).into_response())
        }
        Err(error) => Err(app.failure(&error)),
    }
}

impl Fields {
    fn edit(&self) -> Result<Edit, Error> {
        let mut edit = self.body.clone().into_iter().fold(Edit::default(), Edit::with_body);
        if !self.remove_header.is_empty() {
            edit = edit.without_header(&self.remove_header);
        }
        match self.set_header.split_once('=') {
            Some((name, value)) if !name.is_empty() => Ok(edit.with_header(name, value)),
            _ if self.set_header.is_empty() => Ok(edit),
            _ => Err(Error::new(ErrorKind::Invalid, "edit")
                .with_message("the header must have the form name=value")),
        }
    }
}
