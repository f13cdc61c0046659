//! The pages that read dead letters: those of a queue, and a single one. Each request scans the dead-letter queue again.
//!
//! A *job* is an action of the dashboard, such as a redrive (`jobs.rs`). While one runs on a queue, these pages do not read
//! its dead letters. `kind` is the kind of a message, such as `order.created`, except in `Selection::kind`, which selects a
//! group of dead letters with the same cause and error.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use askama::Template;
use axum::extract::{Query, State};

use super::groups::Groups;
use super::message::MessagePage;
use super::queues::Cards;
use super::selection::{ROWS, Selection};
use super::text::{self, ago, number, start};
use super::{App, Frame, Page, jobs, render};
use crate::broker::Broker;
use crate::codec::queue::dead_letter_queue;
use crate::error::text::cut;
use crate::error::{Chain, ErrorKind, Result};
use crate::message::Message;
use crate::source::DeadLetter;
use crate::tools::conditions::{fingerprint, kind_of, time_of_death};
use crate::tools::dead_letters::{DeadLetters, Summary, Tally};
use crate::tools::overview::QueueStatus;

/// The number of dead letters that a page reads, unless the user asks for all.
const SAMPLE: usize = 10_000;

/// The same on RabbitMQ and SQS, which can show a message only by delivering it, and for custom drivers, which may have to.
const DELIVERED_SAMPLE: usize = 1_000;

/// The bytes of an id that count for the order.
const ID_BYTES: usize = 40;

#[derive(Template)]
#[template(path = "queue.html")]
struct QueuePage {
    frame: Frame,
    selection: Selection,
    cards: Cards,
    /// The URL of the action that is running on this queue, if any.
    job: Option<String>,
    /// The queue that has the dead letters, unless it has the usual name.
    place: Option<String>,
    /// A further queue with dead letters, which the page does not read.
    other_place: Option<String>,
    /// The dead letters, or the reason why there are none to show.
    found: Result<Found, String>,
}

/// The result of the scan for one page.
struct Found {
    summary: Summary,
    /// True if a match has a kind.
    has_kinds: bool,
    /// True if a row has a key.
    has_keys: bool,
    has_priorities: bool,
    groups: Groups,
    rows: Vec<Row>,
    /// The positions of the rows among the matches.
    range: String,
    /// The URLs of the previous and the next page.
    previous: Option<String>,
    next: Option<String>,
}

struct Row {
    /// Selects only this dead letter.
    only: Selection,
    id: String,
    key: String,
    priority: Option<u8>,
    kind: String,
    cause: String,
    error: String,
    attempts: String,
    age: String,
}

impl Row {
    fn new(message: &Message, all: &Selection, now: SystemTime) -> Self {
        let letter = DeadLetter::of(message);
        let letter = letter.as_ref();
        Self {
            only: all.only(message),
            id: text::id(message, 60),
            key: start(&message.key().unwrap_or_default(), 60),
            priority: message.priority(),
            kind: start(kind_of(message, letter).unwrap_or_default(), 60),
            cause: start(letter.map_or("unknown cause", |letter| letter.cause.code()), 128),
            error: start(letter.and_then(|letter| letter.cause.detail()).unwrap_or_default(), 160),
            attempts: letter.map_or("–".into(), |letter| letter.attempts.to_string()),
            age: ago(letter.map(|letter| letter.at), now),
        }
    }
}

/// Renders the page of a queue, with its counts and one page of its dead letters.
pub(super) async fn queue(State(app): State<Arc<App>>, Query(mut selection): Query<Selection>) -> Page {
    selection.list = None;
    // An id is looked up among all dead letters, so it clears the group of cause and error that a click has selected.
    selection.kind.take_if(|_| !selection.id.is_empty());
    let status = app.status(&selection).await?;
    let (job, outage) =
        (app.jobs.running_on(&status), app.last_snapshot(|snapshot, now| snapshot.outage(now)).await);
    let found = match (&job, outage) {
        (Some(_), _) => {
            Err("Dead letters cannot be shown while an action is running on this queue.".to_owned())
        }
        (_, Some(_)) => Err("The dead letters cannot be read while the broker is unreachable.".to_owned()),
        _ => find(&app, &status, &selection).await.map_err(|error| match error.kind() {
            ErrorKind::NotFound => describe_missing(&app.overview.broker, &status),
            _ => Chain(&error).to_string(),
        }),
    };
    let cards = app.last_snapshot(|snapshot, now| Cards::of_queue(snapshot, &selection, now)).await;
    Ok(render(&QueuePage {
        frame: app.frame(),
        cards,
        job: job.map(|job| job.url("job")),
        place: status.dead_letter_queue.filter(|name| *name != dead_letter_queue(&selection.name)),
        other_place: status.other_dead_letter_queue,
        selection,
        found,
    }))
}

fn describe_missing(broker: &Broker, status: &QueueStatus) -> String {
    let name = status.dead_letter_queue.clone().unwrap_or_else(|| dead_letter_queue(&status.queue));
    let missing = format!("The dead-letter queue {name} does not exist.");
    if !broker.live_facts().has_dead_letter_exchanges {
        return missing;
    }
    let or_look_up =
        if broker.has_catalog() { "" } else { ", or pass --admin-url to let the dashboard find it" };
    format!(
        "{missing} If a dead-letter exchange sends the dead letters to another queue, name that with \
         --dead-letter-queue (in an embedded dashboard, with Overview::options){or_look_up}."
    )
}

