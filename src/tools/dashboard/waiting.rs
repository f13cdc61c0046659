//! The pages that read the messages of a queue: those that are ready, delayed or in flight, and a single one.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::SystemTime;

use askama::Template;
use axum::extract::{Query, State};
use axum::http::StatusCode;

use super::message::MessagePage;
use super::queues::Cards;
use super::selection::{List, ROWS, Selection};
use super::text::{self, number, start};
use super::{App, Frame, Page, render};
use crate::codec::SchemaId;
use crate::codec::charset::readable_body;
use crate::error::text::age;
use crate::error::{Chain, ErrorKind, Result};
use crate::message::Message;
use crate::tools::live::WaitingMessage;

/// The size of the messages at which a page ends early, so that it loads in time.
const MAX_BYTES: usize = 16 << 20;

#[derive(Template)]
#[template(path = "waiting.html")]
struct WaitingPage {
    frame: Frame,
    selection: Selection,
    cards: Cards,
    /// The messages, or the reason why there are none to show.
    found: Result<Found, String>,
}

impl WaitingPage {
    fn time_label(&self) -> &'static str {
        match self.selection.list {
            Some(List::Delayed) => "Due",
            Some(List::InFlight) => "In flight for",
            _ => "Ready",
        }
    }

    fn attempt_label(&self) -> &'static str {
        if self.selection.is_in_flight() { "Attempt" } else { "Next attempt" }
    }
}

/// The messages of one page. Each flag is true if a row has a value for that optional column.
struct Found {
    rows: Vec<Row>,
    has_keys: bool,
    has_priorities: bool,
    has_errors: bool,
    caveats: Vec<String>,
    range: String,
    previous: Option<String>,
    next: Option<String>,
}

struct Row {
    url: String,
    id: String,
    key: String,
    priority: Option<u8>,
    kind: String,
    body: String,
    error: String,
    attempt: u32,
    due: String,
}

pub(super) async fn list(State(app): State<Arc<App>>, Query(mut selection): Query<Selection>) -> Page {
    selection.list = selection.list.or(Some(List::Ready));
    app.status(&selection).await?;
    let found = match app.last_snapshot(|snapshot, now| snapshot.outage(now)).await {
        Some(_) => Err("The messages cannot be read while the broker is unreachable.".to_owned()),
        None => find(&app, &selection).await.map_err(|error| match (error.kind(), error.message()) {
            (ErrorKind::Unsupported, Some(reason)) => format!("The messages cannot be listed: {reason}."),
            _ => Chain(&error).to_string(),
        }),
    };
    let cards = app.last_snapshot(|snapshot, now| Cards::of_queue(snapshot, &selection, now)).await;
    Ok(render(&WaitingPage { frame: app.frame(), selection, cards, found }))
}

/// Reads one page, and one more match, which shows that there is a next page.
async fn find(app: &App, selection: &Selection) -> Result<Found> {
    let (all, skip, now) = (selection.all(), selection.skip, app.monitor.clock.wall());
    let (mut rows, mut position, mut bytes, mut has_more) = (Vec::new(), 0, 0, false);
    let note = |waiting: WaitingMessage| {
        has_more = rows.len() as u64 == ROWS || bytes > MAX_BYTES;
        if has_more {
            return ControlFlow::Break(());
        }
        if position >= skip {
            bytes += waiting.message.size();
            rows.push(Row::new(&waiting, &all, now));
        }
        position += 1;
        ControlFlow::Continue(())
    };
    let limit = skip.saturating_add(ROWS + 1).try_into().unwrap_or(usize::MAX);
    selection.waiting(&app.overview).limit(limit).scan(note).await?;
    let page = |skip| Selection { skip, ..selection.clone() }.list_url();
    Ok(Found {
        caveats: selection.waiting(&app.overview).caveats().await?,
        has_keys: rows.iter().any(|row| !row.key.is_empty()),
        has_priorities: rows.iter().any(|row| row.priority.is_some()),
        has_errors: rows.iter().any(|row| !row.error.is_empty()),
        range: format!("{} to {}", number(skip.saturating_add(1)), number(position)),
        previous: (skip > 0).then(|| page(skip.min(position).saturating_sub(ROWS))),
        next: has_more.then(|| page(position)),
        rows,
    })
}

