//! The live counts of all queues and of one, with their charts and warnings. The script of a page polls the `…_live`
//! routes to refresh them.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use askama::Template;
use axum::extract::{Query, State};
use axum::response::Response;

use super::selection::{List, Selection};
use super::text::{self, number};
use super::{App, Frame, render};
use crate::error::text::age;
use crate::error::{Chain, Escaped};
use crate::tools::overview::monitor::{Fault, Snapshot};
use crate::tools::overview::{Count, Counts, Flow, HISTORY, History, QueueStatus, StuckReason, Verdict};

/// The label, the CSS class and the getter of each number. `Queues::new` relies on their order.
const NUMBERS: [(&str, &str, Number); 4] = [
    ("Ready", "ready", Counts::ready),
    ("Delayed", "delayed", Counts::delayed),
    ("In flight", "in-flight", Counts::in_flight),
    ("Dead letters", "dead", Counts::dead_letters),
];

const UNKNOWN: &str = "?";

/// The time that a chart shows at least.
const SHORTEST_SPAN: Duration = Duration::from_secs(30);

/// A line is broken if no page has asked for counts for this time.
const LONGEST_GAP: Duration = Duration::from_secs(90);

const MAX_POINTS: usize = 120;

type Number = fn(&Counts) -> Count;

/// The numbers of one history, with their charts.
#[derive(Template)]
#[template(path = "cards.html")]
pub(super) struct Cards {
    fault: Option<Fault>,
    /// The title and the text of the warning for a queue that needs attention.
    warning: Option<(String, &'static str)>,
    remark: Option<String>,
    /// The queues whose verdict is not known yet.
    measuring: Option<String>,
    max_per_key: Option<usize>,
    /// Each with its number of messages, and the URL that lists them.
    busiest_keys: Vec<(String, String, Option<String>)>,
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

/// One queue in the overview.
struct Row {
    selection: Selection,
    /// Each with the URL of its list, if it has one.
    cells: Vec<(Cell, Option<String>)>,
    verdict: Verdict,
    is_measuring: bool,
    /// True if it has unfinished messages.
    is_busy: bool,
    /// Each with its label.
    rates: [(&'static str, String); 2],
    trend: Option<String>,
    remark: Option<String>,
    oldest: String,
    chart: Chart,
    error: Option<String>,
    /// The URL of the action that is running on this queue, such as a redrive.
    job: Option<String>,
}

/// The part of the overview that refreshes itself.
#[derive(Template)]
#[template(path = "queues.html")]
struct Queues {
    cards: Cards,
    rows: Vec<Row>,
    uncounted: usize,
    warnings: u64,
}

#[derive(Template)]
#[template(path = "overview.html")]
struct OverviewPage {
    frame: Frame,
    queues: Queues,
}

pub(super) async fn overview(State(app): State<Arc<App>>) -> Response {
    let queues = app.snapshot(|snapshot, now| Queues::new(&app, snapshot, now)).await;
    render(&OverviewPage { frame: app.frame(), queues })
}

pub(super) async fn overview_live(State(app): State<Arc<App>>) -> Response {
    render(&app.snapshot(|snapshot, now| Queues::new(&app, snapshot, now)).await)
}

pub(super) async fn queue_live(State(app): State<Arc<App>>, Query(selection): Query<Selection>) -> Response {
    render(&app.snapshot(|snapshot, now| Cards::of_queue(snapshot, &selection, now)).await)
}

impl Queues {
    fn new(app: &App, snapshot: &Snapshot, now: Instant) -> Self {
        let fault = snapshot.fault(now);
        let listable = app.frame().lists;
        let row = |status: &QueueStatus| {
            let counts = status.counts.as_ref().ok().filter(|_| fault.is_none());
            let selection = Selection::of(&status.queue, status.group.as_deref());
            let lists = [Some(List::Ready), Some(List::Delayed), Some(List::InFlight), None];
            let with_url = |(cell, list): (Cell, Option<List>)| {
                let has_list = !cell.is_faint && list.is_none_or(|list| listable.contains(&list));
                (cell, has_list.then(|| selection.of_list(list).list_url()))
            };
            Row {
                cells: cells(counts).into_iter().zip(lists).map(with_url).collect(),
                selection,
                verdict: counts.map_or(Verdict::Unknown, |_| status.verdict),
                is_measuring: counts.is_some() && status.is_measuring,
                is_busy: counts
                    .is_some_and(|counts| counts.backlog() > 0 || counts.delayed().value() > Some(0)),
                rates: rates(counts.and(status.flow)),
                trend: counts.and(status.trend).and_then(text::trend),
                remark: counts.and(status.remark()),
                oldest: counts.and_then(oldest).unwrap_or(UNKNOWN.into()),
                chart: Chart::new(snapshot.history(status), NUMBERS[0].2, now),
                error: status
                    .counts
                    .as_ref()
                    .err()
                    .filter(|_| fault.is_none())
                    .map(|error| Chain(error).to_string()),
                job: app.jobs.running_on(status).map(|job| job.url("job")),
            }
        };
        let mut rows: Vec<_> = snapshot.queues.iter().map(row).collect();
        rows.sort_by_key(|Row { verdict, is_measuring, is_busy, .. }| {
            let is_stuck = matches!(verdict, Verdict::Stuck(_));
            Reverse((is_stuck, verdict.is_warning(), *is_measuring, *is_measuring && *is_busy))
        });
        let warnings = rows.iter().filter(|row| row.verdict.is_warning()).count() as u64;
        let uncounted = rows.iter().filter(|row| row.error.is_some()).count();
        let mut cards = Cards::new(snapshot, &snapshot.totals, fault, now);
        let measuring = rows.iter().filter(|row| row.is_measuring).count() as u64;
        cards.measuring = (measuring > 0).then(|| text::several(measuring, "queue"));
        Self { rows, uncounted, warnings, cards }
    }
}

impl Cards {
    pub(super) fn of_queue(snapshot: &Snapshot, selection: &Selection, now: Instant) -> Self {
        let Some(status) = snapshot.find(&selection.name, selection.group()) else {
            let gone = Fault { title: "The queue no longer exists", text: "It was deleted.".into() };
            return Self::new(snapshot, &History::new(), snapshot.fault(now).or(Some(gone)), now);
        };
        let error = status.counts.as_ref().err();
        let own = error
            .map(|error| Fault { title: "This queue cannot be counted", text: Chain(error).to_string() });
        let mut cards = Self::new(snapshot, snapshot.history(status), snapshot.fault(now).or(own), now);
        if let (Ok(counts), None) = (&status.counts, &cards.fault) {
            cards.measuring = status.is_measuring.then(|| "this queue".into());
            cards.warning = advice(status.verdict);
            cards.remark = status.remark();
            cards.max_per_key = status.max_per_key;
            cards.busiest_keys = status
                .busiest_keys
                .iter()
                .map(|(key, count)| (Escaped(key).to_string(), number(*count), selection.url_of_key(key)))
                .collect();
            let trend = status.trend.and_then(text::trend).map(|trend| format!("The backlog {trend}."));
            let consumers = counts.has_consumers.filter(|_| status.stuck.is_none());
            let consumers = consumers.map(|has| {
                if has { "The queue has a consumer." } else { "The queue has no consumer." }.into()
            });
            cards.note = Vec::from_iter(
                [describe_flow(status)].into_iter().chain(trend).chain(consumers).chain([cards.note]),
            )
            .join(" ");
        }
        cards
    }

    fn new(snapshot: &Snapshot, history: &History, fault: Option<Fault>, now: Instant) -> Self {
        let none = snapshot.queues.is_empty().then(Counts::default);
        let counts = history.back().and_then(|(_, counts)| *counts).or(none).filter(|_| fault.is_none());
        let card = |(cell, (.., number)): (Cell, (_, _, Number))| {
            let chart = Chart::new(history, number, now);
            let caption = match &*cell.value {
                UNKNOWN => "unknown".into(),
                value if value.starts_with('~') => format!("approximate, peak {}", self::number(chart.peak)),
                _ => format!("peak {} in {}", self::number(chart.peak), age(chart.span)),
            };
            Card { cell, chart, caption }
        };
        let counted = snapshot.counted_at.map(|time| now - time).filter(|elapsed| elapsed.as_secs() >= 5);
        let counted = counted.map(|elapsed| format!("Last counted {} ago.", age(elapsed)));
        let oldest = counts
            .and_then(|counts| counts.oldest_unfinished.max(counts.oldest_retry))
            .map(|oldest| format!("The oldest unfinished message has waited for {}.", age(oldest)));
        let note = Vec::from_iter(oldest.into_iter().chain(counted)).join(" ");
        Self {
            fault,
            measuring: None,
            warning: None,
            remark: None,
            max_per_key: None,
            busiest_keys: Vec::new(),
            note,
            cards: cells(counts.as_ref()).into_iter().zip(NUMBERS).map(card).collect(),
        }
    }
}

fn cells(counts: Option<&Counts>) -> [Cell; 4] {
    NUMBERS.map(|(label, style, read)| {
        let count = counts.map_or(Count::Unknown, read);
        Cell {
            label,
            style,
            value: text::cell(count),
            is_faint: count.value().is_none_or(|count| count == 0),
        }
    })
}

fn rates(flow: Option<Flow>) -> [(&'static str, String); 2] {
    [("In/s", flow.map(|flow| flow.in_per_second)), ("Out/s", flow.map(|flow| flow.out_per_second))]
        .map(|(label, rate)| (label, rate.map_or(UNKNOWN.into(), text::rate)))
}

fn oldest(counts: &Counts) -> Option<String> {
    counts.oldest_unfinished.max(counts.oldest_retry).map(age).or((counts.backlog() == 0).then(|| "–".into()))
}

fn describe_flow(status: &QueueStatus) -> String {
    match status.flow {
        Some(flow) => {
            format!("In: {}/s. Out: {}/s.", text::rate(flow.in_per_second), text::rate(flow.out_per_second))
        }
        None if status.has_counters() => "The rates are being measured.".into(),
        None => "The rates are unknown, because the broker does not report acks for this queue.".into(),
    }
}

/// One number of a history, as the paths of an SVG image that is 100 units wide and 30 high.
#[derive(Default)]
struct Chart {
    pub(super) line: String,
    pub(super) area: String,
    /// The highest value, and the time that the chart covers.
    peak: u64,
    pub(super) span: Duration,
}

impl Chart {
    pub(super) fn new(history: &History, number: fn(&Counts) -> Count, now: Instant) -> Self {
        let samples = history
            .iter()
            .map(|(time, counts)| (now - *time, counts.as_ref().and_then(|counts| number(counts).value())));
        let samples: Vec<_> = samples.filter(|(age, _)| *age <= HISTORY).collect();
        let span = samples.first().map_or(SHORTEST_SPAN, |(age, _)| SHORTEST_SPAN.max(*age));
        let peak = samples.iter().filter_map(|(_, value)| *value).max().unwrap_or(0);
        let mut chart = Self { peak, span, ..Self::default() };
        let is_connected = |one: &(Duration, Option<u64>), next: &(Duration, Option<u64>)| {
            one.1.is_some() && next.1.is_some() && one.0.saturating_sub(next.0) <= LONGEST_GAP
        };
        for run in samples.chunk_by(is_connected) {
            // Each point is the highest of its samples, so that no spike is hidden.
            let highest = run
                .chunks(samples.len().div_ceil(MAX_POINTS))
                .filter_map(|part| part.iter().max_by_key(|(_, value)| *value));
            chart.draw(highest.filter_map(|(age, value)| Some((*age, (*value)?))).collect());
        }
        chart
    }

    fn draw(&mut self, points: Vec<(Duration, u64)>) {
        let x = |age: Duration| 100.0 - 100.0 * age.div_duration_f64(self.span);
        let y = |value| 29.0 - 27.0 * value as f64 / self.peak.max(1) as f64;
        let (Some((first, _)), Some((last, _))) = (points.first(), points.last()) else { return };
        let path: String =
            points.iter().map(|(age, value)| format!("{:.1},{:.1} ", x(*age), y(*value))).collect();
        // The last step makes a single point visible.
        self.line += &format!("M{path}h0");
        self.area += &format!("M{path}{:.1},30 {:.1},30Z", x(*last), x(*first));
    }
}

/// Explains a verdict to the person on call. Returns the title and the next step, if it is a warning.
fn advice(verdict: Verdict) -> Option<(String, &'static str)> {
    Some(match verdict {
        Verdict::Stuck(StuckReason::NoConsumer) => (
            "Nothing consumes this queue".into(),
            "Check that the service is running, and that it uses this queue and consumer group.",
        ),
        Verdict::Stuck(StuckReason::NoProgress) => (
            "This queue is making no progress".into(),
            "Its consumers are paused, hung, or running very long jobs. Check their logs for a stall warning.",
        ),
        Verdict::Stuck(StuckReason::Failing) => (
            "Nearly all handler calls are failing".into(),
            "A service that the handlers depend on may be down. Check the consumer logs for the errors.",
        ),
        Verdict::Stuck(StuckReason::Unsent) => (
            "The outbox relay cannot publish some messages".into(),
            "Their destination may be down or missing. Open the delayed messages to see the errors.",
        ),
        Verdict::NoAck(time) => (
            format!("No ack for {}", age(time)),
            "This is normal if your jobs take that long. Otherwise, the handlers may be hung; check the consumer logs.",
        ),
        Verdict::Growing => (
            "The consumers are falling behind".into(),
            "The backlog is growing, because the handlers are too slow, hung or failing. Check the consumer logs.",
        ),
        Verdict::Unchanged(time) => (
            format!("The message counts have not changed for {}", age(time)),
            "The handlers may be hung, or running long jobs. Check the consumer logs.",
        ),
        Verdict::KeyBlocked(time) => (
            format!("A key has been blocked for {}", age(time)),
            "Messages are waiting behind a retry or a long job with the same key. If it is a retry, find it among \
             the delayed messages, and run it now or delete it.",
        ),
        Verdict::Unknown | Verdict::Idle | Verdict::Moving | Verdict::Delayed | Verdict::Storage => {
            return None;
        }
    })
}

#[test]
fn an_unknown_count_breaks_the_line() {
    use crate::clock::{Clock, SystemClock};
    let start = SystemClock.now();
    let sample = |(second, ready): (u64, Option<u64>)| {
        (
            start + Duration::from_secs(second),
            ready.map(|ready| Counts { ready: Count::Exact(ready), ..Counts::default() }),
        )
    };
    let history = [(0, Some(0)), (25, Some(8)), (50, None), (100, Some(4))].map(sample).into();
    let chart = Chart::new(&history, Counts::ready, start + Duration::from_secs(100));
    assert_eq!((&*chart.line, chart.peak), ("M0.0,29.0 25.0,2.0 h0M100.0,15.5 h0", 8));
}