/// Counts the matches and keeps one page of them, in one scan.
async fn find(app: &App, status: &QueueStatus, selection: &Selection) -> Result<Found> {
    let (all, now) = (selection.all(), app.monitor.clock.wall());
    let (mut tally, mut pager) = (Tally::default(), Pager::new(selection));
    let sample = match app.overview.broker.live_facts().no_listing {
        _ if selection.read_all => None,
        Some(_) => Some(DELIVERED_SAMPLE),
        None => Some(SAMPLE),
    };
    let read = |letters: DeadLetters| async move {
        let letters = sample.into_iter().fold(letters, DeadLetters::sample);
        let note = |message| {
            tally.add(&message);
            pager.add(&message, || Row::new(&message, &all, now));
            ControlFlow::Continue(())
        };
        let summary = letters.scan(note).await?;
        Ok((tally.finish(summary), pager.finish()))
    };
    let (breakdown, Paged { rows, range, previous, next }) =
        app.read_letters(status, selection, read).await?;
    Ok(Found {
        summary: breakdown.summary,
        has_kinds: breakdown.groups.iter().any(|group| !group.kinds.is_empty()),
        has_keys: rows.iter().any(|row| !row.key.is_empty()),
        has_priorities: rows.iter().any(|row| row.priority.is_some()),
        groups: Groups::new(&breakdown, Some(selection), now),
        rows,
        range,
        previous,
        next,
    })
}

/// Renders the page of one dead letter, or redirects to the action that is running on its queue.
pub(super) async fn letter(State(app): State<Arc<App>>, Query(selection): Query<Selection>) -> Page {
    if let Some(job) = app.jobs.running_on(&app.status(&selection).await?) {
        return Ok(jobs::show(&job));
    }
    let message = &app.dead_letter(&selection).await?;
    let letter = DeadLetter::of(message);
    let letter = letter.as_ref();
    let facts = [
        ("Kind", kind_of(message, letter).map(Into::into)),
        ("Cause", Some(letter.map_or("unknown cause", |letter| letter.cause.code()).into())),
        ("Last error", letter.and_then(|letter| letter.cause.detail()).map(Into::into)),
        ("Attempts", letter.map(|letter| letter.attempts.to_string())),
        ("Dead-lettered", letter.map(|letter| ago(Some(letter.at), app.monitor.clock.wall()))),
    ];
    Ok(render(&MessagePage::new(&app, &selection.of_list(None), selection.whole, message, facts).await))
}

/// Cuts one page out of the dead letters of a scan, in bounded memory. Does no I/O.
///
/// Each page is a new scan. Between two of them, the queue can change its order, and gain or lose dead letters. So the
/// order depends only on the dead letters themselves, and a page starts at a [`cursor`] instead of at an offset.
struct Pager<T> {
    selection: Selection,
    /// The rows from the selection's cursor on, up to the first one of the next page. The number separates identical dead
    /// letters.
    kept: BTreeMap<(String, u64), T>,
    /// The number of dead letters before that cursor.
    earlier: u64,
    seen: u64,
}

struct Paged<T> {
    pub(super) rows: Vec<T>,
    /// The positions of the rows among all.
    pub(super) range: String,
    pub(super) previous: Option<String>,
    pub(super) next: Option<String>,
}

impl<T> Pager<T> {
    pub(super) fn new(selection: &Selection) -> Self {
        Self { selection: selection.clone(), kept: BTreeMap::new(), earlier: 0, seen: 0 }
    }

    fn add(&mut self, message: &Message, row: impl FnOnce() -> T) {
        let (Selection { from, skip, oldest_first, .. }, cursor) = (&self.selection, cursor(message));
        self.seen += 1;
        // This dead letter comes before the page, in the chosen order.
        if !from.is_empty() && if *oldest_first { cursor < *from } else { cursor > *from } {
            self.earlier += 1;
            return;
        }
        self.kept.insert((cursor, self.seen), row());
        // Keep the skipped rows, one page, and one more row, at which the next page starts.
        if self.kept.len() as u64 > skip.saturating_add(ROWS + 1) {
            if *oldest_first {
                self.kept.pop_last()
            } else {
                self.kept.pop_first()
            };
        }
    }

    fn finish(self) -> Paged<T> {
        let Self { selection, kept, earlier, seen } = self;
        let mut kept = Vec::from_iter(kept.into_iter().map(|((cursor, _), row)| (cursor, row)));
        if !selection.oldest_first {
            kept.reverse();
        }
        let url = |from, skip| Selection { from, skip, ..selection.clone() }.url("queue");
        let has_more = kept.len() as u64 > selection.skip.saturating_add(ROWS);
        let next = kept.pop_if(|_| has_more).map(|(cursor, _)| {
            // Identical dead letters share a cursor, so the next page skips those that this one or an earlier one has shown.
            let shown_duplicates = kept.iter().filter(|(other, _)| *other == cursor).count();
            url(cursor, shown_duplicates as u64)
        });
        let skipped = selection.skip.min(kept.len() as u64);
        let (before, end) = (earlier + skipped, earlier + kept.len() as u64);
        Paged {
            rows: kept.into_iter().skip(skipped as usize).map(|(_, row)| row).collect(),
            range: format!("{} to {} of {}", number(end.min(before + 1)), number(end), number(seen)),
            previous: (before > 0).then(|| url(String::new(), before.saturating_sub(ROWS))),
            next,
        }
    }
}

/// Returns the sort key of a dead letter: by its time, and within that second by its id. A shorter id comes first, as a
/// smaller number does.
fn cursor(message: &Message) -> String {
    let seconds = time_of_death(message)
        .and_then(|at| at.duration_since(UNIX_EPOCH).ok())
        .unwrap_or_default()
        .as_secs();
    let id = cut(message.id(), ID_BYTES);
    format!("{seconds:016x}{:02x}{id}{:016x}", id.len(), fingerprint(message))
}