pub(super) async fn one(State(app): State<Arc<App>>, Query(mut selection): Query<Selection>) -> Page {
    app.status(&selection).await?;
    // Its delay may have ended since it was listed.
    selection.list.take_if(|list| *list != List::InFlight);
    let found =
        selection.waiting(&app.overview).limit(1).list().await.map_err(|error| app.failure(&error))?;
    let waiting @ WaitingMessage { message, is_delayed, last_error, place, .. } =
        found.first().ok_or_else(|| {
            app.problem(
                StatusCode::NOT_FOUND,
                "No such message",
                "A consumer has received or settled it, its delay has ended, or it was deleted.",
            )
        })?;
    let facts = [
        ("Kind", message.kind().map(Into::into)),
        ("Last error", last_error.clone()),
        (
            if selection.is_in_flight() { "Attempt" } else { "Next attempt" },
            Some(message.attempt().to_string()),
        ),
        ("In flight for", selection.is_in_flight().then(|| held_for(waiting, app.monitor.clock.wall()))),
        (if *is_delayed { "Due" } else { "Ready" }, Some(due(waiting, app.monitor.clock.wall()))),
    ];
    let all =
        selection.of_list(selection.list.or(Some(if *is_delayed { List::Delayed } else { List::Ready })));
    let only = Selection { place: Some(*place), ..all };
    Ok(render(&MessagePage::new(&app, &only, selection.whole, message, facts).await))
}

fn due(WaitingMessage { due_at, is_delayed, .. }: &WaitingMessage, now: SystemTime) -> String {
    match due_at {
        Some(time) if *is_delayed => format!("in {}", age(time.duration_since(now).unwrap_or_default())),
        time => text::ago(*time, now),
    }
}

/// Returns the time for which a message has been in flight. Most brokers do not record the fetch, but it cannot be
/// earlier than the due time.
fn held_for(waiting: &WaitingMessage, now: SystemTime) -> String {
    match (waiting.fetched_at, waiting.due_at) {
        (Some(time), _) => age(now.duration_since(time).unwrap_or_default()),
        (None, Some(time)) => format!("at most {}", age(now.duration_since(time).unwrap_or_default())),
        (None, None) => "unknown".into(),
    }
}

/// Returns the start of the body on one line.
fn preview(message: &Message) -> String {
    let Ok(body) = readable_body(message, 256 << 10) else { return "(compressed)".into() };
    if let Some(id) = SchemaId::of(message) {
        return format!("(schema {id}, {} bytes)", number(body.len() as u64));
    }
    let shown = &body[..body.len().min(400)];
    match str::from_utf8(shown) {
        Err(error) if error.error_len().is_some() => format!("(binary, {} bytes)", number(body.len() as u64)),
        _ => start(&String::from_utf8_lossy(shown), 90),
    }
}

impl Row {
    fn new(
        waiting @ WaitingMessage { message, last_error, place, .. }: &WaitingMessage,
        all: &Selection,
        now: SystemTime,
    ) -> Self {
        Self {
            url: Selection { place: Some(*place), ..all.only(message) }.url("message"),
            id: text::id(message, 60),
            key: start(&message.key().unwrap_or_default(), 60),
            priority: message.priority(),
            kind: start(message.kind().unwrap_or_default(), 60),
            body: preview(message),
            error: start(last_error.as_deref().unwrap_or_default(), 160),
            attempt: message.attempt(),
            due: if all.is_in_flight() { held_for(waiting, now) } else { due(waiting, now) },
        }
    }
}
