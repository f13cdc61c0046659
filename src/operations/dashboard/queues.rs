//! The live counts: of all queues, and of one.

use std::sync::Arc;
use std::time::Instant;

use askama::Template;
use axum::extract::{Query, State};
use axum::response::Response;

use super::App;
use super::chart::Chart;
use super::monitor::{Board, History};
use super::page::{Frame, render};
use super::selection::Selection;
use super::text::{age, number};
use crate::error::Chain;
use crate::overview::{Counts, QueueStatus};

type Number = fn(&Counts) -> Option<u64>;

/// The label, the style and the source of each number.
const NUMBERS: [(&str, &str, Number); 4] = [
    ("Ready", "ready", |counts| Some(counts.ready)),
    ("Delayed", "delayed", |counts| counts.delayed),
    ("In flight", "in-flight", |counts| counts.in_flight),
    ("Dead letters", "dead", |counts| counts.dead_letters),
];

/// Stands for a number that the broker does not report, and for one that could not be read.
const UNREPORTED: &str = "–";
const UNKNOWN: &str = "?";

/// The numbers of one history, with their charts.
#[derive(Template)]
#[template(path = "cards.html")]
pub(super) struct Cards {
    outage: Option<String>,
    note: String,
    cards: Vec<Card>,
}

struct Card {
    cell: Cell,
    chart: Chart,
    caption: String,
}

struct Cell {
    label: &'static str,
    style: &'static str,
    value: String,
    /// True for 0, and without a number.
    is_faint: bool,
}

struct Row {
    selection: Selection,
    cells: [Cell; 4],
    oldest: String,
    chart: Chart,
    error: Option<String>,
    /// The URL of the redrive or the purge that runs.
    job: Option<String>,
}

#[derive(Template)]
#[template(path = "queues.html")]
struct Queues {
    cards: Cards,
    rows: Vec<Row>,
    uncounted: usize,
}

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage {
    frame: Frame,
    queues: Queues,
}

pub(super) async fn overview(State(app): State<Arc<App>>) -> Response {
    let queues = app.monitor.read(|board, now| Queues::new(&app, board, now)).await;
    render(&OverviewPage { frame: app.frame(), queues })
}

pub(super) async fn overview_live(State(app): State<Arc<App>>) -> Response {
    render(&app.monitor.read(|board, now| Queues::new(&app, board, now)).await)
}

pub(super) async fn queue_live(State(app): State<Arc<App>>, Query(selection): Query<Selection>) -> Response {
    render(&app.monitor.read(|board, now| Cards::of_queue(board, &selection, now)).await)
}

impl Queues {
    fn new(app: &App, board: &Board, now: Instant) -> Self {
        let outage = board.outage(now);
        let row = |status: &QueueStatus| {
            let counts = status.counts.as_ref().ok().filter(|_| outage.is_none());
            Row {
                selection: Selection::of(&status.queue, status.group.as_deref()),
                cells: cells(counts),
                oldest: counts.map_or(UNKNOWN.into(), |counts| counts.oldest.map_or(UNREPORTED.into(), age)),
                chart: Chart::new(board.history(status), NUMBERS[0].2, now),
                error: status
                    .counts
                    .as_ref()
                    .err()
                    .filter(|_| outage.is_none())
                    .map(|error| Chain(error).to_string()),
                job: app.jobs.running_on(status).map(|job| job.url("job")),
            }
        };
        let rows: Vec<_> = board.queues.iter().map(row).collect();
        let uncounted = rows.iter().filter(|row| row.error.is_some()).count();
        Self { rows, uncounted, cards: Cards::new(board, &board.totals, outage, now) }
    }
}

impl Cards {
    pub(super) fn of_queue(board: &Board, selection: &Selection, now: Instant) -> Self {
        let Some(status) = board.find(&selection.name, selection.group()) else {
            return Self::new(
                board,
                &History::new(),
                board.outage(now).or(Some("The queue no longer exists.".into())),
                now,
            );
        };
        let error = status.counts.as_ref().err().map(|error| Chain(error).to_string());
        Self::new(board, board.history(status), board.outage(now).or(error), now)
    }

    fn new(board: &Board, history: &History, outage: Option<String>, now: Instant) -> Self {
        let none = board.queues.is_empty().then(Counts::default);
        let counts = history.back().and_then(|(_, counts)| *counts).or(none).filter(|_| outage.is_none());
        let card = |(cell, (.., number)): (Cell, (_, _, Number))| {
            let chart = Chart::new(history, number, now);
            let caption = match &*cell.value {
                UNREPORTED => "not reported".into(),
                _ => format!("peak {} in {}", self::number(chart.peak), age(chart.span)),
            };
            Card { cell, chart, caption }
        };
        let counted = board.counted_at.map(|time| now - time).filter(|elapsed| elapsed.as_secs() >= 5);
        let counted = counted.map(|elapsed| format!("Last counted {} ago.", age(elapsed)));
        let oldest = counts
            .and_then(|counts| counts.oldest)
            .map(|oldest| format!("The oldest ready message has waited for {}.", age(oldest)));
        let note = Vec::from_iter(oldest.into_iter().chain(counted)).join(" ");
        Self { outage, note, cards: cells(counts.as_ref()).into_iter().zip(NUMBERS).map(card).collect() }
    }
}

fn cells(counts: Option<&Counts>) -> [Cell; 4] {
    NUMBERS.map(|(label, style, read)| Cell {
        label,
        style,
        value: counts.map_or(UNKNOWN.into(), |counts| read(counts).map_or(UNREPORTED.into(), number)),
        is_faint: counts.and_then(read).is_none_or(|count| count == 0),
    })
}
