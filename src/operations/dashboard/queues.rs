//! The live counts: of all queues, and of one.

use std::sync::Arc;
use std::time::Instant;

use askama::Template;
use axum::extract::{Query, State};
use axum::response::Response;

use super::App;
use super::chart::Chart;
use super::page::{Frame, render};
use super::selection::{List, Selection};
use super::text::{self, age, number};
use crate::error::{Chain, Escaped};
use crate::overview::monitor::Board;
use crate::overview::{Counts, History, QueueStatus, StuckReason};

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
    /// The title and the text of the warning for a queue that does not move.
    stuck: Option<(&'static str, &'static str)>,
    remark: Option<String>,
    max_per_key: Option<usize>,
    /// Each with its number of messages.
    busiest_keys: Vec<(String, String)>,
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
    /// Each with the URL of its list, if it has one.
    cells: Vec<(Cell, Option<String>)>,
    stuck: Option<StuckReason>,
    trend: Option<String>,
    remark: Option<String>,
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
    stuck: u64,
}

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage {
    frame: Frame,
    queues: Queues,
}

pub(super) async fn overview(State(app): State<Arc<App>>) -> Response {
    let queues = app.board(|board, now| Queues::new(&app, board, now)).await;
    render(&OverviewPage { frame: app.frame(), queues })
}

pub(super) async fn overview_live(State(app): State<Arc<App>>) -> Response {
    render(&app.board(|board, now| Queues::new(&app, board, now)).await)
}

pub(super) async fn queue_live(State(app): State<Arc<App>>, Query(selection): Query<Selection>) -> Response {
    render(&app.board(|board, now| Cards::of_queue(board, &selection, now)).await)
}

impl Queues {
    fn new(app: &App, board: &Board, now: Instant) -> Self {
        let (outage, can_list) = (board.outage(now), app.overview.broker.live_facts().no_listing.is_none());
        let row = |status: &QueueStatus| {
            let counts = status.counts.as_ref().ok().filter(|_| outage.is_none());
            let selection = Selection::of(&status.queue, status.group.as_deref());
            let lists = [Some(Some(List::Ready)), Some(Some(List::Delayed)), None, Some(None)];
            let with_url = |(cell, list): (Cell, Option<_>)| {
                let url = list.filter(|list: &Option<_>| !cell.is_faint && (can_list || list.is_none()));
                (cell, url.map(|list| selection.of_list(list).list_url()))
            };
            Row {
                cells: cells(counts).into_iter().zip(lists).map(with_url).collect(),
                selection,
                stuck: counts.and(status.stuck),
                trend: counts.and(status.trend).and_then(text::trend),
                remark: counts.and(status.remark()),
                oldest: counts
                    .map_or(UNKNOWN.into(), |counts| counts.oldest_unfinished.map_or(UNREPORTED.into(), age)),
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
        let mut rows: Vec<_> = board.queues.iter().map(row).collect();
        rows.sort_by_key(|row| row.stuck.is_none());
        let stuck = rows.iter().filter(|row| row.stuck.is_some()).count() as u64;
        let uncounted = rows.iter().filter(|row| row.error.is_some()).count();
        Self { rows, uncounted, stuck, cards: Cards::new(board, &board.totals, outage, now) }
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
        let mut cards = Self::new(board, board.history(status), board.outage(now).or(error), now);
        if let (Ok(counts), None) = (&status.counts, &cards.outage) {
            cards.stuck = status.stuck.map(|stuck| match stuck {
                StuckReason::NoConsumer => (
                    "Nothing consumes this queue",
                    "Check that its service runs, and uses this queue and group.",
                ),
                _ => (
                    "This queue has not moved for a minute",
                    "Its consumers may be paused, or hang. Their logs have the reason.",
                ),
            });
            cards.remark = status.remark();
            cards.max_per_key = status.max_per_key;
            cards.busiest_keys = status
                .busiest_keys
                .iter()
                .map(|(key, count)| (Escaped(key).to_string(), number(*count)))
                .collect();
            let trend = status.trend.and_then(text::trend).map(|trend| format!("The backlog {trend}."));
            let consumers = counts.has_consumers.filter(|_| cards.stuck.is_none());
            let consumers = consumers.map(|has| {
                if has { "The queue has a consumer." } else { "The queue has no consumer." }.into()
            });
            cards.note = Vec::from_iter(trend.into_iter().chain(consumers).chain([cards.note])).join(" ");
        }
        cards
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
            .and_then(|counts| counts.oldest_unfinished)
            .map(|oldest| format!("The oldest unfinished message has waited for {}.", age(oldest)));
        let note = Vec::from_iter(oldest.into_iter().chain(counted)).join(" ");
        Self {
            outage,
            stuck: None,
            remark: None,
            max_per_key: None,
            busiest_keys: Vec::new(),
            note,
            cards: cells(counts.as_ref()).into_iter().zip(NUMBERS).map(card).collect(),
        }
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
